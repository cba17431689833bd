"""SnapshotViews: notices when a snapshot has the inode numbers of a removed one, which may still be cached. Pure."""

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.mds.messages import Inode


class SnapshotViews:
    def __init__(self) -> None:
        self._taken_ns: dict[int, int] = {}

    def is_reused(self, top: Inode) -> bool:
        """Whether this entry of ``.snapshots`` has the view number of another snapshot.

        If so, the caller drops its caches.
        """
        view = numbers.parts(top.ino)[0] % numbers.VIEWS_MAX if numbers.is_shown(top.ino) else 0
        before_ns, self._taken_ns[view] = self._taken_ns.get(view, top.atime_ns), top.atime_ns
        return bool(view) and before_ns != top.atime_ns
