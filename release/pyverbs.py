"""Builds pyverbs for the Python that runs this command, and for the libibverbs that is installed.

Distributions build it for their own Python only. It uses private symbols of libibverbs, so both must be of one release.
"""

import argparse
import re
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from release.steps import Failed, run, shown
from release.toolchain import in_parallel

CYTHON: Final = "cython>=3.3,<4"
# Neither transport/rdma nor the other modules import these.
_UNUSED: Final = ("dma_util", "fork", "libibverbs", "librdmacm", "mem_alloc", "spec")


def modules(source: Path) -> list[str]:
    """The largest first, so that the processors finish together."""
    files = sorted((source / "pyverbs").glob("*.pyx"), key=lambda file: -file.stat().st_size)
    return [file.stem for file in files if file.stem not in _UNUSED]


def release_of(source: Path) -> str:
    """Such as `44.0`. Raises Failed."""
    project = source / "CMakeLists.txt"
    found = re.search(r'set\(PACKAGE_VERSION "(.+)"\)', project.read_text()) if project.exists() else None
    if not found:
        raise Failed(f"pyverbs: {source}: not the source of rdma-core: name the directory into which it is unpacked")
    return found[1]


def installed_release() -> str:
    """That of the rdma-core to which this machine's libibverbs belongs: `1.14.44.0` is of `44.0`."""
    return run("pkg-config", "--modversion", "libibverbs").strip().split(".", 2)[2]


def generate(source: Path, code: Path, python: Callable[..., object]) -> None:
    """Write the C of the modules into ``code``. ``python`` runs an interpreter that has Cython."""
    cython = ("-m", "cython", "--directive", "legacy_implicit_noexcept=True")  # older releases are written for 0.29
    in_parallel(lambda name: python(*cython, source / f"pyverbs/{name}.pyx", "-o", code / f"{name}.c"), modules(source))


def compile_package(source: Path, code: Path, package: Path, suffix: str, shared: Callable[..., object]) -> None:
    """Make the directory ``package``. ``shared`` gets a target and its sources, and compiles a shared object. It
    supplies the headers of Python, and those that CMake has made for ``source``."""
    package.mkdir()
    for file in (source / "pyverbs").glob("*.py"):
        shutil.copy(file, package)
    if "enums" in modules(source):  # an older release: Cython imports an enum by the name of a header that declares it
        for header in ("libibverbs", "libibverbs_enums", "librdmacm", "librdmacm_enums"):
            (package / f"{header}.py").write_text("from pyverbs.cm_enums import *\nfrom pyverbs.enums import *\n")
    (package / "__version__.py").write_text(f"__version__ = {release_of(source)!r}\n")
    flags = ("-w", "-fno-strict-aliasing", f"-I{source}/pyverbs")
    linked = ("-Wl,--as-needed", "-libverbs", "-lrdmacm")

    def compile_module(name: str) -> None:
        more = [source / "pyverbs/dmabuf_alloc_stub.c"] if name == "dmabuf" else []
        shared(package / (name + suffix), *flags, code / f"{name}.c", *more, *linked)

    in_parallel(compile_module, modules(source))


def install(source: Path, site: Path) -> None:
    """Put the package into ``site``, in place of an earlier one, once it is known to load. Raises Failed."""
    if missing := [name for name in ("cmake", "gcc", "make", "pkg-config") if not shutil.which(name)]:
        raise Failed(f"pyverbs: {' '.join(missing)}: missing: install what docs/operations/rdma.md names")
    run("pkg-config", "--print-errors", "--exists", "libibverbs", "librdmacm")
    given, wanted = release_of(source), installed_release()
    if given.partition(".")[0] != wanted.partition(".")[0]:
        raise Failed(f"pyverbs: {source}: this is release {given}, but libibverbs is of {wanted}: take that source")
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        run(sys.executable, "-m", "pip", "install", "--no-input", "--no-compile", "--target", work / "tools", CYTHON)
        run("cmake", "-DNO_PYVERBS=1", "-DNO_MAN_PAGES=1", "-S", source, "-B", work / "build")
        run("cmake", "--build", work / "build", "--target", "kern-abi")  # private headers, which pyverbs includes
        generate(source, work, lambda *words: run(sys.executable, *words, env={"PYTHONPATH": str(work / "tools")}))
        # Not optimised, which is quicker: pyverbs only sets connections up and closes them.
        gcc = ("gcc", "-shared", "-fPIC", "-s", "-O0", f"-I{sysconfig.get_path('include')}", f"-I{work}/build/include")
        suffix = sysconfig.get_config_var("EXT_SUFFIX")
        compile_package(source, work, work / "pyverbs", suffix, lambda *words: run(*gcc, "-o", *words))
        run(sys.executable, "-Werror", "-c", "import pyverbs.device, pyverbs.qp", cwd=work)
        site.mkdir(parents=True, exist_ok=True)
        run("rm", "-rf", site / "pyverbs")  # it may be a link to the distribution's
        shutil.move(work / "pyverbs", site)


def main() -> None:
    parser = argparse.ArgumentParser("python -m release.pyverbs", description=__doc__)
    parser.add_argument("source", type=Path, help="the unpacked source of the installed release of rdma-core")
    source = parser.parse_args().source.resolve()
    try:
        with shown("pyverbs"):
            install(source, Path(sysconfig.get_path("platlib")))
    except (Failed, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
