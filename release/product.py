"""shoalfs itself: its Python files, its source package, and its native extensions for any processor and Python."""

import runpy
import shutil
import zipfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any, Final

from release import inputs, libraries
from release.steps import ROOT, VERSION, WORK, emptied, kept, run
from release.toolchain import Toolchain, in_parallel

COMPILE: Final[dict[str, Any]] = runpy.run_path(str(ROOT / "transport/native/compile.py"))
DIST_INFO: Final = f"shoalfs-{VERSION}.dist-info"


def build(kind: str, place: Path) -> Path:
    """Build the "sdist", or the "wheel" without extensions, in the empty directory ``place``. Returns the file."""
    env = {"PYTHONPATH": str(inputs.python_tools()), "SHOAL_WITHOUT_NATIVE": "1"}
    command = (inputs.conda_tools() / "bin/python", "-m", "hatchling", "build", "-t", kind, "-d", place)
    run(*command, cwd=ROOT, env=env)
    (made,) = place.iterdir()
    return made


@cache
def python_files() -> Path:
    """As they are in site-packages."""
    place = emptied(WORK / "product")
    wheel = build("wheel", place)
    with zipfile.ZipFile(wheel) as file:
        file.extractall(place)
    wheel.unlink()
    return place


def add_extensions(tools: Toolchain, python: str, names: Iterable[str], package: Path) -> list[Path]:
    """Copy the extensions with these names in `compile.py` into ``package``. Returns their files there."""
    made: list[Path] = []

    def add(name: str) -> None:
        (built,) = _extension(tools, python, COMPILE[name], more[name]).glob("*.so")
        made.append(Path(shutil.copy(built, package / COMPILE[name].folder)))

    # Before the threads start: they would fetch and build the same inputs.
    common = [inputs.runtime(tools.processor), libraries.xxhash(tools)]
    own = {"MOUNT": [libraries.fuse], "VERBS": [libraries.verbs]}
    more = {name: [*common, *(library(tools) for library in own.get(name, ()))] for name in names}
    inputs.python_headers(tools.processor, python)
    in_parallel(add, more)
    return made


def _extension(tools: Toolchain, python: str, extension: Any, prefixes: list[Path]) -> Path:
    headers = inputs.python_headers(tools.processor, python)

    def make(place: Path) -> None:
        found = [f"-I{prefix}/include" for prefix in prefixes] + [f"-L{prefix}/lib" for prefix in prefixes]
        found += [f"-l{extension.package.removeprefix('lib')}"] if extension.package else []
        target = place / (extension.module + inputs.extension_suffix(tools.processor, python))
        tools.run(tools.gcc, *extension.arguments(headers, ("-Werror", "-s"), found), "-o", target)

    folders = {extension.folder, *(str(Path(pattern).parent) for pattern in extension.others), "transport/native"}
    sources = sorted(path for folder in folders for path in (ROOT / folder).rglob("*.[ch]"))
    name = f"{tools.processor.name}/extensions/{extension.module}-{python}"
    return kept(
        name, [tools.place, headers.parents[1], *prefixes, ROOT / "transport/native/compile.py", *sources], make
    )
