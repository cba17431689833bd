"""LocalCreates: creates files without a request to the leader, in directories under a write lease of this mount.

Other clients cannot observe the difference. This module decides which files may be created so, and which must be
committed before a request is sent (docs/internals/leases.md). Until then they are in the list (`fs/meta/step_list.py`).
"""

import errno
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, Protocol, TypeVar

import msgspec
import trio

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import INODE_RANGE_MAX, NEW_FILES_MAX
from shoalfs.base.method import Message
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.pending_writes import NOTHING, Held
from shoalfs.fs.meta.lease_table import UNKNOWN, LeaseCache, Name
from shoalfs.fs.meta.new_file import bytes_of, can_be_made, empty_file, is_final, with_attributes
from shoalfs.fs.meta.op_effects import CHANGES_ATTRIBUTES, names_of
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.partners import Partners
from shoalfs.fs.meta.step_list import StepList
from shoalfs.fs.native.interface import Made
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient

log = logging.getLogger("shoal.fs.local_create")

M = TypeVar("M", bound=Message)

_INODE_FIELDS: Final = ("ino", "source", "parent", "new_parent")
_CHANGES_DIRECTORY: Final = m.SetAttr | m.SetXattr | m.RemoveXattr | m.ReadDir
"""Requests that affect who may create files in a directory, or with which attributes, or that list it."""


class Mutate(Protocol):
    """Sends mutations to the leader together, and corrects what is cached."""

    async def __call__(self, op: m.Op, requests: Sequence[Message], reply: type[M]) -> list[M | ShoalError]: ...


