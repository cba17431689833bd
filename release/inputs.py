"""Fetches what release/pins names, each with the client of its registry, which verifies the SHA-256.

A line of a `.conda` or `.debian` file is a path in that registry and its hash. A `.pip` file is one of requirements.
"""

import json
import os
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from release.steps import PINS, WORK, kept, run

PYTHON: Final = "3.14"
"""The packages' own interpreter."""
CLIENT_PYTHONS: Final = ("3.14", "3.15")
GLIBC: Final = (2, 28)
HOME: Final = "/usr/lib/shoalfs"
"""Where the .deb, the .rpm and the image install."""
DEBIAN_MIRROR: Final = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")


class Processor(NamedTuple):
    """A processor's names: that of uname(1) and rpm, of Debian and OCI, and of conda."""

    name: str
    debian: str
    conda: str


PROCESSORS: Final = {
    "x86_64": Processor("x86_64", "amd64", "linux-64"),
    "aarch64": Processor("aarch64", "arm64", "linux-aarch64"),
}
BUILDER: Final = PROCESSORS["x86_64"]
"""The pinned compilers run there."""


def pinned(name: str) -> list[tuple[str, str]]:
    """Paths with their hashes."""
    return [(line.split()[0], line.split()[1]) for line in (PINS / name).read_text().splitlines()]


def micromamba(*arguments: str | Path) -> str:
    """Run micromamba with a cache of the build's own, in which the packages' licences are found."""
    return run("micromamba", *arguments, env={"CONDA_PKGS_DIRS": str(WORK / "downloads/conda")})


@cache
def _channel() -> str:
    alias = json.loads(micromamba("config", "list", "--all", "--json"))["channel_alias"]
    return f"{alias}/conda-forge"


def install_conda(packages: list[tuple[str, str]], prefix: Path, processor: Processor, *options: str) -> None:
    listed = prefix.with_name(f"{prefix.name}.txt")
    listed.write_text("@EXPLICIT\n" + "".join(f"{_channel()}/{path}#sha256:{digest}\n" for path, digest in packages))
    prefix.rmdir()
    where = ("--prefix", prefix, "--platform", processor.conda)
    micromamba("create", "--yes", "--quiet", "--no-pyc", *where, "--file", listed, *options)


def pip_for(processor: Processor) -> list[str]:
    """The options with which pip chooses wheels for the packages' interpreter."""
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(5, GLIBC[1] + 1))]
    return ["--only-binary=:all:", *(f"--platform={tag}_{processor.name}" for tag in tags)]


def pip(tools: Path, *arguments: str | Path, env: dict[str, str] | None = None) -> str:
    return run(tools / "bin/python", "-I", "-m", "pip", "--no-input", "--retries=8", *arguments, env=env)


def conda_tools() -> Path:
    """The programs that build, but for the compiler."""
    return kept("tools", [PINS / "tools.conda"], lambda place: install_conda(pinned("tools.conda"), place, BUILDER))


def python_tools() -> Path:
    """Python packages that build, for PYTHONPATH."""
    tools, listed = conda_tools(), PINS / "tools.pip"
    options = ("install", "--require-hashes", "--no-deps", "--requirement", listed, "--target")
    return kept("python-tools", [tools, listed], lambda place: pip(tools, *options, place))


def compiler(processor: Processor) -> Path:
    """gcc and binutils for that processor, with the headers and libraries of the oldest glibc."""
    name = f"{processor.name}-compiler.conda"
    return kept(f"{processor.name}/compiler", [PINS / name], lambda place: install_conda(pinned(name), place, BUILDER))


def runtime(processor: Processor) -> Path:
    """The packages' interpreter, and the libraries that it needs."""
    name = f"{processor.name}-runtime.conda"

    def make(place: Path) -> None:
        install_conda(pinned(name), place, processor, "--relocate-prefix", f"{HOME}/package")

    return kept(f"{processor.name}/runtime", [PINS / name], make)


def python_headers(processor: Processor, python: str) -> Path:
    prefix = runtime(processor)
    if python != PYTHON:
        package = [one for one in pinned(f"{processor.name}-headers.conda") if f"/python-{python}." in one[0]]
        prefix = kept(f"{processor.name}/python{python}", package, lambda to: install_conda(package, to, processor))
    return prefix / f"include/python{python}"


def wheels(processor: Processor) -> Path:
    """The dependencies of shoalfs that come as wheels, unpacked."""
    listed = PINS / f"{processor.name}-wheels.pip"
    options = ("install", "--require-hashes", "--no-deps", "--no-compile", *pip_for(processor), f"-r{listed}")
    return kept(f"{processor.name}/wheels", [listed], lambda place: pip(conda_tools(), *options, "--target", place))


def debian_file(path: str, digest: str) -> Path:
    def make(place: Path) -> None:
        options = ("-o", "Acquire::Retries=8", "-o", "APT::Sandbox::User=")
        download = ("download-file", f"{DEBIAN_MIRROR}/{path}", place / name, f"SHA256:{digest}")
        run("/usr/lib/apt/apt-helper", *options, *download)

    name = os.path.basename(path)
    return kept(f"downloads/debian/{name}", [digest], make) / name


def source(name: str) -> Path:
    """The archive that the authors of a library have released, as Debian keeps it."""
    return debian_file(*next(one for one in pinned("sources.debian") if f"/{name}_" in one[0]))


def python_source(name: str) -> Path:
    """The source package of a dependency that has no wheels."""
    (line,) = [one for one in (PINS / "sources.pip").read_text().splitlines() if one.startswith(f"{name}==")]

    def make(place: Path) -> None:
        (place / "wanted").write_text(line)
        pip(conda_tools(), "download", "--require-hashes", "--no-deps", "-r", place / "wanted", "--dest", place)

    return next(kept(f"downloads/{name}", [line], make).glob("*.tar.gz"))


def extension_suffix(processor: Processor, python: str) -> str:
    return f".cpython-{python.replace('.', '')}-{processor.name}-linux-gnu.so"
