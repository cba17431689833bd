"""Which packages of the distribution help, as a command to type.

Also run by hatch_build.py, when the package is not installed yet: nothing of it is imported.
"""

import os
import platform
import sys
import sysconfig
from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Packages:
    """The names by which Debian, Ubuntu and what is made of them know them; and Fedora, RHEL and their like."""

    debian: str
    rhel: str


FUSE = Packages("fuse3", "fuse3")
ERASURE = Packages("libisal2", "isa-l")
_BY_HEADER = {
    "openssl/": Packages("libssl-dev", "openssl-devel"),
    "xxhash.h": Packages("libxxhash-dev", "xxhash-devel"),
}

READY_MADE = "use a ready-made package (docs/guide/install.md)"
"""The client's wheel has neither the mount nor RDMA."""
AGAIN = "then install shoalfs again, with pip's --force-reinstall --no-cache-dir"
"""pip keeps what it has compiled, also for a libfuse that is gone."""


def compiler() -> Packages:
    """What the native extension is built with. Python's headers are named where this interpreter lacks them."""
    packages = Packages(
        "gcc libc6-dev pkg-config libfuse3-dev libssl-dev libxxhash-dev",
        "gcc pkgconf-pkg-config fuse3-devel openssl-devel xxhash-devel",
    )
    if os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h")):
        return packages
    python = f"python{sys.version_info.major}.{sys.version_info.minor}"
    return Packages(f"{packages.debian} {python}-dev", f"{packages.rhel} {python}-devel")


def lacking(errors: str) -> Packages:
    """What to install after a build has failed with these messages."""
    libraries = [packages for header, packages in _BY_HEADER.items() if f"error: {header}" in errors]
    if not libraries or "Python.h" in errors:
        return compiler()
    return Packages(" ".join(one.debian for one in libraries), " ".join(one.rhel for one in libraries))


def this_system() -> Mapping[str, str]:
    """os-release(5) of this machine; empty if it has none."""
    try:
        return platform.freedesktop_os_release()
    except OSError:
        return {}


def install_command(packages: Packages, system: Mapping[str, str]) -> str:
    """Return the command that installs the packages on the ``system`` that an os-release(5) describes."""
    family = {system.get("ID", ""), *system.get("ID_LIKE", "").split()}
    if "debian" in family:
        return f"apt install {packages.debian}"
    if family & {"rhel", "fedora"}:
        is_apart = "xxhash-devel" in packages.rhel and system.get("ID") != "fedora"
        hint = " (fuse3-devel and xxhash-devel are in the repository CRB)" if is_apart else ""
        return f"dnf install {packages.rhel}{hint}"
    return f"install the like of {packages.debian}"
