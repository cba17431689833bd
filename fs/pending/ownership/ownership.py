"""Ownership: all rights of one mount to keep changes uncommitted, as one value."""

from collections.abc import Callable

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.ownership.claimed_names import ClaimedNames
from shoalfs.fs.pending.ownership.credits import Credits
from shoalfs.fs.pending.ownership.directory_leases import DirectoryLeases, OnPage
from shoalfs.fs.pending.ownership.entry_leases import EntryLeases
from shoalfs.fs.pending.ownership.leased_view import LeasedView
from shoalfs.fs.pending.ownership.range_leases import RangeLeases
from shoalfs.fs.pending.ownership.sibling_leases import SiblingLeases
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.mds.messages import Inode


class Ownership:
    """One part for each kind of right. ``on_leased``: as :meth:`NativeCreates.grant`."""

    def __init__(
        self,
        core: Core,
        queue: ChangeQueue,
        commits: Commits,
        on_page: OnPage,
        on_leased: Callable[[InodeId], None],
    ) -> None:
        self.directories = DirectoryLeases(core, queue, commits, on_page, on_leased, self._requested)
        self.entries = EntryLeases(core, queue, self.directories)  # files that are not open
        self.siblings = SiblingLeases(core, self.directories, self.entries)  # directories that are needed next
        self.claims = ClaimedNames(core, queue)  # single names in shared directories
        self.ranges = RangeLeases(core, is_enabled=core.settings.defers(Deferred.OPEN_FILES))  # bytes of shared files
        self.credits = Credits(core, queue)  # room within quotas
        self.view = LeasedView(core, queue)  # what all these make this mount's own

    def _requested(self, directory: Inode) -> None:
        self.siblings.requested(directory)
