"""FileRun: consecutive steps that create or remove ordinary files, applied together. Pure.

CREATE stores a new inode three times, and like UNLINK it updates the directory, the counters and the usage for each
file. A run stores each inode once, and adds up the rest until :meth:`FileRun.save`.

**The rows and replies are exactly those of the two operations.** A run refuses nothing: it leaves to them every step
that would fail, that crosses a limit of a quota, or that involves a file's set-id bits or a further name.
"""

import stat
from collections import defaultdict
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, PoolId
from shoalfs.base.limits import INLINE_BYTES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import group_in
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES, blank_file, new_file
from shoalfs.mds.model import dentry, extents, links, permission, scratch, trash, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.quota_margins import Margins
from shoalfs.mds.ops.data.chunk_checks import ChunkChecks
from shoalfs.mds.ops.data.commit_extents import check_first
from shoalfs.mds.ops.namespace.create import check_request, directory_times, times_after_late_step
from shoalfs.mds.ops.namespace.make_entry import reserved_around
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_WRITE_AND_SEARCH: Final = permission.WRITE | permission.EXECUTE


@dataclass(slots=True)
class _Directory:
    """What a run has done to one directory. ``inode`` is from before the run.

    The last three fields are looked up when they are first needed.
    """

    inode: m.Inode
    times_ns: tuple[int, int]  # its mtime and ctime so far
    created: int = 0
    removed: int = 0
    blank: m.Inode | None = None  # a new file in it
    is_scratch: bool | None = None
    limited: InodeId = links.NOWHERE  # the parent of its removed files


