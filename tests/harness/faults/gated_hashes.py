"""Holds one thread of the read engine up in the middle of a read, as a disk that hangs would.

It verifies with a library that waits while a file exists. As a program it is `shoal` with that library:
``gated_hashes.py LIBRARY ARGUMENT...``.
"""

import ctypes
import importlib
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_SOURCE = """
#include <fcntl.h>
#include <stdint.h>
#include <unistd.h>
#include <xxhash.h>

uint64_t XXH3_64bits_dispatch(const void *data, size_t size)
{
    if (size == 65536 && !access(GATE "/closed", F_OK) && !close(open(GATE "/reached", O_CREAT | O_EXCL, 0600)))
        while (!access(GATE "/closed", F_OK))
            usleep(1000);
    return XXH3_64bits(data, size);
}
"""


def install(library) -> None:
    """Before the engine is loaded, and after Python's own xxhash, which is not to wait."""
    importlib.import_module("xxhash")
    ctypes.CDLL(str(library), ctypes.RTLD_GLOBAL)


class Gate:
    def __init__(self, directory: Path) -> None:
        self.library = directory / "gated.so"
        self.program = (__file__, self.library)
        self._directory = directory
        command = ["gcc", "-shared", "-fPIC", f'-DGATE="{directory}"', "-xc", "-"]
        subprocess.run([*command, "-o", self.library, "-lxxhash"], input=_SOURCE, text=True, check=True)

    @contextmanager
    def closed(self) -> Iterator[None]:
        (self._directory / "reached").unlink(missing_ok=True)
        (self._directory / "closed").touch()
        try:
            yield
        finally:
            (self._directory / "closed").unlink()

    def is_reached(self) -> bool:
        return (self._directory / "reached").exists()


if __name__ == "__main__":
    from shoalfs.__main__ import main

    install(sys.argv.pop(1))
    sys.exit(main())
