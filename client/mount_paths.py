"""MountPaths: translates paths in this machine's mounts of a cluster into paths of a client."""

import os
from collections.abc import Collection, Iterable

from shoalfs.host import mountinfo


class MountPaths:
    """``mounts``: of this machine. ``nodes``: the addresses of the client's metadata service. ``root``: the directory
    of the cluster that is the client's root."""

    def __init__(self, mounts: Iterable[mountinfo.Mount] = (), nodes: Collection[str] = (), root: str = "") -> None:
        own = [mount for mount in mounts if mount.is_shoal and not set(mount.mds).isdisjoint(nodes)]
        shown = {_names(mount.point): _names(mountinfo.path_inside(mount.point, mount)) for mount in own}
        self._shown = sorted(shown.items(), key=lambda item: -len(item[0]))  # a mount hides the one above it
        self._root = _names(root)

    def to_client(self, path: bytes) -> bytes | None:
        """The client's path for an absolute path of this machine. None: it is in no mount of the cluster, or outside
        the client's root."""
        names = _names(path)
        for point, directory in self._shown:
            if names[: len(point)] == point:
                inside = directory + names[len(point) :]
                if inside[: len(self._root)] != self._root:
                    return None
                return b"/" + b"/".join(inside[len(self._root) :])
        return None


def client_path(path: str) -> str:
    """The path of a ``shoal://`` URL; any other path as it is."""
    return "/" + path.removeprefix("shoal://") if isinstance(path, str) and path.startswith("shoal://") else path


def _names(path: str | bytes) -> tuple[bytes, ...]:
    return tuple(name for name in os.fsencode(path).split(b"/") if name not in (b"", b"."))
