"""Finds the mounts that this machine's NFS server exports, and whether it may give delegations on their files.

A delegation lets an NFSv4 client cache a file and grant locks on it without a request. The kernel recalls it for opens
on this machine only, and FUSE can neither refuse nor recall one. So a server that exports a mount must give none.

No mount is accessed.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from shoalfs.host import mountinfo

log = logging.getLogger("shoal.host.nfs_exports")

_WATCH_S: Final = 60.0
_EXPORTS: Final = "/var/lib/nfs/etab"  # written by exportfs(8)
_LEASES_ENABLE: Final = "/proc/sys/fs/leases-enable"
_LOCKS: Final = "/proc/locks"

DANGER: Final = "exported with NFSv4 delegations, so its clients may read stale data and get conflicting locks"
REMEDY: Final = (
    "echo fs.leases-enable=0 >/etc/sysctl.d/90-shoal-nfs.conf; sysctl --system; systemctl restart nfs-server"
)


@dataclass(frozen=True, slots=True)
class Export:
    """An exported mount. ``has_delegations``: the server may give some, or has given some that are still valid."""

    point: str
    has_delegations: bool


def exports() -> list[Export]:
    """One for each exported shoalfs mount. Raises OSError."""
    table = _read(_EXPORTS)
    mounts = exported(table, mountinfo.mounts()) if table else []
    if not mounts:
        return []
    may_delegate = _read(_LEASES_ENABLE).strip() != "0"
    delegated = delegated_devices(_read(_LOCKS))
    return [Export(mount.point, may_delegate or mount.device in delegated) for mount in mounts]


async def watch(point: str) -> None:
    """Log an error each time that the mount at ``point`` becomes exported with delegations."""
    was_unsafe = False
    while True:
        await trio.sleep(_WATCH_S)
        try:
            is_unsafe = Export(point, has_delegations=True) in exports()
        except OSError as error:
            log.debug("%s: cannot check for NFS exports: %s", point, error)
            continue
        if is_unsafe and not was_unsafe:
            log.error("%s: %s: %s", point, DANGER, REMEDY)
        was_unsafe = is_unsafe


def exported(table: str, mounts: Sequence[mountinfo.Mount]) -> list[mountinfo.Mount]:
    """The shoalfs mounts that ``table`` exports, in whole or in part. Its lines are `PATH<tab>CLIENT(OPTIONS)`."""
    reached: list[mountinfo.Mount | None] = []
    for line in table.splitlines():
        escaped, _, client = line.partition("\t")
        path = mountinfo.unescape(escaped)
        reached.append(mountinfo.mount_of(path, mounts))
        if "crossmnt" in client.partition("(")[2].rstrip(")").split(","):
            reached += mountinfo.mounts_below(path, mounts)
    return [mount for mount in dict.fromkeys(reached) if mount is not None and mount.is_shoal]


def delegated_devices(locks: str) -> set[str]:
    """The filesystems, as decimal major:minor, for which the text of /proc/locks shows a delegation."""
    lines = (line.split() for line in locks.splitlines())
    files = (fields[5].split(":") for fields in lines if fields[1:2] == ["DELEG"])
    return {f"{int(file[0], 16)}:{int(file[1], 16)}" for file in files if len(file) == 3}


def _read(path: str) -> str:
    """Return the text of a file; empty if it does not exist."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="surrogateescape")
    except FileNotFoundError:
        return ""
