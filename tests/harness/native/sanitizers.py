"""Runs tests again in another process, with extensions that are compiled with sanitizers."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from shoalfs.transport.native.compile import Extension

MEMORY, THREADS = "address,undefined", "thread"
each_sanitizer = pytest.mark.parametrize("sanitizer", [MEMORY, pytest.param(THREADS, marks=pytest.mark.release)])

_RUNTIMES = {MEMORY: "libasan.so", THREADS: "libtsan.so"}
_PYTEST = """
import importlib, sys, pytest
place, modules = sys.argv[1], sys.argv[2].split()
for name in modules:
    importlib.import_module(name.rpartition(".")[0]).__path__.insert(0, place)
code = pytest.main(sys.argv[3:])
assert all(sys.modules[name].__file__.startswith(place) for name in modules)
sys.exit(code)
"""


def flags_of(sanitizer: str) -> tuple[str, ...]:
    """gcc would expand a memcpy of a known size into moves that ThreadSanitizer does not see."""
    return "-Werror", f"-fsanitize={sanitizer}", "-fno-sanitize-recover=all", "-fno-builtin", "-O1"


def environment_of(sanitizer: str, reports: Path | str = "stderr") -> dict[str, str]:
    """For an interpreter that loads such extensions. The first report ends it."""
    preload = subprocess.check_output(["gcc", f"-print-file-name={_RUNTIMES[sanitizer]}"], text=True).strip()
    assert os.path.isabs(preload), f"NOT TESTED: no {preload} beside this gcc"
    suppressions = Path(__file__).with_name("tsan.supp")
    return {
        "LD_PRELOAD": preload,
        "ASAN_OPTIONS": f"log_path={reports}:detect_leaks=0:verify_asan_link_order=0",  # Python leaks at its end
        "UBSAN_OPTIONS": f"log_path={reports}",
        "TSAN_OPTIONS": f"log_path={reports}:halt_on_error=1:die_after_fork=0:suppressions='{suppressions}'",
        **({"PYTHONMALLOC": "malloc"} if sanitizer == MEMORY else {}),  # Python's allocator hides overruns
    }


def prefix_of(sanitizer: str, reports: Path | str = "stderr") -> list[str]:
    """The same as the start of a command. The ThreadSanitizer of gcc 12 needs addresses that newer kernels choose only
    without randomisation."""
    return ["setarch", "-R", "env", *map("=".join, environment_of(sanitizer, reports).items())]


def run_sanitized(sanitizer: str, place: Path, extensions: Sequence[Extension], *tests: str | Path) -> None:
    """``place``: an empty directory whose path is short enough for sockets. ``tests``: arguments of pytest."""
    for extension in extensions:
        extension.compile(place, flags_of(sanitizer))
    modules = " ".join(f"shoalfs/{one.folder}/{one.module}".replace("/", ".") for one in extensions)
    command = [*prefix_of(sanitizer), sys.executable, "-c", _PYTEST, place, modules, *tests]
    command += ["-qx", "--capture=sys", f"--basetemp={place}/t"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
