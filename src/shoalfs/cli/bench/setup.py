"""Describes the machines and the filesystem of a run for strangers. Nothing here may contain a name that a site has
chosen: of a host, a path, a user or a kernel's build."""

import platform
import re
from glob import glob
from typing import Final

import msgspec

from shoalfs.base.cgroups import numbers
from shoalfs.base.machine_memory import total_bytes
from shoalfs.base.machine_processors import processor_name, processors

# Whoever mounts a FUSE filesystem chooses the second part of its type.
_KNOWN_FUSE: Final = ("shoalfs", "juicefs", "ceph-fuse", "glusterfs", "mfs", "seaweedfs", "daos", "sshfs", "rclone")


class Machine(msgspec.Struct, frozen=True):
    """``cores`` and ``memory_bytes`` are what the command may use. ``link_mbit_per_s``: of the fastest network port;
    None if no port says."""

    processor: str
    cores: int
    memory_bytes: int
    link_mbit_per_s: int | None
    kernel: str


def this_machine() -> Machine:
    ports = (device.removesuffix("/device") for device in glob("/sys/class/net/*/device"))
    link = max((speed for port in ports for speed in numbers(port, "speed")), default=None)
    version = re.match(r"\d+\.\d+", platform.release())
    return Machine(processor_name(), processors(), total_bytes(), link, version[0] if version else "unknown")


def filesystem_kind(filesystem: str) -> str:
    kind, _, subtype = filesystem.partition(".")
    return filesystem if subtype in _KNOWN_FUSE else kind
