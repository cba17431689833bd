"""WriteTimes: the mtime and ctime that this mount's uncommitted writes give a file. It reads no clock.

A write is dated by the writing mount, because a program may see its time before the commit. The mount follows the
leader's clock (`mds/client/cluster_clock.py`), but may lag a little, and that clock may have been set back. Each write
must be visible in the mtime all the same.
"""

from shoalfs.mds.messages import Inode

_SKEW_NS_MAX = 100_000_000  # a clock that is further behind would hide changes, so the leader dates them


def is_far_behind(now_ns: int, committed: Inode) -> bool:
    """Whether the clock shows a time well before the file's last change."""
    return 0 < now_ns < committed.ctime_ns - _SKEW_NS_MAX


def mtime_after(now_ns: int, committed: Inode) -> int:
    """Return the mtime of a write at ``now_ns``: just after the old one, if that is later."""
    return committed.mtime_ns + 1 if 0 < now_ns <= _written_ns(committed) else now_ns


def _written_ns(inode: Inode) -> int:
    """Return the mtime that no write goes below. One after the ctime was set by a program, and does not count."""
    return inode.mtime_ns if inode.mtime_ns <= inode.ctime_ns else 0


class WriteTimes:
    __slots__ = ("before_commit_ns", "is_clock_behind", "last_ns")

    def __init__(self) -> None:
        self.last_ns = 0  # the time of the last write here; 0: as in the committed inode
        self.before_commit_ns = 0  # what that was when the present commit began
        self.is_clock_behind = False  # the write that made the file dirty seemed much older than its last change

    def wrote(self, now_ns: int, committed: Inode, *, was_clean: bool) -> None:
        """Note a write at ``now_ns``. With 0 the inode has its time."""
        if was_clean:
            self.is_clock_behind = is_far_behind(now_ns, committed)
        at_ns = mtime_after(now_ns, committed)
        self.last_ns = at_ns if was_clean or not at_ns else max(at_ns, self.last_ns + 1)

    def after_all(self, committed: Inode) -> tuple[int, int]:
        """Return the mtime and the ctime with all writes."""
        if not self.last_ns:
            return committed.mtime_ns, committed.ctime_ns
        return max(_written_ns(committed), self.last_ns), max(committed.ctime_ns, self.last_ns)

    def after_some(self, committed: Inode) -> tuple[int, int]:
        """Return the mtime and the ctime for a command that lacks the last bytes. A snapshot may fall between two
        commands, and a backup would skip the second if both left the same size and mtime."""
        earlier_ns = min(self.last_ns - 1, self.before_commit_ns or committed.mtime_ns)
        return earlier_ns, max(earlier_ns, committed.ctime_ns)
