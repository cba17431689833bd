"""MountPaths: translates paths in this machine's mounts of a cluster into paths of a client."""

import os
from collections.abc import Collection, Sequence

from shoalfs.host import mountinfo


class MountPaths:
    """Maps paths in this machine's ``mounts`` to those of one client.

    ``nodes`` are the addresses of the client's metadata service. ``root`` is the directory of the cluster that is the
    client's root.
    """

    def __init__(self, mounts: Sequence[mountinfo.Mount] = (), nodes: Collection[str] = (), root: str = "") -> None:
        points = tuple(mount.point for mount in mounts if mount.is_shoal)
        self._mounts = [one for one in mounts if any(_are_nested(one.point, point) for point in points)]
        self._nodes = frozenset(nodes)
        self._root = _names(root)

    def to_client(self, path: bytes) -> bytes | None:
        """The client's path for an absolute path of this machine. None: it is in no mount of the cluster, or outside
        the client's root."""
        local = os.fsdecode(b"/" + b"/".join(_names(path)))
        mount = mountinfo.mount_of(local, self._mounts)
        if mount is None or not mount.is_shoal or self._nodes.isdisjoint(mount.mds):
            return None
        inside = _names(mountinfo.path_inside(local, mount))
        return b"/" + b"/".join(inside[len(self._root) :]) if inside[: len(self._root)] == self._root else None


def client_path(path: str) -> str:
    """The path of a ``shoal://`` URL, also with the one slash that pathlib leaves of it; any other path as it is."""
    is_url = isinstance(path, str) and path.startswith("shoal:/")
    return "/" + path.removeprefix("shoal:/").removeprefix("/") if is_url else path


def _are_nested(one: str, other: str) -> bool:
    return one.startswith(other) or other.startswith(one)


def _names(path: str | bytes) -> tuple[bytes, ...]:
    return tuple(name for name in os.fsencode(path).split(b"/") if name not in (b"", b"."))
