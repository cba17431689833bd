"""Finds what works more slowly on this machine, or only by another way, apart from the limits of its kernel."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_FIRST_PID_NAMESPACE: Final = 0xEFFFFFFC  # PROC_PID_INIT_INO of Linux


class Fallback(NamedTuple):
    topic: str
    cost: str
    remedy: str


def fallbacks() -> Iterator[Fallback]:
    if os.stat("/proc/self/ns/pid").st_ino != _FIRST_PID_NAMESPACE:
        cost = "programs outside of this one cost a mount more requests: for each file and each name"
        yield Fallback("PID namespace", cost, "mount on the host, or start the container with --pid=host")
    if os.geteuid():
        yield Fallback("readahead", "only root can raise it to 1 MiB: large reads take more CPU time", "mount as root")
    if not _has_erofs():
        cost = "not in this kernel: data sets cannot be mounted, only read with shoalfs.open_dataset"
        yield Fallback("erofs", cost, "install the module erofs; in a container, run `modprobe erofs` on the host")


def _has_erofs() -> bool:
    modules = Path("/lib/modules", os.uname().release, "modules.dep")
    is_installed = os.access(modules, os.R_OK) and b"/erofs.ko" in modules.read_bytes()
    return is_installed or b"erofs" in Path("/proc/filesystems").read_bytes().split()