class LocalCreates:
    """``doubt`` invalidates what a request that has failed may have changed. ``left_s``: how long leases are still
    valid."""

    def __init__(
        self,
        cache: LeaseCache,
        handles: OpenHandles,
        kernel: Kernel,
        mutate: Mutate,
        doubt: Callable[[Message, ShoalError], None],
        left_s: Callable[[], float],
    ) -> None:
        self.steps = StepList(self)
        self.is_ordered = False  # other changes of names are made locally, too (`fs/meta/local_names.py`)
        self.has_quotas = False  # as the leader has said with the last write lease
        self.new_files = self.steps.files
        self._cache = cache
        self._handles = handles
        self._kernel = kernel
        self._mutate = mutate
        self._doubt = doubt
        self._left_s = left_s
        self._reserving = trio.Lock()
        self.session: MdsClient
        # The mtime of files with uncommitted bytes, if it must not change with the commit. Bounded by the open files.
        self._kept_times_ns: dict[InodeId, int] = {}
        # Names that mutations of this mount are changing. Invariant: no zero entries.
        self._changing: Counter[Name] = Counter()

    def begin(self, session: MdsClient) -> None:
        self.session = session

    def attach(self, partners: Partners) -> None:
        """Set the other parts of the mount, before the first request of a program."""
        self._files = partners.files
        self._closes = partners.closes
        self._releases = partners.releases
        self._directories = partners.directories
        self._native = partners.native
        self.is_ordered = partners.is_ordered

    # --- making ------------------------------------------------------------------------------------------------------

    async def make(self, request: m.Create) -> m.Inode | None:
        """Create a file locally, if no other client can observe the difference. None: the leader has to create it.
        Raises ShoalError."""
        await self._directories.before_create(request.parent)
        if not self._may_make(request):
            return None
        await self.steps.few_files()
        await self.prepare()
        self._native.take(request.parent)  # keeps the order in which files were created
        if not self._may_make(request):
            return None  # the directory changed while this waited for a number
        directory = self._cache.inode(request.parent)
        assert directory is not None
        self._native.changed(request.parent)
        self._native.may_exist(request.parent, request.name)
        return self._make(directory, request, self.number(), time.time_ns())

    def set_attributes(self, request: m.SetAttr, inode: m.Inode) -> m.Inode | None:
        """Set attributes of a pending file. Returns ``inode`` with them. None: the leader has to set them."""
        file = self.new_files.get(request.ino)
        if file is None or self.steps.has_steps_behind(file):
            return None  # they would be set before these steps
        now_ns = time.time_ns()
        asked = file.set_attributes(request, now_ns)
        if asked is None:
            return None
        changed = with_attributes(inode, asked, now_ns)
        self._relearn(changed)
        return changed

    def settle_times(self, inode: m.Inode) -> bool:
        """A program gets these times of a closed, pending file, so they are committed with it. False: the leader sets
        them."""
        if not self._sends_times(inode):
            return False
        self._relearn(inode)
        return True

    def keep_times(self, inode: m.Inode) -> None:
        """Keep these times of a file that is empty or has uncommitted bytes: it still has them after its commit. If the
        leader knows the file already, only the mtime is kept, because the leader sets the ctime."""
        if not self._sends_times(inode) and inode.size_bytes:
            self._kept_times_ns.setdefault(inode.ino, inode.mtime_ns)

    def _sends_times(self, inode: m.Inode) -> bool:
        return (file := self.new_files.get(inode.ino)) is not None and file.settle_times(inode)

    def _relearn(self, changed: m.Inode) -> None:
        if self._cache.inode(changed.ino) is not None:
            asking = self._cache.ask()
            self._cache.learn_inode(asking, changed)
            self._cache.answered(asking)

    def written(self, ino: InodeId) -> None:
        """A program writes to the file or changes its size: an mtime that was set before is no longer valid."""
        if (file := self.new_files.get(ino)) is not None:
            file.written()
        self._kept_times_ns.pop(ino, None)

    def rename(self, request: m.Rename) -> bool:
        """Rename a pending file within its directory, if no other client can observe the difference. False: the leader
        has to rename it."""
        old, new = (request.parent, request.name), (request.new_parent, request.new_name)
        if request.parent != request.new_parent or request.flags & ~m.RenameFlags.NOREPLACE:
            return False
        if self.may_make_in(request.parent) is None or old in self._changing or new in self._changing:
            return False
        ino = self._cache.name(*old)
        if not isinstance(ino, int) or self._cache.name(*new) is not None or request.new_name in (b".", b".."):
            return False
        if not self.steps.rename_file(InodeId(ino), request.new_name, time.time_ns()):
            return False
        asking = self._cache.ask()
        self._cache.moved_name(asking, *old, None)
        self._cache.moved_name(asking, *new, InodeId(ino))
        self._cache.answered(asking)
        self._native.changed(request.parent)
        self._native.may_exist(*new)
        self._directories.made(request.parent)
        return True

    def with_kept_time(self, request: m.CommitInline | m.CommitExtents) -> m.CommitInline | m.CommitExtents:
        """Add the mtime that the file has to keep to its commit."""
        written_ns = self._kept_times_ns.get(request.ino)
        return request if written_ns is None else msgspec.structs.replace(request, written_ns=written_ns)

    def forget(self, ino: InodeId) -> None:
        """The last handle is closed, and all bytes of the file are committed."""
        self._kept_times_ns.pop(ino, None)

    def closed(self, ino: InodeId) -> None:
        """A program has closed the file, which is committed a moment later, but before all later changes of names."""
        if self.is_ordered and ino in self.new_files:
            self.steps.place(self.new_files[ino])

    def forget_all(self) -> None:
        """The session has ended."""
        if self.new_files:
            log.error("%d pending creates are lost: the session has ended", len(self.new_files))
        self.steps.lose_all(SessionGone())
        self._kept_times_ns.clear()

    def adopt(self, directory: m.Inode, made: Made) -> m.Inode:
        """Take over a file that the native extension has created in this directory."""
        return self._make(directory, made.request(directory.ino), InodeId(made.ino), made.made_ns)

    def _make(self, directory: m.Inode, request: m.Create, ino: InodeId, made_ns: int) -> m.Inode:
        request = msgspec.structs.replace(request, ino=ino)
        inode = empty_file(directory, request, made_ns)
        self.steps.add_file(request, made_ns, age_s=max(0, time.time_ns() - made_ns) / 1e9)
        asking = self._cache.ask()
        self._cache.moved_name(asking, request.parent, request.name, ino)
        self._cache.learn_inode(asking, inode)
        self._cache.learn_write(asking, ino)
        self._cache.answered(asking)
        self._directories.made(request.parent)
        return inode

    async def prepare(self) -> None:
        """Make sure that :meth:`number` has an inode number. The leader takes only those of the last two ranges, so all
        that has an older one is committed first. Raises ShoalError."""
        while not self.session.has_inode_numbers:
            async with self._reserving:
                if not self.session.has_inode_numbers:
                    await self._commit_below(self.session.inode_range - INODE_RANGE_MAX)
                    await self.session.reserve_inodes()

    async def _commit_below(self, first: int) -> None:
        if self.steps.needs_number_below(first):
            await self.commit_steps()
        if old := [ino for ino in self.new_files if ino < first]:
            await self._closes.settle(old)
            await self.commit_these(old)

    def has_new_number(self, ino: InodeId) -> bool:
        """Whether the number is of the newest range, which the leader takes for a step that is made now."""
        return 0 < self.session.inode_range - ino <= INODE_RANGE_MAX

    def number(self) -> InodeId:
        """A number for a new inode. Call :meth:`prepare` first, and do not wait in between."""
        first, count = self.session.take_inode_numbers(1)
        assert count == 1
        return InodeId(first)

    def _may_make(self, request: m.Create) -> bool:
        """Whether this mount has the write lease of the directory, and knows that the name does not exist."""
        directory = self.may_make_in(request.parent)
        name = (request.parent, request.name)
        is_free = self._cache.name(*name) is None and name not in self._changing
        return directory is not None and is_free and can_be_made(directory, request.mode, self.session.map)

    def may_make_in(self, ino: InodeId) -> m.Inode | None:
        """The directory, if this mount may create files in it locally."""
        return self.under_lease(ino) if len(self.new_files) < NEW_FILES_MAX else None

    def under_lease(self, ino: InodeId) -> m.Inode | None:
        """The inode as steps have left it, if it is cached and this mount has its write lease."""
        inode = self._cache.inode(ino) if ino in self._cache.writes and self._left_s() else None
        return None if inode is None else self.steps.shown(inode)

    def names_in(self, directory: InodeId) -> list[bytes] | None:
        """All names that are or may be in the directory; None if they are not all known."""
        names = self._cache.names_in(directory)
        if names is not None:
            names += [name for parent, name in self._changing if parent == directory]
        return names

    def view(self, inode: m.Inode) -> m.Inode:
        """The attributes with the effects of steps and, in a directory, of the files that were created locally."""
        if not inode.is_dir:
            return self.steps.shown(inode)
        self._native.take(inode.ino)
        if (leased := self.under_lease(inode.ino)) is not None:
            self._native.describe(leased)
        return self.with_own_changes(inode)

    def with_own_changes(self, directory: m.Inode) -> m.Inode:
        """As :meth:`view`, without what the native extension has created."""
        shown = self.steps.shown(directory)
        if not (files := self.steps.files_in(shown.ino)):
            return shown
        # Without the lease, other clients may add unknown names. ``shown`` may have files that are being committed.
        count = self._cache.count_in(shown.ino) if shown.ino in self._cache.writes else None
        return self.steps.with_files(shown, shown.size_bytes + len(files) if count is None else count)

    def made_in(self, directory: InodeId) -> list[InodeId]:
        """Its pending files."""
        return list(self.steps.files_in(directory))

    @contextmanager
    def changing(self, requests: Sequence[Message]) -> Iterator[None]:
        """While the block carries out the requests, it is unknown here where their names lead."""
        names = [name for request in requests for name in names_of(request)]
        self._changing.update(names)
        for name in names:
            self._native.may_exist(*name)
        try:
            yield
        finally:
            for request in requests:
                if isinstance(request, CHANGES_ATTRIBUTES):
                    self._native.revoke(request.ino)  # a directory may have been granted with its old ones meanwhile
            for name in names:
                self._changing[name] -= 1
                if not self._changing[name]:
                    del self._changing[name]

    # --- committing --------------------------------------------------------------------------------------------------

    async def settle(self, request: Any) -> None:
        """Commit all steps and pending files that matter to the request. Raises ShoalError."""
        ino: Any = getattr(request, "ino", None)
        if ino in self.steps and (ino in self.new_files or isinstance(request, m.CommitInline | m.CommitExtents)):
            # The caller may have the lock of the file. Its close waits for that, and the places of later ones for it.
            await self.commit_these([ino])
            self._hurry_closes()
            await self.steps.wait_committed_for(ino)
        if self.steps.steps and any(ino in self.steps for ino in self._read_by(request)):
            await self.commit_steps()
        if self.new_files:
            if isinstance(request, m.ReadDir):
                await self._closes.settle(self.made_in(request.ino))  # together, in order, with their bytes
            await self.commit_these(self._files_for(request))

    def _files_for(self, request: Any) -> Iterator[InodeId]:
        """The pending files that matter to the request."""
        for ino in (getattr(request, "ino", None), getattr(request, "source", None)):
            if ino in self.new_files:
                yield ino
            elif ino is not None and isinstance(request, _CHANGES_DIRECTORY):
                yield from self.made_in(ino)
        names = list(names_of(request))
        yield from (self.steps.named[name] for name in names if name in self.steps.named)
        if isinstance(request, m.Rmdir | m.Rename):  # the last name may be that of a directory, which has to be empty
            removed = self._cache.name(*names[-1])
            if removed is UNKNOWN:
                yield from self.new_files
            elif isinstance(removed, int):
                yield from self.made_in(InodeId(removed))

    def _read_by(self, request: Any) -> Iterable[InodeId | None]:
        """The inodes whose state at the leader matters to the request."""
        if isinstance(request, m.Lookup) and isinstance(ino := self._cache.name(request.parent, request.name), int):
            return (InodeId(ino),)  # a step that made the name lead there has changed that inode
        if isinstance(request, m.LookupMany):
            return (directory for directory, _ in request.items)
        return (*(getattr(request, field, None) for field in _INODE_FIELDS), *getattr(request, "inos", ()))

    async def commit_steps(self) -> None:
        """As :meth:`StepList.wait_committed`, with the files that were closed in the native extension."""
        if self.is_ordered:
            self._native.take_closed()
            self._hurry_closes()
            await self.steps.wait_committed()

    async def commit_closed(self) -> None:
        """Commit all steps and closed files, wherever they are. Raises ShoalError."""
        self._native.take_closed()
        await self._closes.settle(tuple(self.new_files))
        await self.commit_steps()

    def _hurry_closes(self) -> None:
        if self.steps.places:
            self._closes.hurry()

    async def commit_with_bytes(self, request: m.CommitInline) -> m.Committed | None:
        """Commit a pending file together with the first bytes that are committed to it. None: that is not possible.
        Raises ShoalError."""
        held = bytes_of(request)
        created = None if held is None else await self.commit(request.ino, held)
        if created is None:
            return None
        return m.Committed(created.inode, request.patches[0].offset_bytes, previous_data_version=1)

    async def commit_all_in(self, ino: InodeId) -> bool:
        """Commit every step that has changed the inode before this call, and every file that was created in it. Returns
        whether that succeeded."""
        try:
            if ino in self.steps:
                await self.commit_steps()
            await self._closes.settle(self.made_in(ino))
            await self.commit_these(self.made_in(ino))
        except ShoalError as error:
            log.warning("cannot commit pending changes of inode %d: %s", ino, error)
            return False
        except Exception as error:
            errno_of("committing pending changes", f"inode {ino}", error)
            return False
        return True

    async def commit(self, ino: InodeId, held: Held = NOTHING) -> m.Created | None:
        """Commit a pending file with the content ``held``. None: it is committed already, or that is not possible with
        content. Raises ShoalError."""
        result = (await self._create({ino: held})).get(ino)
        if isinstance(result, ShoalError):
            raise result
        return result

    async def commit_these(self, inos: Iterable[InodeId]) -> None:
        """Commit pending files together, without content. A file that the leader rejects for good is lost, and calls
        on it fail. Raises the first of the other errors."""
        if contents := dict.fromkeys(inos, NOTHING):
            for result in (await self._create(contents)).values():
                if isinstance(result, ShoalError) and not is_final(result):
                    raise result

    async def _create(self, contents: Mapping[InodeId, Held]) -> dict[InodeId, m.Created | ShoalError]:
        if self.steps.steps:
            self._hurry_closes()  # a step before these files may wait for one
        return await self.steps.create(contents)

    def can_fill(self, ino: InodeId) -> bool:
        """Whether the file is pending, and can be committed with its content at once."""
        return (file := self.new_files.get(ino)) is not None and file.can_fill

    # --- for the list ------------------------------------------------------------------------------------------------

    async def send(self, requests: Sequence[m.Create]) -> Sequence[m.Created | ShoalError]:
        try:
            return await self._mutate(m.Op.CREATE, requests, m.Created)
        except Exception as fault:  # it would end the list, and the mount with it
            number = errno_of("committing new files", f"{len(requests)} inodes", fault)
            return [PosixError(number, "a bug in shoalfs: see the mount's log")] * len(requests)

    def is_coming(self, ino: InodeId) -> bool:
        return self._closes.is_due(ino)

    def created(self, request: m.Create, inode: m.Inode, *, has_waiter: bool) -> None:
        ino, given = request.ino, request.attributes
        if not has_waiter:
            self._files.created(inode)
            if given is not None and given.mtime_ns is not None and self._files.is_dirty(ino):
                self._kept_times_ns[ino] = given.mtime_ns  # for the commit of its content
        if not self._handles.holders(ino):
            self._cache.drop_write(ino)
            self._releases.add(ino)
            return
        self._handles.registered.add(ino)
        if self._cache.inode(ino) is None:
            self._cache.drop_write(ino)  # the leader has not leased the inode, so there is no write lease either

    def refused(self, request: m.Create, error: ShoalError) -> None:
        ino = request.ino
        log.error("inode %d: the metadata service rejected its local create, its programs get EIO: %s", ino, error)
        self._doubt(request, error)
        self._cache.drop_write(ino)
        self._native.revoke(None)  # the native extension may have attributes that include this file
        self._handles.native.withdraw_all_names()
        self._kernel.forget_names()
        self._files.refuse(ino, PosixError(errno.EIO, str(error)))
