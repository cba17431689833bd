"""Holds the threads of the native extension up in the middle of a READ, as a disk that hangs would.

They verify with a library that waits while a file exists. As a program it is `shoal` with that library:
``gated_hashes.py LIBRARY ARGUMENT...``.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import xxhash

REAL = sys.modules[xxhash.xxh3_64_digest.__module__]

_SOURCE = """
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <unistd.h>

typedef struct { uint64_t low, high; } wide;

static void *real(const char *name) { return dlsym(dlopen(REAL, RTLD_NOW), name); }

wide XXH3_128bits(const void *data, size_t size)
{
    return ((wide (*)(const void *, size_t))real(__func__))(data, size);
}

uint64_t XXH3_64bits(const void *data, size_t size)
{
    if (size == 65536 && !access(GATE "/closed", F_OK)) {
        close(creat(GATE "/reached", 0600));
        while (!access(GATE "/closed", F_OK))
            usleep(1000);
    }
    return ((uint64_t (*)(const void *, size_t))real(__func__))(data, size);
}
"""


class Gate:
    def __init__(self, directory: Path) -> None:
        self.library = directory / "gated.so"
        self.program = (__file__, self.library)
        self._directory = directory
        command = ["gcc", "-shared", "-fPIC", f'-DREAL="{REAL.__file__}"', f'-DGATE="{directory}"', "-xc", "-"]
        subprocess.run([*command, "-o", self.library, "-ldl"], input=_SOURCE, text=True, check=True)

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

    REAL.__file__ = sys.argv.pop(1)
    sys.exit(main())
