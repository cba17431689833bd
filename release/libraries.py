"""Builds the bundled libraries that no registry has for both processors and the oldest glibc.

Each function returns a directory with some of `lib`, `include`, `site-packages` and `licenses`.
"""

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from release import inputs, pyverbs
from release.inputs import PYTHON
from release.steps import JOBS, PINS, emptied, kept
from release.toolchain import Toolchain, unpack

PROVIDERS: Final = (
    *("bnxt_re", "cxgb4", "efa", "erdma", "hfi1verbs", "hns", "ionic", "irdma"),
    *("mana", "mlx4", "mlx5", "ocrdma", "qedr", "rxe", "siw", "vmw_pvrdma"),
)
"""The drivers of RDMA devices."""
LICENSES: Final = {
    "fuse3": "LGPL-2.1-only",
    "libisal": "BSD-3-Clause",
    "libnl3": "LGPL-2.1-only",
    "pyfuse3": "LGPL-2.1-or-later",
    "pysyncobj": "MIT",
    "rdma-core": "Linux-OpenIB OR GPL-2.0-only",
    "xxhash": "BSD-2-Clause",
}
_REVISION: Final = 2  # raise it with a change of this file: the libraries are kept from one build to the next


def _release(archive: Path) -> str:
    """Name and version, such as `rdma-core-65.0`."""
    return archive.name.partition(".tar.")[0].removesuffix(".orig").replace("_", "-")


def _built(
    tools: Toolchain, name: str, archive: Path, licenses: str, make: Callable[[Path, Path], object], *more: object
) -> Path:
    """Build one library, unless it is kept from an earlier run, and return its place.

    ``make`` gets the source and the place of the result. ``licenses``: patterns of files in the source. ``more``: its
    other inputs.
    """

    def build(place: Path) -> None:
        source = tools.unpacked(archive)
        for folder in ("lib", "include", "site-packages", f"licenses/{_release(archive)}"):
            (place / folder).mkdir(parents=True)
        make(source, place)
        for pattern in licenses.split():
            for file in source.glob(pattern):
                shutil.copy(file, place / "licenses" / _release(archive))
        shutil.rmtree(source)

    return kept(f"{tools.processor.name}/{name}", [tools.place, archive, PYTHON, _REVISION, *more], build)


def _install(library: Path, place: Path, soname: str) -> None:
    shutil.copy(library, place / "lib" / soname)
    (place / "lib" / f"{soname.partition('.so')[0]}.so").symlink_to(soname)


def xxhash(tools: Toolchain) -> Path:
    def make(source: Path, place: Path) -> None:
        soname = "libxxhash.so.0"
        dispatch = [source / "xxh_x86dispatch.c"] if tools.processor.name == "x86_64" else []
        tools.shared(source / soname, "-O3", f"-Wl,-soname,{soname}", source / "xxhash.c", *dispatch)
        _install(source / soname, place, soname)
        for header in source.glob("*.h"):
            shutil.copy(header, place / "include")

    return _built(tools, "xxhash", inputs.source("xxhash"), "LICENSE", make)


def isal(tools: Toolchain) -> Path:
    """Build ISA-L; only its erasure codes."""

    def make(source: Path, place: Path) -> None:
        target = (f"CC={tools.gcc}", f"host_cpu={tools.processor.name}", "LDFLAGS=-s", "DEBUG=", "DEBUG_nasm=")
        tools.run("make", f"-j{JOBS}", "-f", "Makefile.unx", "units=erasure_code", *target, "slib", cwd=source)
        _install(source / "bin/libisal.so", place, "libisal.so.2")

    return _built(tools, "isal", inputs.source("libisal"), "LICENSE", make)


