"""SnapshotViews: notices when a snapshot has the inode numbers of a removed one, which may still be cached. Pure."""

from shoalfs.base import snapshot_numbers as numbers


class SnapshotViews:
    def __init__(self) -> None:
        self._taken_ns: dict[int, int] = {}

    def is_reused(self, top: int, taken_ns: int) -> bool:
        """Whether the snapshot with this inode has the view number of another. If so, the caller drops its caches."""
        view = numbers.parts(top)[0] % numbers.VIEWS_MAX if numbers.is_shown(top) else 0
        before_ns, self._taken_ns[view] = self._taken_ns.get(view, taken_ns), taken_ns
        return bool(view) and before_ns != taken_ns
