"""The times of a shared directory while the store may lack changes that were made under claims. Pure.

The leader learns of such a change by its commit, but a program that polls must see it at once. Each new name begins
with a claim. So after a claim a stat shows one microsecond more, until the commit brings the time of the change. The
time of the claim would not do: a mount also gets claims for names that it only looks up.

If no commit passes the times that were shown, DATE_DIRECTORY stores them when the sharing ends.
"""

from collections.abc import Container

from msgspec.structs import replace

from shoalfs.base.ids import SessionId
from shoalfs.base.limits import TIME_STEP_NS
from shoalfs.mds.messages import Inode


class ClaimTimes:
    """``ahead_ns``: the last mtime and ctime that were shown and not stored."""

    def __init__(self) -> None:
        self.ahead_ns = (0, 0)
        self._claimed_ns: dict[SessionId, int] = {}  # the last claim of each, unless a stat has revealed it

    def claimed(self, session: SessionId, now_ns: int) -> None:
        self._claimed_ns[session] = now_ns

    def changed(self, at_ns: int) -> None:
        """A mount has changed a name at this time, and has not committed that."""
        if at_ns > self.ahead_ns[1]:
            self.ahead_ns = at_ns, at_ns

    def shown(self, directory: Inode, asker: SessionId, holders: Container[SessionId]) -> Inode:
        """Return the stored directory as a stat shows it. The asker knows what it has done with its own claims."""
        own_ns = self._claimed_ns.pop(asker, None)
        mtime_ns, ctime_ns = self.ahead_ns if self.ahead_ns[1] > directory.ctime_ns else _times_of(directory)
        if any(at_ns > ctime_ns and session in holders for session, at_ns in self._claimed_ns.items()):
            self.ahead_ns = mtime_ns, ctime_ns = mtime_ns + TIME_STEP_NS, ctime_ns + TIME_STEP_NS
        self._claimed_ns = {} if own_ns is None else {asker: own_ns}
        return replace(directory, mtime_ns=mtime_ns, ctime_ns=ctime_ns)


def _times_of(directory: Inode) -> tuple[int, int]:
    return directory.mtime_ns, directory.ctime_ns