class FileRun:
    """:meth:`save` must be called before anything else uses the transaction."""

    def __init__(self, txn: Txn, context: Context) -> None:
        self._txn = txn
        self._context = context
        self._directories: dict[InodeId, _Directory] = {}
        self._reserved = range(0)  # inode numbers of the session; no step changes them
        self._checks: ChunkChecks | None = None
        self._margins: Margins | None = None  # None: there are no quotas
        self._usage: defaultdict[usage.Attribution, list[int]] = defaultdict([0, 0].copy)  # bytes and files
        self._inline_files = self._inline_bytes = self._orphans = 0

    def _directory(self, request: m.Create | m.Unlink) -> _Directory | None:
        """Return the request's directory, if the run may change the name there. Raises ShoalError."""
        directory = self._directories.get(request.parent)
        if directory is None:
            inode = inodes.load(self._txn, request.parent)
            if not inode.is_dir or not inode.nlink:
                return None
            if not self._directories:
                self._margins = Margins(self._txn, self._context.now_ns) if usage.has_quotas(self._txn) else None
            directory = self._directories[request.parent] = _Directory(inode, (inode.mtime_ns, inode.ctime_ns))
        dentry.check_name(request.name)
        is_allowed = request.who.uid == 0 or permission.permits(request.who, directory.inode, _WRITE_AND_SEARCH)
        return directory if is_allowed and request.name not in dentry.DOTS else None

    def create(self, request: m.Create, now_ns: int) -> m.Inode | None:
        """The new file, whose number is in the request. None: nothing was written, and CREATE has to decide."""
        txn, ino, name = self._txn, request.ino, request.name
        try:
            if (directory := self._directory(request)) is None:
                return None
            parent = directory.inode
            if directory.blank is None:
                directory.blank = blank_file(parent, inodes.pool_below(txn, parent))
            if not self._is_ordinary(request, parent, directory.blank.pool):
                return None
            file = new_file(directory.blank, parent, request, now_ns, now_ns, _version(request))
            if self._margins is not None and not _fits(self._margins, parent, request, file):
                return None
        except ShoalError:
            return None
        if len(request.extents) == 1:
            file = extents.with_only(txn, file, request.extents[0])
        elif request.extents:
            edit = extents.Edit(txn, file, self._context.bounds.rows_max)
            for extent in request.extents:
                edit.put(extent)
            size_bytes = request.extents[-1].end_bytes
            file = replace(file, size_bytes=size_bytes, storage=m.Storage.EXTENTS, **edit.settle(now_ns))
        elif request.data:
            txn.put(keys.inline(ino), request.data)
            self._inline_files += 1
            self._inline_bytes += file.used_bytes
        records.INODE.store(txn, keys.inode(ino), file)
        dentry.put_rows(
            txn, parent, name, file, parent.next_cookie + directory.created, with_kind=self._context.rules.listed_kinds
        )
        directory.created += 1
        directory.times_ns = directory_times(request, directory.times_ns, now_ns, self._context)
        self._count(file, 1)
        return file

    def _is_ordinary(self, request: m.Create, parent: m.Inode, pool: PoolId) -> bool:
        """Whether the run can create this file, or has to leave it to CREATE. Raises ShoalError."""
        txn, size_bytes = self._txn, len(request.data)
        if request.mode & _SET_ID or (request.attributes or NO_ATTRIBUTES).size_bytes:
            return False
        if size_bytes > parent.inline_bytes_max or size_bytes > INLINE_BYTES_MAX:
            return False
        check_request(request)
        if request.ino not in self._reserved:
            self._reserved = reserved_around(txn, self._context, request.ino)
        if request.ino not in self._reserved or txn.get(keys.inode(request.ino)) is not None:
            return False
        if request.extents:
            self._checks = self._checks or ChunkChecks(txn, self._context.session)
            check_first(self._checks, pool, request.extents, request.receipts)
        if size_bytes and txn.get(keys.inline(request.ino)) is not None:
            return False  # left behind in a damaged store
        return txn.get(keys.dentry(parent.ino, request.name)) is None

    def unlink(self, request: m.Unlink, ino: InodeId, now_ns: int, late_ns: int) -> m.Inode | None:
        """The file ``ino`` without its only name. None: nothing was written, and UNLINK has to decide."""
        txn = self._txn
        try:
            if request.stays_open or (directory := self._directory(request)) is None:
                return None
            parent = directory.inode
            entry, file = dentry.require(txn, parent, request.name), inodes.load(txn, ino)
            permission.check_sticky(request.who, parent, file)
        except ShoalError:
            return None
        if entry.ino != ino or entry.kind == stat.S_IFDIR or file.is_dir or file.nlink != 1 or file.is_held:
            return None
        if self._margins and not self._margins.take((file.parent, file.uid, file.gid), file.counted_bytes, grows=False):
            return None
        if directory.is_scratch is None:
            directory.is_scratch = scratch.covers(txn, parent.ino)
            directory.limited = links.nearest_limited(txn, parent.ino)
        dentry.delete_rows(txn, parent, request.name, entry)
        directory.removed += 1
        if now_ns < directory.times_ns[1] <= now_ns + late_ns:  # another client has changed it since
            directory.times_ns = times_after_late_step(directory.times_ns, now_ns, self._context.rules)
        else:
            directory.times_ns = now_ns, now_ns
        self._count(file, -1)
        version, is_scratch = file.version + 1, file.is_scratch or directory.is_scratch
        file = replace(file, nlink=0, ctime_ns=now_ns, version=version, parent=directory.limited, is_scratch=is_scratch)
        records.INODE.store(txn, keys.inode(ino), file)
        row = records.TrashRow(now_ns + late_ns, parent.ino, request.name, request.who.uid, request.removal)
        if directory.is_scratch or not trash.keep(txn, self._context, file, row):
            txn.put(keys.orphan(ino), b"")
            self._orphans += 1
        return file

    def _count(self, file: m.Inode, sign: int) -> None:
        sums = self._usage[file.parent, file.uid, file.gid]
        sums[0] += sign * file.counted_bytes
        sums[1] += sign

    def save(self) -> None:
        """Store what was added up, and begin a new run."""
        txn, directories, self._directories = self._txn, self._directories.values(), {}
        if not self._usage:
            return
        for directory in directories:
            if directory.created or directory.removed:
                records.INODE.store(txn, keys.inode(directory.inode.ino), _after(directory))
        for place, (size_bytes, files) in self._usage.items():
            usage.count_files(txn, place, size_bytes, files, self._context.now_ns)
        before = inodes.load_counters(txn)
        counters = replace(
            before,
            inodes=before.inodes + sum(map(attrgetter("created"), directories)),
            inline_files=before.inline_files + self._inline_files,
            inline_bytes=before.inline_bytes + self._inline_bytes,
            orphans=before.orphans + self._orphans,
        )
        inodes.store_counters(txn, counters)
        self._usage.clear()
        self._inline_files = self._inline_bytes = self._orphans = 0


def _fits(margins: Margins, parent: m.Inode, request: m.Create, file: m.Inode) -> bool:
    """CREATE counts the file for its creator first, and then for the owner that it was given."""
    size_bytes = sum([extent.length_bytes for extent in request.extents]) if request.extents else file.used_bytes
    first, last = (file.parent, request.who.uid, group_in(parent, request.who)), (file.parent, file.uid, file.gid)
    return margins.take(first, size_bytes, grows=True) and (first == last or margins.take(last, size_bytes, grows=True))


def _version(request: m.Create) -> int:
    """Contents count as one change of the inode, and attributes besides the ctime as another."""
    given = request.attributes or NO_ATTRIBUTES
    has_attributes = (given.mtime_ns, given.atime_ns, given.mode, given.uid, given.gid) != (None,) * 5
    return 1 + bool(request.data or request.extents) + has_attributes


def _after(directory: _Directory) -> m.Inode:
    inode, changes = directory.inode, directory.created + directory.removed
    return replace(
        inode,
        size_bytes=inode.size_bytes + directory.created - directory.removed,
        mtime_ns=directory.times_ns[0],
        ctime_ns=directory.times_ns[1],
        version=inode.version + changes,
        data_version=inode.data_version + changes,
        next_cookie=inode.next_cookie + directory.created,
    )
