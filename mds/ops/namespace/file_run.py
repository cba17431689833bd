"""FileRun: consecutive steps that create or remove ordinary files, applied together. Pure.

A run reads each table with one call, checks all its steps, and only then writes their rows, with one call. What they do
to directories, counters and usage is added up until :meth:`FileRun.save`.

**The rows and replies are exactly those of CREATE and UNLINK.** So nodes may divide the same steps into different runs,
as those of different releases do. A run refuses nothing: it leaves to these operations every step that would fail, that
crosses a limit of a quota, or that involves set-id bits, a further name, or a chunk with a further extent.
"""

import stat
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import INLINE_BYTES_MAX, STEP_OUTCOMES_BYTES_MAX, TIME_NS_MAX, TIME_NS_MIN
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import group_in
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES, blank_file, new_file
from shoalfs.mds.model import dentry, extents, links, permission, scratch, trash, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.later_fields import encode_reply
from shoalfs.mds.model.quota_margins import Margins
from shoalfs.mds.ops.data.chunk_checks import ChunkChecks
from shoalfs.mds.ops.data.commit_extents import are_new_chunks
from shoalfs.mds.ops.namespace.create import check_request, directory_times, times_after_late_step
from shoalfs.mds.ops.namespace.make_entry import reserved_around
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.records import ListingRow, TrashRow
from shoalfs.mds.store.write_batch import WriteBatch

DONE: Final = m.Outcome(0)

_CREATE: Final = int(m.Op.CREATE)
_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_WRITE_AND_SEARCH: Final = permission.WRITE | permission.EXECUTE
_create: Final = msgspec.msgpack.Decoder(m.Create).decode
_unlink: Final = msgspec.msgpack.Decoder(m.Unlink).decode


class _UnusualError(Exception):
    """One of the steps is not for a run."""


_UNUSUAL: Final = (_UnusualError, ShoalError, msgspec.DecodeError, RecursionError)


class Progress(msgspec.Struct):
    """What the steps of one command have done so far."""

    outcomes: list[m.Outcome] = []
    size_bytes: int = 0  # of the outcomes
    extents: int = 0  # that were linked or replaced
    has_name: dict[InodeId, bool] = {}  # of each inode that was changed
    made: dict[InodeId, bool] = {}  # whether each is a directory

    def is_spent(self, context: Context, more_bytes: int = 0, more_extents: int = 0) -> bool:
        """Whether no further step is tried, now or after so much more."""
        is_long = self.size_bytes + more_bytes > STEP_OUTCOMES_BYTES_MAX
        return is_long or self.extents + more_extents >= context.bounds.stepped_max


@dataclass(slots=True)
class _Directory:
    """What runs have done to one directory. ``inode`` is from before them.

    The last three fields are looked up when they are first needed.
    """

    inode: m.Inode
    times_ns: tuple[int, int]  # its mtime and ctime so far
    created: int = 0
    removed: int = 0
    blank: m.Inode | None = None  # a new file in it
    is_scratch: bool | None = None
    limited: InodeId = links.NOWHERE  # the parent of its removed files


class _Kind(msgspec.Struct, gc=False):
    """The new files that differ from ``file`` only in number, size and times."""

    file: m.Inode
    directory: _Directory
    place: usage.Attribution
    first_place: usage.Attribution  # CREATE counts a file for its creator, and then for the owner that it was given


_New = tuple[m.Create, m.Inode, _Kind, bytes, bytes]
"""A file that a run is about to create, with the keys of its name and its inode."""


