"""`./package pin`: chooses the newest inputs that fit, and writes them to release/pins."""

import json
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from release import inputs, pyverbs
from release.inputs import BUILDER, CLIENT_PYTHONS, DEBIAN_MIRROR, GLIBC, PROCESSORS, PYTHON, Processor
from release.steps import PINS, ROOT, WORK, emptied, run

_TOOLS: Final = (
    *(f"python={PYTHON}", "pip", "bison", "cmake", "flex", "make"),
    *("meson", "nasm", "ninja", "patchelf", "pkg-config"),
)
_PYTHON_TOOLS: Final = (pyverbs.CYTHON, "hatchling<2", "setuptools", "setuptools-scm", "wheel")
_GCC: Final = "14"
_EXTRAS: Final = ("s3", "objects", "csi")
_WITHOUT_WHEELS: Final = ("pyfuse3", "pysyncobj")
# By Debian's suite. New RDMA cards need the newest drivers.
_SOURCES: Final = {"trixie": ("fuse3", "xxhash", "libisal", "libnl3"), "forky": ("rdma-core",)}
_IMAGE_SUITE: Final = "bookworm"
_IMAGE: Final = (
    "base-files",
    "coreutils",
    "dash",
    "findutils",
    "grep",
    "libfuse3-3",
    "libstdc++6",
    "mount",
    "tini",
    "util-linux",
)
_KEYS: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"


def pin() -> None:
    _write("tools.conda", _conda(BUILDER, *_TOOLS))
    _write("tools.pip", _pip(*_PYTHON_TOOLS))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = [*project["dependencies"], *(one for extra in _EXTRAS for one in project["optional-dependencies"][extra])]
    compiled = [one for one in needed if one.startswith(_WITHOUT_WHEELS)]
    _write("sources.pip", _pip("--no-deps", *compiled))
    for processor in PROCESSORS.values():
        name, target = processor.name, processor.conda
        sysroot = f"sysroot_{target}={GLIBC[0]}.{GLIBC[1]}"
        _write(f"{name}-compiler.conda", _conda(BUILDER, f"gcc_impl_{target}={_GCC}", sysroot))
        _write(f"{name}-runtime.conda", _conda(processor, _python(PYTHON), "openssl<4", without="icu"))
        others = [python for python in CLIENT_PYTHONS if python != PYTHON]
        _write(f"{name}-headers.conda", (_conda(processor, "--no-deps", _python(python))[0] for python in others))
        _write(f"{name}-wheels.pip", _pip(*inputs.pip_for(processor), *(one for one in needed if one not in compiled)))
        apt = private_apt(processor, _IMAGE_SUITE)
        # Of fuse3 the image needs one program, and not what its scripts depend on.
        _write(f"{name}-image.debian", _debian(apt, "download", "fuse3", *_closure(apt)))
    files = []
    for suite, names in _SOURCES.items():
        files += _debian(private_apt(BUILDER, suite, "deb-src"), "source", "--only-source", *names)
    _write("sources.debian", (line for line in files if ".orig.tar." in line and ".asc " not in line))


def _write(name: str, lines: Iterable[str]) -> None:
    (PINS / name).write_text("".join(f"{line}\n" for line in sorted(lines)))
    print(f"pinned {name}", flush=True)


def _python(release: str) -> str:
    """The build with the global interpreter lock."""
    return f"python={release}.*=*_cp{release.replace('.', '')}"


def _conda(processor: Processor, *wanted: str, without: str = "") -> list[str]:
    """Return the conda packages that ``wanted`` resolves to, with their checksums.

    ``without`` excludes one: some builds of SQLite bring ICU, which needs a newer libstdc++ than users' systems have.
    """
    options = ("--dry-run", "--json", "--override-channels", "--channel=conda-forge", f"--platform={processor.conda}")
    limits = {"CONDA_OVERRIDE_GLIBC": f"{GLIBC[0]}.{GLIBC[1]}"}
    limits |= {"MAMBA_PINNED_PACKAGES": f"{without}<0a0"} if without else {}
    chosen = json.loads(run("micromamba", "create", "--prefix", WORK / "unused", *options, *wanted, env=limits))
    return [f"{one['subdir']}/{one['fn']} {one['sha256']}" for one in chosen["actions"]["LINK"]]


def _pip(*wanted: str) -> list[str]:
    options = ("install", "--dry-run", "--quiet", "--ignore-installed", "--report=-", "--target", WORK / "unused")
    return [
        f"{one['metadata']['name'].lower()}=={one['metadata']['version']} "
        f"--hash=sha256:{one['download_info']['archive_info']['hashes']['sha256']}"
        for one in json.loads(inputs.pip(inputs.conda_tools(), *options, *wanted))["install"]
    ]


def private_apt(processor: Processor, suite: str, kind: str = "deb", place: Path = WORK / "apt") -> tuple[str, ...]:
    """apt-get for a release of Debian, with lists and a state of its own, until the next call with that ``place``."""
    emptied(place)
    (place / "lists/partial").mkdir(parents=True)
    (place / "status").touch()
    (place / "sources.list").write_text(f"{kind} [signed-by={_KEYS}] {DEBIAN_MIRROR} {suite} main\n")
    settings = {
        "Dir::State": place,
        "Dir::State::status": place / "status",
        "Dir::Cache": place,
        "Dir::Etc::sourcelist": place / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "APT::Architecture": processor.debian,
        "APT::Architectures": processor.debian,
        "APT::Sandbox::User": "",
        "Acquire::Languages": "none",
        "Acquire::ForceHash": "SHA256",
    }
    apt = ("apt-get", "-qq", *(f"--option={key}={value}" for key, value in settings.items()))
    run(*apt, "update", "--error-on=any")
    return apt


def _closure(apt: tuple[str, ...]) -> list[str]:
    plan = run(*apt, "install", "--simulate", "--no-install-recommends", *_IMAGE)
    return [line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")]


def _debian(apt: tuple[str, ...], *command: str) -> list[str]:
    rows = [line.split() for line in run(*apt, "--print-uris", *command).splitlines() if line.startswith("'")]
    paths = [unquote(row[0].strip("'")).removeprefix(f"{DEBIAN_MIRROR}/") for row in rows]
    return [f"{path} {row[3].removeprefix('SHA256:')}" for path, row in zip(paths, rows, strict=True)]
