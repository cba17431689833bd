"""Runs tests again in another process, with extensions that are compiled with sanitizers."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from shoalfs.transport.native.compile import Extension

MEMORY, THREADS = "address,undefined", "thread"
each_sanitizer = pytest.mark.parametrize("sanitizer", [MEMORY, THREADS])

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


def run_sanitized(sanitizer: str, place: Path, extensions: Sequence[Extension], *tests: str | Path) -> None:
    """``place``: an empty directory whose path is short enough for sockets. ``tests``: arguments of pytest."""
    for extension in extensions:
        extension.compile(place, ("-Werror", f"-fsanitize={sanitizer}", "-fno-sanitize-recover=all", "-O1"))
    preload = subprocess.check_output(["gcc", f"-print-file-name={_RUNTIMES[sanitizer]}"], text=True).strip()
    assert os.path.isabs(preload), f"NOT TESTED: no {preload} beside this gcc"
    environment = [
        f"LD_PRELOAD={preload}",
        "ASAN_OPTIONS=detect_leaks=0:verify_asan_link_order=0",  # the interpreter does not free everything at its end
        "TSAN_OPTIONS=halt_on_error=1:ignore_noninstrumented_modules=1",  # it cannot see OpenSSL's atomic operations
        *(["PYTHONMALLOC=malloc"] if sanitizer == MEMORY else []),
    ]
    modules = " ".join(f"shoalfs/{one.folder}/{one.module}".replace("/", ".") for one in extensions)
    # The ThreadSanitizer of gcc 12 needs addresses that newer kernels choose only without randomisation.
    command = ["setarch", "-R", "env", *environment, sys.executable, "-c", _PYTEST, place, modules, *tests]
    command += ["-qx", "--capture=sys", f"--basetemp={place}/t"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