class FileRun:
    """The runs of one command. :meth:`save` must be called before anything else uses the transaction."""

    def __init__(self, txn: WriteBatch, context: Context, progress: Progress) -> None:
        self._txn = txn
        self._context = context
        self._progress = progress
        self._steps_max = m.STEPS_TOGETHER_MAX
        self._directories: dict[InodeId, _Directory] = {}
        self._kinds: dict[tuple[Any, ...], _Kind] = {}
        self._reserved = range(0)  # inode numbers of the session; no step changes them
        self._checks: ChunkChecks | None = None
        self._margins: Margins | None = None  # None: there are no quotas
        self._usage: defaultdict[usage.Attribution, list[int]] = defaultdict([0, 0].copy)  # bytes and files
        self._inline_files = self._inline_bytes = self._orphans = 0

    def apply(self, steps: Sequence[m.Step], times_ns: Sequence[int]) -> bool:
        """Apply the command's next step, a CREATE or UNLINK, and some that follow. False: its operation has to decide.

        A run that fails is halved, and the one after a success may be twice as long. So the work stays linear however
        many steps are unusual.
        """
        at = len(self._progress.outcomes)
        while True:
            op, end, end_max = steps[at].op, at + 1, min(at + self._steps_max, len(steps))
            while end < end_max and steps[end].op == op:
                end += 1
            same = steps[at:end]
            if (self._create if op == _CREATE else self._unlink)(same, times_ns[at:end]):
                self._steps_max = max(self._steps_max, 2 * len(same))
                return True
            self.save()  # the margins may no longer be valid
            self._steps_max = len(same) // 2 or 1
            if len(same) == 1:
                return False

    def _directory(self, parent: InodeId, who: m.Credentials) -> _Directory:
        """Return a directory in which ``who`` may change names."""
        directory = self._directories.get(parent)
        if directory is None:
            inode = inodes.load(self._txn, parent)
            _require(inode.is_dir and inode.nlink)
            if not self._directories:
                self._margins = Margins(self._txn, self._context.now_ns) if usage.has_quotas(self._txn) else None
            directory = self._directories[parent] = _Directory(inode, (inode.mtime_ns, inode.ctime_ns))
        _require(who.uid == 0 or permission.permits(who, directory.inode, _WRITE_AND_SEARCH))
        return directory

    def _count(self, place: usage.Attribution, size_bytes: int, files: int) -> None:
        sums = self._usage[place]
        sums[0] += size_bytes
        sums[1] += files

    # --- CREATE ------------------------------------------------------------------------------------------------------

    def _create(self, steps: Sequence[m.Step], times_ns: Sequence[int]) -> bool:
        """False: nothing was written."""
        txn, context, progress = self._txn, self._context, self._progress
        try:
            requests, files, kinds, name_keys, inode_keys = zip(
                *map(self._new_file, steps, times_ns, strict=True), strict=True
            )
            inline = {keys.inline(request.ino): request.data for request in requests if request.data}
            _require(len({*name_keys, *inode_keys}) == 2 * len(steps))
            _require(not (txn.has_any(name_keys) or txn.has_any(inode_keys) or (inline and txn.has_any([*inline]))))
            if linked := sum([file.extents for file in files]):
                self._checks = self._checks or ChunkChecks(txn, context.session)
                _require(are_new_chunks(txn, self._checks, requests, files))
            replies = [encode_reply(m.Created(file, True)) for file in files]
            size_bytes = sum(map(len, replies))
            _require(not progress.is_spent(context, size_bytes - len(replies[-1]), linked - files[-1].extents))
            if self._margins is not None:
                _require(_fit(self._margins, files, kinds))
        except _UNUSUAL:
            return False
        rows: dict[bytes, bytes | None] = {}
        listed, stored, has_name = {}, {}, progress.has_name
        listed_kind = stat.S_IFREG if context.rules.listed_kinds else 0
        for at, request in enumerate(requests):
            file, kind, ino, parent = files[at], kinds[at], request.ino, request.parent
            directory = kind.directory
            cookie = directory.inode.next_cookie + directory.created
            directory.created += 1
            directory.times_ns = directory_times(request, directory.times_ns, file.btime_ns, context)
            rows[name_keys[at]] = records.DENTRY.encode(records.Dentry(ino, stat.S_IFREG, cookie))
            listed[keys.listing(parent, cookie)] = records.LISTING.encode(ListingRow(request.name, ino, listed_kind))
            stored[inode_keys[at]] = records.INODE.encode(file)
            self._count(kind.place, file.used_bytes, 1)
            has_name[parent] = has_name[ino] = True
            progress.made[ino] = False
            progress.outcomes.append(m.Outcome(0, "", msgspec.Raw(replies[at])))
        txn.write_through({**rows, **listed, **stored, **inline, **(extents.first_rows(requests) if linked else {})})
        self._inline_files += len(inline)
        self._inline_bytes += sum(map(len, inline.values()))
        progress.size_bytes += size_bytes
        progress.extents += linked
        if context.changes is not None:
            for request, file in zip(requests, files, strict=True):
                context.changes.created(request, file)
        return True

    def _new_file(self, step: m.Step, at_ns: int) -> _New:
        """Check all that needs no row of the file, its name or its chunks."""
        request = _create(step.body)
        ino, name, placed, size_bytes = request.ino, request.name, request.extents, len(request.data)
        given = request.attributes or NO_ATTRIBUTES
        atime_ns, mtime_ns, ctime_ns = given.atime_ns, given.mtime_ns, given.ctime_ns
        alike = (
            request.parent, request.who, request.mode, request.umask, given.mode, given.uid, given.gid,
            given.size_bytes, atime_ns is None and mtime_ns is None, not size_bytes, len(placed),
        )  # fmt: skip
        if (kind := self._kinds.get(alike)) is None:
            kind = self._kinds[alike] = self._kind(request)
        if ino not in self._reserved:
            self._reserved = reserved_around(self._txn, self._context, ino)
            _require(self._reserved)
        dentry.check_name(name)
        atime_ns = at_ns if atime_ns is None else atime_ns
        mtime_ns = at_ns if mtime_ns is None else mtime_ns
        ctime_ns = at_ns if ctime_ns is None else ctime_ns
        if not (
            ino == step.ino
            and name not in dentry.DOTS
            and size_bytes <= kind.file.inline_bytes_max
            and size_bytes <= INLINE_BYTES_MAX
            and TIME_NS_MIN <= atime_ns <= TIME_NS_MAX
            and TIME_NS_MIN <= mtime_ns <= TIME_NS_MAX
            and TIME_NS_MIN <= ctime_ns <= TIME_NS_MAX
        ):
            raise _UnusualError
        used_bytes = size_bytes
        for extent in placed:
            used_bytes += extent.length_bytes
            size_bytes = extent.offset_bytes + extent.length_bytes
        file = replace(
            kind.file,
            ino=ino,
            size_bytes=size_bytes,
            used_bytes=used_bytes,
            atime_ns=atime_ns,
            mtime_ns=mtime_ns,
            ctime_ns=ctime_ns if ctime_ns < at_ns else at_ns,
            btime_ns=at_ns,
        )
        return request, file, kind, keys.dentry(request.parent, name), keys.inode(ino)

    def _kind(self, request: m.Create) -> _Kind:
        directory = self._directory(request.parent, request.who)
        parent = directory.inode
        _require(not (request.mode & _SET_ID or (request.attributes or NO_ATTRIBUTES).size_bytes))
        check_request(request)
        if directory.blank is None:
            directory.blank = blank_file(parent, inodes.pool_below(self._txn, parent))
        file = new_file(directory.blank, parent, request, 0, 0, _version(request))
        if request.extents:
            file = replace(file, extents=len(request.extents), storage=m.Storage.EXTENTS)
        first_place = parent.ino, request.who.uid, group_in(parent, request.who)
        return _Kind(file, directory, (parent.ino, file.uid, file.gid), first_place)

    # --- UNLINK ------------------------------------------------------------------------------------------------------

    def _unlink(self, steps: Sequence[m.Step], times_ns: Sequence[int]) -> bool:
        """False: nothing was written."""
        txn, context, progress = self._txn, self._context, self._progress
        try:
            requests, directories, name_keys, inode_keys = zip(*map(self._old_file, steps), strict=True)
            _require(len(set(inode_keys)) == len(steps))
            _require(not progress.is_spent(context, (len(steps) - 1) * len(DONE.body)))
            entries, files = records.DENTRY.require_many(txn, name_keys), records.INODE.require_many(txn, inode_keys)
            for at, file in enumerate(files):
                self._check_removal(requests[at], directories[at].inode, entries[at], file)
            has_trash = trash.retention_ms(txn)
        except _UNUSUAL:
            return False
        rows: dict[bytes, bytes | None] = dict.fromkeys(name_keys)
        stored, orphans, trashed = {}, {}, {}
        for at, request in enumerate(requests):
            directory, ino = directories[at], steps[at].ino
            removed_ns = context.now_ns if context.rules.late_steps else times_ns[at]
            file = files[at] = self._without_name(directory, files[at], times_ns[at], removed_ns)
            rows[keys.listing(request.parent, entries[at].cookie)] = None
            stored[inode_keys[at]] = records.INODE.encode(file)
            if has_trash and not directory.is_scratch:
                trashed[ino] = TrashRow(removed_ns, request.parent, request.name, request.who.uid, request.removal)
            else:
                orphans[keys.orphan(ino)] = b""
            progress.has_name[request.parent], progress.has_name[ino] = True, False
            progress.outcomes.append(DONE)
        txn.write_through({**rows, **stored, **orphans})
        if trashed:
            trash.keep_unnamed(txn, context, trashed)
        self._orphans += len(orphans)
        progress.size_bytes += len(steps) * len(DONE.body)
        if context.changes is not None:
            for request, file in zip(requests, files, strict=True):
                context.changes.applied(request, (file,))
        return True

    def _old_file(self, step: m.Step) -> tuple[m.Unlink, _Directory, bytes, bytes]:
        """Check all that needs no row of the file or its name. Returns the keys of these rows, too."""
        request = _unlink(step.body)
        directory = self._directory(request.parent, request.who)
        if directory.is_scratch is None:
            directory.is_scratch = scratch.covers(self._txn, request.parent)
            directory.limited = links.nearest_limited(self._txn, request.parent)
        dentry.check_name(request.name)
        if step.ino <= 0 or request.stays_open or request.name in dentry.DOTS:
            raise _UnusualError
        return request, directory, keys.dentry(request.parent, request.name), keys.inode(step.ino)

    def _check_removal(self, request: m.Unlink, parent: m.Inode, entry: records.Dentry, file: m.Inode) -> None:
        if entry.ino != file.ino or entry.kind == stat.S_IFDIR or file.is_dir or file.nlink != 1 or file.is_held:
            raise _UnusualError
        permission.check_sticky(request.who, parent, file)
        if self._margins is not None:
            _require(self._margins.take((file.parent, file.uid, file.gid), file.counted_bytes, 1, grows=False))

    def _without_name(self, directory: _Directory, file: m.Inode, at_ns: int, removed_ns: int) -> m.Inode:
        directory.removed += 1
        if at_ns < directory.times_ns[1] <= removed_ns:  # another client has changed it since
            directory.times_ns = times_after_late_step(directory.times_ns, at_ns, self._context.rules)
        else:
            directory.times_ns = at_ns, at_ns
        self._count((file.parent, file.uid, file.gid), -file.counted_bytes, -1)
        file = replace(file, nlink=0, ctime_ns=at_ns, version=file.version + 1, parent=directory.limited)
        return replace(file, is_scratch=True) if directory.is_scratch else file

    # --- sums --------------------------------------------------------------------------------------------------------

    def save(self) -> None:
        """Store what was added up."""
        txn, directories, self._directories = self._txn, self._directories.values(), {}
        self._kinds.clear()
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


def _require(condition: object) -> None:
    if not condition:
        raise _UnusualError


def _fit(margins: Margins, files: Iterable[m.Inode], kinds: Iterable[_Kind]) -> bool:
    sizes: defaultdict[usage.Attribution, list[int]] = defaultdict(list)
    for file, kind in zip(files, kinds, strict=True):
        sizes[kind.place].append(file.used_bytes)
        if kind.first_place != kind.place:
            sizes[kind.first_place].append(file.used_bytes)
    return all(margins.take(place, sum(some), len(some), grows=True) for place, some in sizes.items())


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