def fuse(tools: Toolchain) -> Path:
    """Build libfuse. It runs the machine's fusermount3, which has to be setuid."""

    def make(source: Path, place: Path) -> None:
        name = tools.processor.name
        (source / "target.ini").write_text(
            f"[binaries]\nc = '{tools.gcc}'\nar = '{tools.program('ar')}'\n"
            f"[properties]\nneeds_exe_wrapper = true\n"
            f"[host_machine]\nsystem = 'linux'\ncpu_family = '{name}'\ncpu = '{name}'\nendian = 'little'\n"
        )
        options = ("--prefix=/usr", "--buildtype=release", "-Dutils=false", "-Dexamples=false", "-Dtests=false")
        tools.run("meson", "setup", "--cross-file=target.ini", *options, "build", cwd=source)
        tools.run("meson", "install", "-C", "build", "--destdir", source / "installed", cwd=source)
        _install(next((source / "installed").rglob("libfuse3.so.4")), place, "libfuse3.so.4")
        shutil.copytree(source / "installed/usr/include/fuse3", place / "include", dirs_exist_ok=True)
        (place / "include/linux").mkdir()  # the compiler has that of Linux 4.18
        shutil.copy(source / "include/fuse_kernel.h", place / "include/linux/fuse.h")

    return _built(tools, "fuse", inputs.source("fuse3"), "LICENSE LGPL2.txt", make)


def pyfuse3(tools: Toolchain) -> Path:
    """Build pyfuse3 from the C that its source package has. Its own build cannot compile for another processor."""
    libfuse, headers = fuse(tools), inputs.python_headers(tools.processor, PYTHON)

    def make(source: Path, place: Path) -> None:
        package = source / "src/pyfuse3"
        target = place / "site-packages/pyfuse3"
        shutil.copytree(package, target, ignore=shutil.ignore_patterns("*.[ch]", "*.p[xy][dxi]"))
        flags = ("-O2", "-DFUSE_USE_VERSION=32", f"-I{headers}", f"-I{libfuse}/include", f"-I{package}")
        module = target / f"__init__{inputs.extension_suffix(tools.processor, PYTHON)}"
        tools.shared(module, *flags, package / "__init__.c", f"-L{libfuse}/lib", "-lfuse3", "-lpthread", "-lrt")
        described = place / f"site-packages/{source.name}.dist-info"  # it reads its version from there
        described.mkdir()
        shutil.copy(source / "PKG-INFO", described / "METADATA")

    return _built(tools, "pyfuse3", inputs.python_source("pyfuse3"), "LICENSE", make)


def pysyncobj(tools: Toolchain) -> Path:
    def make(source: Path, place: Path) -> None:
        options = ("--no-deps", "--no-build-isolation", "--no-compile", "--no-index", "--target")
        inputs.pip(inputs.conda_tools(), "install", *options, place / "site-packages", source, env=tools.env)

    return _built(tools, "pysyncobj", inputs.python_source("pysyncobj"), "LICENSE*", make)


def netlink(tools: Toolchain) -> Path:
    """libnl. Only over netlink does libibverbs learn the driver of a device. Without that it recognises devices by PCI
    numbers and names, which most drivers list in part or not at all."""

    def make(source: Path, place: Path) -> None:
        target = (f"--host={tools.processor.name}-linux-gnu", f"CC={tools.gcc}", f"AR={tools.program('ar')}")
        options = ("CFLAGS=-O1", "--disable-static", "--disable-cli", "--disable-debug", "--sysconfdir=/etc")
        tools.run("./configure", *target, *options, cwd=source)
        tools.run("make", f"-j{JOBS}", "lib/libnl-3.la", "lib/libnl-route-3.la", cwd=source)
        shutil.copytree(source / "include/netlink", place / "include/netlink")
        (place / "pkgconfig").mkdir()
        for name in ("nl", "nl-route"):
            _install(source / f"lib/.libs/lib{name}-3.so.200", place, f"lib{name}-3.so.200")
            about = f"Name: {name}\nDescription: {name}\nVersion: 3\n"
            flags = f"Cflags: -I{place}/include\nLibs: -L{place}/lib -l{name}-3\n"
            (place / f"pkgconfig/lib{name}-3.0.pc").write_text(about + flags)

    return _built(tools, "netlink", inputs.source("libnl3"), "COPYING", make)


