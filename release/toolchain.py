"""Compiles for one processor and the oldest glibc, with the pinned compiler."""

import tarfile
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from release import inputs
from release.inputs import Processor
from release.steps import JOBS, WORK, emptied, run


class Toolchain:
    """The pinned compiler for one processor.

    ``env``: for build systems. Programs get none of this machine's headers and libraries.
    """

    def __init__(self, processor: Processor) -> None:
        self.processor = processor
        self.place = inputs.compiler(processor)
        self.gcc = self.program("gcc")
        self.env = {
            "PATH": f"{inputs.conda_tools()}/bin:/usr/bin:/bin",
            "PYTHONPATH": str(inputs.python_tools()),
            "PKG_CONFIG_LIBDIR": "/nonexistent",
            **dict.fromkeys(("CFLAGS", "CPPFLAGS", "LDFLAGS", "PKG_CONFIG_PATH", "CPATH", "LIBRARY_PATH"), ""),
        }

    def program(self, name: str) -> Path:
        return self.place / f"bin/{self.processor.name}-conda-linux-gnu-{name}"

    def run(self, *command: str | Path, cwd: Path | None = None) -> str:
        return run(*command, cwd=cwd, env=self.env)

    def shared(self, target: Path, *arguments: str | Path) -> None:
        """Compile and link a shared object, without symbols."""
        self.run(self.gcc, "-shared", "-fPIC", "-s", "-Wl,-z,relro,-z,noexecstack", "-o", target, *arguments)

    def unpacked(self, archive: Path) -> Path:
        """The archive's one directory, in a place that the next call reuses."""
        return unpack(archive, emptied(WORK / self.processor.name / "source"))


def unpack(archive: Path, place: Path) -> Path:
    """Unpack an archive, and return its one directory. Only for archives whose hash is pinned."""
    with tarfile.open(archive) as file:
        (top,) = {name.split("/")[0] for name in file.getnames()}
    run("tar", "--extract", "--no-same-owner", "--file", archive, "--directory", place)
    return place / top


def in_parallel[T](function: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(JOBS) as pool:
        list(pool.map(function, items))
