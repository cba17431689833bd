"""MappedCreators: for whom the native extension creates files, on a mount whose ids are mapped."""

from collections.abc import Callable

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.interface import NO_USER, Creates
from shoalfs.mds import messages as m


class MappedCreators:
    """Where ids are mapped, the kernel's permission check is not the leader's. So in each of the ``granted``
    directories the native extension creates files for one user only, whom Python has checked. ``take`` takes over the
    files of a directory."""

    def __init__(
        self, native: Creates, core: Core, granted: dict[int, m.Inode], take: Callable[[InodeId], None]
    ) -> None:
        self._native = native
        self._ids = core.session.ids
        self._handles = core.handles
        self._records = core.records.buffered
        self._granted = granted
        self._take = take
        self._last: m.Credentials | None = None  # the user for whom Python has last created a file
        self._admitted: dict[int, m.Credentials] = {}  # the checked user of each node
        self.mapped: dict[int, m.Credentials] = {}  # the credentials that each node's files are committed with

    def admit(self, directory: InodeId, who: m.Credentials) -> None:
        """Let the extension create this user's files in the directory, where the user is creating one now."""
        if self._ids.maps_ids:
            self._last, node = who, self._handles.node_of(directory)
            if node in self._granted and self._admitted.get(node) != who:
                self._take(directory)
                self.restrict(node)

    def restrict(self, node: int) -> None:
        """Let the extension create files in the directory only for the last creator. It must have no files there."""
        if not self._ids.maps_ids:
            return
        who = self._last
        mapped = None if who is None else self._ids.creator(who, self._granted[node])
        if who is not None and mapped is not None:
            self._admitted[node], self.mapped[node] = who, mapped
            self._records.creator(node, mapped)
            self._native.create_only_for(node, who.uid, who.gid, mapped.uid, mapped.gid)
        else:
            self._admitted.pop(node, None)
            self._native.create_only_for(node, NO_USER, 0, 0, 0)

    def forget(self, node: int) -> None:
        self._admitted.pop(node, None)
        self.mapped.pop(node, None)