def _pyverbs_code(tools: Toolchain) -> Path:
    """Generate the C of pyverbs, which is the same for all processors."""
    archive = inputs.source("rdma-core")

    def make(place: Path) -> None:
        source = unpack(archive, emptied(place / "source"))
        pyverbs.generate(source, place, partial(tools.run, "python"))
        shutil.rmtree(source.parent)

    return kept("pyverbs", [archive, PINS / "tools.pip", Path(pyverbs.__file__)], make)


def verbs(tools: Toolchain) -> Path:
    """libibverbs with its drivers, and its binding, which must be of the same release."""
    archive, libnl = inputs.source("rdma-core"), netlink(tools)
    code, headers = _pyverbs_code(tools), inputs.python_headers(tools.processor, PYTHON)

    def make(source: Path, place: Path) -> None:
        build, package = source / "build", place / "site-packages/pyverbs"
        _make_verbs(tools, source, build, libnl)
        for name in ("libibverbs.so.1", "librdmacm.so.1"):
            _install(build / "lib" / name, place, name)
        drivers = [next((build / "lib").glob(f"lib{name}-rdmav*.so")) for name in PROVIDERS]
        for driver in drivers:
            shutil.copy(driver, place / "lib")
        shutil.copytree(build / "include/infiniband", place / "include/infiniband")
        shutil.copytree(build / "include/rdma", place / "include/rdma")
        suffix = inputs.extension_suffix(tools.processor, PYTHON)
        flags = ("-O1", f"-I{headers}", f"-I{build}/include", f"-L{place}/lib")
        pyverbs.compile_package(source, code, package, suffix, lambda to, *words: tools.shared(to, *flags, *words))
        # libibverbs would look for the drivers that /etc names. They register themselves when they are loaded.
        needed = [word for driver in drivers for word in ("--add-needed", driver.name)]
        tools.run("patchelf", *needed, package / f"device{suffix}")

    return _built(tools, "verbs", archive, "COPYING.*", make, code, PROVIDERS, libnl)


def _make_verbs(tools: Toolchain, source: Path, build: Path, libnl: Path) -> None:
    settings = {
        "CMAKE_SYSTEM_NAME": "Linux",
        "CMAKE_SYSTEM_PROCESSOR": tools.processor.name,
        "CMAKE_C_COMPILER": tools.gcc,
        "CMAKE_FIND_ROOT_PATH": tools.place,
        "CMAKE_FIND_ROOT_PATH_MODE_LIBRARY": "ONLY",
        "CMAKE_FIND_ROOT_PATH_MODE_INCLUDE": "ONLY",
        "CMAKE_POLICY_VERSION_MINIMUM": "3.5",
        "CMAKE_BUILD_TYPE": "Release",
        "CMAKE_SKIP_RPATH": 1,
        "CMAKE_INSTALL_PREFIX": "/usr",
        "VERBS_PROVIDER_DIR": "",
        "NO_PYVERBS": 1,
        "NO_MAN_PAGES": 1,
    }
    options = [f"-D{key}={value}" for key, value in settings.items()]
    tools.run("env", f"PKG_CONFIG_LIBDIR={libnl}/pkgconfig", "cmake", "-GNinja", *options, "-S", source, "-B", build)
    known = {line.partition(":")[0] for line in tools.run("ninja", "-C", build, "-t", "targets", "all").splitlines()}
    drivers = [name if name in known else next(t for t in known if t.startswith(f"{name}-rdmav")) for name in PROVIDERS]
    tools.run("ninja", f"-j{JOBS}", "-C", build, "ibverbs", "rdmacm", *drivers)


def all_of(tools: Toolchain) -> list[Path]:
    return [build(tools) for build in (xxhash, isal, fuse, pyfuse3, pysyncobj, netlink, verbs)]
