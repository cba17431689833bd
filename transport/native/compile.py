"""Compiles the native extensions. Run by hatch_build.py when the package is installed, and by the tests.

Imports nothing of the package, which may not be installed yet.
"""

import os
import shlex
import subprocess
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
LANGUAGE = ("-std=c11", "-D_GNU_SOURCE", "-DPY_SSIZE_T_CLEAN")
_FLAGS = (
    *LANGUAGE,
    "-O2",
    "-flto=auto",
    "-g",
    "-Wall",
    "-Wextra",
    "-Werror=implicit-function-declaration",
    "-fPIC",
    "-shared",
    "-pthread",
    "-fvisibility=hidden",
)
_LIBRARIES = ("-lssl", "-lcrypto", "-lxxhash", "-ldl")
_SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
_HEADERS = Path(sysconfig.get_path("include"))


class Extension(NamedTuple):
    """The C files below ``folder``, those that match ``others``, and those beside this file. ``package``: a further
    library, for pkg-config."""

    folder: str
    module: str
    package: str = ""
    others: tuple[str, ...] = ()

    @property
    def sources(self) -> list[Path]:
        others = [path for pattern in self.others for path in ROOT.glob(pattern)]
        return sorted([*(ROOT / self.folder).rglob("*.c"), *others, *Path(__file__).parent.glob("*.c")])

    def arguments(self, python_headers: Path, flags: Sequence[str], found: Sequence[str]) -> list[str | Path]:
        """The compiler's arguments, without its output. ``found``: the options for ``package``."""
        include = [f"-I{python_headers}", f"-I{ROOT / self.folder}", f"-I{ROOT}"]
        # libfuse must be a dependency even where no symbol asks for it: RTLD_NEXT looks there.
        return [*_FLAGS, *include, *flags, *self.sources, "-Wl,--no-as-needed", *found, *_LIBRARIES]

    def compile(self, directory: Path | None = None, extra: tuple[str, ...] = ()) -> Path:
        """Compile it into ``directory``, by default into its folder. Raises CalledProcessError or OSError.

        Written beside its place and moved there, so that a running process keeps the file that it has mapped.
        """
        found = shlex.split(_run("pkg-config", "--cflags", "--libs", self.package)) if self.package else []
        target = (directory or ROOT / self.folder) / f"{self.module}{_SUFFIX}"
        made = target.with_suffix(f".{os.getpid()}.so")  # git ignores it, and so does a package that is built meanwhile
        flags = [*_words("CPPFLAGS"), *_words("CFLAGS"), *_words("LDFLAGS"), *extra]
        _run(*_words("CC") or ["gcc"], *self.arguments(_HEADERS, flags, found), "-o", made)
        os.replace(made, target)
        return target


def _words(variable: str) -> list[str]:
    return shlex.split(os.environ.get(variable, ""))


def _run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


MOUNT = Extension("fs/native", "_fuse_shim", "fuse3", ("fs/engine/contents.c",))
CHUNKSERVER = Extension("chunkserver/native", "_chunk_reads", others=("transport/rpc/*.c",))
READ_ENGINE = Extension("fs/engine", "_read_engine")
PAYLOADS = Extension("transport/carriers", "_payloads", others=("transport/wire/*.c",))
APPENDER = Extension("mds/raft", "_appender")
STORE_READS = Extension("mds/readers", "_store_reads", others=("transport/rpc/*.c",))
VERBS = Extension("transport/rdma", "_verbs_channel", "libibverbs")
EXTENSIONS = (MOUNT, READ_ENGINE, CHUNKSERVER, PAYLOADS, APPENDER, STORE_READS)


def for_this_machine() -> tuple[Extension, ...]:
    """EXTENSIONS, and VERBS where its library is installed. Raises OSError."""
    has_verbs = subprocess.run(["pkg-config", "--exists", VERBS.package], check=False).returncode == 0
    return (*EXTENSIONS, VERBS) if has_verbs else EXTENSIONS
