"""Reads and changes which libraries a program needs, and where it looks for them."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from release.inputs import GLIBC
from release.steps import Failed
from release.toolchain import Toolchain

# Every distribution has these, and a wheel of manylinux may rely on them.
_OF_SYSTEM: Final = re.compile(r"(lib(c|m|dl|rt|util|pthread|resolv|gcc_s|stdc\+\+)|ld-linux-[\w-]+)\.so\.\d")
# The newest symbol versions that they have on RHEL 8 and Debian 10, which come with GCC 8.
_NEWEST: Final = {"GLIBC": GLIBC, "GLIBCXX": (3, 4, 25), "CXXABI": (1, 3, 11), "GCC": (7, 0, 0)}


def programs(tree: Path) -> Iterator[Path]:
    for path in sorted(tree.rglob("*")):
        if (".so" in path.name or path.name == "python") and path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                if file.read(4) == b"\x7fELF":
                    yield path


def needed(tools: Toolchain, program: Path) -> list[str]:
    """The libraries that have to be bundled."""
    names = re.findall(r"\(NEEDED\).*\[(.*)\]", tools.run(tools.program("readelf"), "--dynamic", program))
    return [name for name in names if not _OF_SYSTEM.fullmatch(name)]


def look_in(tools: Toolchain, program: Path, libraries: Path) -> None:
    """Make a program find its libraries in this directory.

    By RPATH, which unlike RUNPATH comes before the LD_LIBRARY_PATH of a training environment.
    """
    relative = os.path.relpath(libraries, program.parent)
    tools.run("patchelf", "--force-rpath", "--set-rpath", f"$ORIGIN/{relative}", program)


def too_new(shown: str) -> list[str]:
    """The symbol versions in readelf's output that the oldest supported system lacks."""
    found = re.findall(rf"\b({'|'.join(_NEWEST)})_(\d+(?:\.\d+)*)", shown)
    return [f"{name}_{version}" for name, version in found if tuple(map(int, version.split("."))) > _NEWEST[name]]


def check(tools: Toolchain, tree: Path) -> None:
    """Raise Failed unless all programs run with the libraries of the oldest system and those in the tree."""
    found = list(programs(tree))
    bundled = {path.name for path in found}
    for program in found:
        shown = tools.run(tools.program("readelf"), "--version-info", "--dynamic", program)
        paths = ":".join(re.findall(r"Library r\w*path: \[(.*)\]", shown)).split(":")
        faults = [f"needs {name}" for name in needed(tools, program) if name not in bundled]
        faults += [f"needs {version}" for version in too_new(shown)]
        faults += [f"looks for libraries in {path}" for path in paths if path and not path.startswith("$ORIGIN")]
        if faults:
            raise Failed(f"package: {program}: {faults[0]}: pin another release of it, or bundle what it needs")
