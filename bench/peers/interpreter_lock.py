"""The processor time that a process spends under the interpreter's lock, with the system calls that it makes under it.

CPython signals a condition variable whenever it has taken the lock, and that is the first signal of a process. When it
drops the lock it signals another, which lies one mutex before (``struct _gil_runtime_state``). A preloaded library
reads the thread's clock at both, and adds the differences up. One of these readings is included in each.
"""

import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

_LIBRARY = "interpreter_lock.so"


def preloading(directory: Path) -> dict[str, str]:
    """Compile the library. Returns the environment of the processes to measure."""
    source, library = Path(__file__).with_suffix(".c"), directory / _LIBRARY
    subprocess.run(["gcc", "-O2", "-D_GNU_SOURCE", "-fPIC", "-shared", source, "-o", library, "-ldl"], check=True)
    return {"LD_PRELOAD": str(library)}


def locked_s(pid: int) -> float | None:
    """Only differences have a meaning. None: the process does not have the library. Raises OSError."""
    mapped = re.search(rf"^(\w+)-[^/\n]*(/.*{_LIBRARY})$", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE)
    if mapped is None:
        return None
    with open(f"/proc/{pid}/mem", "rb") as memory:
        counter = os.pread(memory.fileno(), 8, int(mapped[1], 16) + _counter_at(mapped[2]))
    return int.from_bytes(counter, sys.byteorder, signed=True) / 1e9


@cache
def _counter_at(library: str) -> int:
    return int(re.findall(r"(\w+) B locked_ns", subprocess.check_output(["nm", library], text=True))[0], 16)
