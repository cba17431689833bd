"""RunSums: what the runs of one command do to directories, counters and usage, added up until it is saved. Pure."""

from collections import defaultdict
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import STEP_OUTCOMES_BYTES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import links, permission, usage
from shoalfs.mds.model.quota_margins import Margins
from shoalfs.mds.model.step import EARLIER_NS_MAX
from shoalfs.mds.ops.data.chunk_checks import ChunkChecks
from shoalfs.mds.ops.namespace.file_kinds import Kind, Traits
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.write_batch import WriteBatch

DONE: Final = m.Outcome(0)

_OLD_EARLIER_NS_MAX: Final = 60_000_000_000  # without ``late_steps``, when the trash counted from the step's time
_WRITE_AND_SEARCH: Final = permission.WRITE | permission.EXECUTE


class UnusualError(Exception):
    """One of the steps is not for a run."""


UNUSUAL: Final = (UnusualError, ShoalError, msgspec.DecodeError, RecursionError)


def require(condition: object) -> None:
    if not condition:
        raise UnusualError


class Progress(msgspec.Struct):
    """What the steps of one command have done so far."""

    outcomes: list[bytes] = []  # encoded
    size_bytes: int = 0  # of their bodies and texts
    extents: int = 0  # that were linked or replaced
    has_name: dict[InodeId, bool] = {}  # of each inode that was changed
    made: dict[InodeId, bool] = {}  # whether each is a directory

    def is_spent(self, context: Context, more_bytes: int = 0, more_extents: int = 0) -> bool:
        """Whether no further step is tried, now or after so much more."""
        is_long = self.size_bytes + more_bytes > STEP_OUTCOMES_BYTES_MAX
        return is_long or self.extents + more_extents >= context.bounds.stepped_max


class Directory(msgspec.Struct, gc=False):
    """What runs have done to one directory. ``inode`` is from before them.

    The last three fields are looked up when they are first needed.
    """

    inode: m.Inode
    times_ns: tuple[int, int]  # its mtime and ctime so far
    created: int = 0
    removed: int = 0
    kinds: dict[Traits, Kind] = {}  # of new files
    is_scratch: bool | None = None
    limited: InodeId = links.NOWHERE  # the parent of its removed files

    def after(self) -> m.Inode:
        inode, changes = self.inode, self.created + self.removed
        return replace(
            inode,
            size_bytes=inode.size_bytes + self.created - self.removed,
            mtime_ns=self.times_ns[0],
            ctime_ns=self.times_ns[1],
            version=inode.version + changes,
            data_version=inode.data_version + changes,
            next_cookie=inode.next_cookie + self.created,
        )


class RunSums:
    """:meth:`save` must be called before anything but a run uses the transaction."""

    def __init__(self, txn: WriteBatch, context: Context, progress: Progress) -> None:
        self.txn = txn
        self.context = context
        self.progress = progress
        self.directories: dict[InodeId, Directory] = {}
        self.margins: Margins | None = None  # None: there are no quotas. Valid while there are ``directories``
        self.usage: defaultdict[usage.Attribution, list[int]] = defaultdict([0, 0].copy)  # bytes and files
        self.inline_files = self.inline_bytes = self.orphans = 0
        self.reserved = range(0)  # inode numbers of the session; no step changes them
        self.checks: ChunkChecks | None = None
        self._now_ns = context.now_ns
        self._oldest_ns = max(0, context.now_ns - (EARLIER_NS_MAX if context.rules.late_steps else _OLD_EARLIER_NS_MAX))

    def time_of(self, asked_ns: int | None) -> int:
        """Return the time at which a step counts as made."""
        if asked_ns is None or asked_ns > self._now_ns:
            return self._now_ns
        return asked_ns if asked_ns > self._oldest_ns else self._oldest_ns

    def directory(self, parent: InodeId, who: m.Credentials) -> Directory:
        """Return a directory in which ``who`` may change names. Raises UNUSUAL."""
        directory = self.directories.get(parent)
        if directory is None:
            inode = inodes.load(self.txn, parent)
            require(inode.is_dir and inode.nlink)
            if not self.directories:
                self.margins = Margins(self.txn, self.context.now_ns) if usage.has_quotas(self.txn) else None
            directory = self.directories[parent] = Directory(inode, (inode.mtime_ns, inode.ctime_ns))
        if who.uid and not permission.permits(who, directory.inode, _WRITE_AND_SEARCH):
            raise UnusualError
        return directory

    def save(self) -> None:
        """Store what was added up."""
        if not self.directories:
            return
        txn, directories, self.directories, created = self.txn, self.directories.values(), {}, 0
        if not self.usage:
            return
        for directory in directories:
            if directory.created or directory.removed:
                records.INODE.store(txn, keys.inode(directory.inode.ino), directory.after())
                created += directory.created
        for place, (size_bytes, files) in self.usage.items():
            usage.count_files(txn, place, size_bytes, files, self.context.now_ns)
        before = inodes.load_counters(txn)
        counters = replace(
            before,
            inodes=before.inodes + created,
            inline_files=before.inline_files + self.inline_files,
            inline_bytes=before.inline_bytes + self.inline_bytes,
            orphans=before.orphans + self.orphans,
        )
        inodes.store_counters(txn, counters)
        self.usage.clear()
        self.inline_files = self.inline_bytes = self.orphans = 0
