"""NativeCreates: lets the native extension create files in some directories (`fs/native/create/creates.h`), and takes
them over.

Under a name that is this mount's own, programs create, write and close a file without any Python code. That is any free
name in a directory under a write lease, and in a shared directory each name whose lookup has brought a claim. The mount
takes over such files CLOSE_MS after their close, many at a time. The extension hands them over in one sequence: the
closed ones in the order of their closes, then open ones.

:meth:`NativeCreates.take_over` takes that sequence. The extension calls it before a request that concerns one of its
files, the queue before it grows (`fs/pending/queue/change_queue.py`), and this class before a lease or a claim ends.
"""

import errno
import logging
import os
import stat
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

import msgspec
import trio
import xxhash
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSE_MS, NEW_FILE_MS, NEW_FILES_MAX
from shoalfs.fs.base.loss_list import Call, Change, Place
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Name
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import NO_USER, NOT_INHERITED, Buffered, Creates, Part
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.file_record import OPEN, can_be_made
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.fs.pending.queue.step_effects import is_small
from shoalfs.mds import messages as m
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.new_files import blank_file

log = logging.getLogger("shoal.fs.native_creates")

_TICK_S: Final = CLOSE_MS / 1000
_REST_S: Final = 0.25  # the pause between two ticks while no file is closed
_OPEN_NS: Final = NEW_FILE_MS * 1_000_000 // 2  # a file of this age is taken over even if it is open
_ROOM_S: Final = 0.2  # lookups wait so long for a batch, and only once: they must not depend on chunkservers
_NUMBERS: Final = 1_024  # inode numbers that are given at a time
_NUMBERS_LEFT: Final = 256  # if fewer are left, more are given
_GRANTS_MAX: Final = 1_024  # one for each directory with a write lease
_ENTRIES_MAX: Final = 262_144  # the native extension does not begin to create files in a larger directory


class Extension(NamedTuple):
    """The two ways in which the native extension accepts changes."""

    creates: Creates | None  # None: it creates no files
    take_gathered: Callable[[], None]  # gives the files their gathered writes, and ends all permits


def _inherited(directory: m.Inode) -> tuple[int, int]:
    """The group and the permission bits for :meth:`Creates.create_in`."""
    gid = directory.gid if directory.mode & stat.S_ISGID else NOT_INHERITED
    return gid, acl.permission_bits(acl.decode(directory.default_acl)) if directory.default_acl else NOT_INHERITED


def _kind(directory: m.Inode) -> int:
    """A number for all that a new file inherits from the directory."""
    blank = replace(blank_file(directory, directory.pool), parent=0, default_acl=directory.default_acl)
    return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode((blank, _inherited(directory))))


def _rights(directory: m.Inode) -> object:
    """All of a shared directory that its grant depends on. It may change while no name there is claimed."""
    return _kind(directory), directory.mode, directory.uid, directory.gid, directory.acl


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


class NativeCreates:
    """Lets the native extension create files, and takes them over.

    :meth:`run` must be running. The native extension bounds the number of directories and files.
    """

    def __init__(
        self,
        extension: Extension,
        core: Core,
        sender: QueueSender,
        commits: Commits,
        own: Ownership,
        closes: ClosedFiles,
        changes: FileChanges,
    ) -> None:
        native, self._take_gathered = extension
        self._is_enabled = native is not None
        self._native = cast("Creates", native)  # without the extension no directory is granted, and no call made
        self._session = core.session
        self._files = core.files
        self._handles = core.handles
        self._closes = closes
        self._late = closes.late.files
        self._drop_caches = core.metadata.drop_everything
        self._has_lost = False  # the caches may still show files that are lost
        self._sender = sender
        self._queue = sender.queue
        self._reservation = core.files.reservation
        self._view = own.view
        self._records = core.records.buffered
        self._commit_records = core.records.commit  # never within a call, whose own records may be incomplete
        self._prepare = commits.prepare
        self._directories = own.directories
        self._changes = changes
        self._is_taking = False
        # By node: directories in which the native extension creates files, as they were when that began. Invariant: all
        # its files are in these directories.
        self._granted: dict[int, m.Inode] = {}
        self._shared: dict[int, object] = {}  # those of them that are shared, with their rights
        # Invariant: these are held claims, and include the extension's free names and files in shared directories.
        self._offered: set[Name] = set()
        self._unclaimed: set[InodeId] = set()  # shared ones in which claims have ended since the last tick
        self._claims = core.cache.shared.claims
        self._changed = core.cache.shared.changed
        self._claims.before_end = self._withdraw
        self._metadata = core.metadata
        self._creators = MappedCreators(self._native, core, self._granted, self.take_over)
        self._rest = trio.CancelScope()  # is cancelled when ticks may have work again
        self._range = 0  # the end of the range of reserved numbers from which the extension last got some
        self._awaited_s: float | None = None  # the sender's last progress, when :meth:`make_room` has waited in vain
        self._work = trio.Event()
        if native is not None:
            native.on_buffered(self._taken)
            core.session.owners.watch(native.create_only_as)

    def admit(self, directory: InodeId, who: m.Credentials) -> None:
        """Note that this user creates a file in the directory. With mapped ids, the extension then creates theirs."""
        self._creators.admit(directory, who)

    async def run(self) -> None:
        """Take over new files until cancelled."""
        wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        try:
            while True:
                await self._work.wait()
                self._work = trio.Event()
                while self._granted or self._has_lost:
                    await self._tick(wake)
        finally:
            os.close(wake)

    async def _tick(self, wake: int) -> None:
        self._rest = trio.CancelScope()
        await trio.sleep(_TICK_S)
        if self._has_lost:
            self._drop_caches()
            self._has_lost = False
        if self._granted:
            await self._give_numbers()
        of_each_pool = {directory.pool: directory for directory in self._granted.values()}
        if unusable := {pool for pool, directory in of_each_pool.items() if not self._can_store_in(directory)}:
            for directory in [one for one in self._granted.values() if one.pool in unusable]:
                self.revoke(directory.ino)
        while self._unclaimed:
            if not self._claims.names_in(ino := self._unclaimed.pop()) and self._handles.node_of(ino) in self._shared:
                self.revoke(ino)
        if self._must_pause:
            self.revoke(None)
        else:
            self._take_due()
            self.limit()
        self._commit_records()
        try:
            if self._granted and not self._rest.cancel_called and self._native.wake_at_close(wake):
                with self._rest, trio.move_on_after(_REST_S):
                    await trio.lowlevel.wait_readable(wake)
                    os.eventfd_read(wake)
        finally:
            self._native.wake_at_close(-1)

    @property
    def _must_pause(self) -> bool:
        """Whether Python has to create the files: a call has to wait, or a write has to make room."""
        return self._closes.is_held_up() or len(self._queue.files) >= NEW_FILES_MAX or not self._records.has_room

    def hold_back(self) -> None:
        """Leave the extension without files. It has no room for new ones while changes have to wait for a late close,
        or to pass a fence."""
        if self._granted:
            if not self._is_taking:
                self._take_files(self._native.take_buffered(0))
            self.limit()

    def limit(self) -> None:
        """Set aside a part of the reservation for the bytes that the extension accepts."""
        pools = {directory.pool for directory in self._granted.values()}
        bytes_max = 0 if self._late or self._files.fence.is_up else self._reservation.spare_bytes(pools) // 2
        self._reservation.aside_bytes = self._native.limit_buffered(bytes_max) if self._is_enabled else 0

    def _take_due(self) -> None:
        """Commit closed files, as far as earlier ones have left room, and take over those that stay open."""
        room = 0 if self._queue.has_many_files else self._closes.room
        self._take_files(self._native.take_closed(room, self._metadata.now_ns() - _OPEN_NS))

    async def make_room(self, directory: InodeId) -> bool:
        """A program has not found a name, which it may create next. The native extension leaves that to Python when it
        is nearly full: waiting here costs far less than a file that it has no room for. Returns whether this waited."""
        node = self._handles.node_of(directory)
        if node not in self._granted or self._closes.is_held_up():
            return False
        if node in self._shared and self._closes.room:  # Python gets all lookups there, crowded or not
            return False
        waits = not self._closes.room and self._awaited_s != self._sender.progressed_s
        if waits:
            with trio.move_on_after(_ROOM_S), suppress(ShoalError):  # the next close returns the error
                await self._closes.wait_room()
            self._awaited_s = None if self._closes.room else self._sender.progressed_s
        if not self._records.has_room:
            self.revoke(None)
        elif self._granted and not self._closes.is_held_up():
            self._take_due()
            self.limit()
            self._commit_records()
        return waits

    # --- where -------------------------------------------------------------------------------------------------------

    def grant(self, directory: InodeId) -> None:
        """Let the native extension create files in the directory, under the conditions of :meth:`LocalCreates.make`,
        except for the name. If there is no room, it takes the place of the one that was not used for longest."""
        node = self._handles.node_of(directory)
        if node in self._shared:
            self.revoke(directory)
        if node in self._granted:
            return
        inode = self._view.may_make_in(directory)
        if inode is None or inode.size_bytes > _ENTRIES_MAX or not self._may_create_in(inode):
            return
        if len(self._granted) == _GRANTS_MAX:
            self.revoke(next(iter(self._granted.values())).ino)
        names = self._view.names_in(directory)
        takes_steps = self._directories.takes_steps and self._session.takes_steps and is_small(inode)
        kind = _kind(inode) if takes_steps and not self._session.ids.maps_ids else 0
        if names is not None and self._create_in(node, inode, names, kind):
            self.describe(inode)

    def offer(self, name: Name) -> None:
        """Let the native extension create a file under a name that a program has found missing, if that is claimed."""
        if not self._is_enabled or (directory := self._view.free_claim(name)) is None:
            return
        node, rights = self._handles.node_of(name[0]), _rights(directory)
        if node in self._shared and self._shared[node] != rights:
            self.revoke(name[0])
        if node not in self._granted and self._may_create_in(directory) and self._create_in(node, directory, None, 0):
            self._shared[node] = rights
        if node in self._shared and self._view.name(name) is None:
            self._offered.add(name)
            if self._native.offer_claimed(node, name[1]):
                self._metadata.early.making(name[0])

    def _may_create_in(self, directory: m.Inode) -> bool:
        if not self._is_enabled or self._must_pause or self._session.room.is_store_full:
            return False
        return self._can_store_in(directory)

    def _can_store_in(self, directory: m.Inode) -> bool:
        return can_be_made(directory, 0, self._session.map) and self._files.writer.can_store(directory.pool)

    def _create_in(self, node: int, directory: m.Inode, names: list[bytes] | None, kind: int) -> bool:
        """Grant the directory, as :meth:`Creates.create_in` does."""
        if not self._native.create_in(node, names, *_inherited(directory), directory.acl, kind):
            return False
        self._granted[node] = directory
        self._records.granted(node, directory, is_shared=names is None)
        self._creators.restrict(node)
        self.limit()
        self._work.set()
        self._rest.cancel()
        return True

    def _withdraw(self, names: Sequence[Name]) -> None:
        """These claims are about to end. Afterwards the extension has neither their names nor files under them.

        A takeover must end no claim: it could not take the files that the extension still has.
        """
        offered = self._offered.intersection(names)
        for directory, name in offered:
            self._native.may_exist(self._handles.node_of(directory), name)
        for directory in {directory for directory, _ in offered}:
            self.take_over(directory)
        self._offered -= offered
        self._unclaimed.update(directory for directory, _ in names if self._handles.node_of(directory) in self._shared)

    def may_exist(self, directory: InodeId, name: bytes) -> None:
        """Python is about to make this name. The native extension notes names in the requests that it passes on, but
        the directory may have been granted since."""
        if self._granted:
            self._rest.cancel()  # Python may take a new range of inode numbers
            self._native.may_exist(self._handles.node_of(directory), name)

    def revoke(self, directory: InodeId | None) -> None:
        """Stop the native extension from creating files in the directory (None: anywhere), and take over those that it
        has created there. In any case it hands over the writes that it has accepted. It keeps its inode numbers for the
        next directory, unless all are revoked: the session may have ended then."""
        self._take_gathered()
        if directory is None:
            self._drop_numbers()
        if not self._granted:
            return
        nodes = list(self._granted) if directory is None else [self._handles.node_of(directory)]
        for node in nodes:
            if node in self._granted:
                self.take_over(self._granted[node].ino)
                self._native.create_no_more(node)
                del self._granted[node]
                self._shared.pop(node, None)
                self._records.revoked(node)
                self._creators.forget(node)
        if not self._granted:
            self.limit()

    def retire_numbers(self, first: int) -> None:
        """The leader will soon refuse the inode numbers below this one. Afterwards the extension has none of them,
        neither unused nor in a file."""
        if self._range <= first:
            self._drop_numbers()
            self._rest.cancel()
        if self._granted:
            self._take_files(self._native.take_buffered(0))

    def _drop_numbers(self) -> None:
        if self._range:
            self._native.give_numbers(0, 0)
            self._range = 0

    async def _give_numbers(self) -> None:
        """Give the native extension inode numbers of the newest range, before it runs out or they are retired."""
        session = self._session
        if self._native.numbers_left() >= _NUMBERS_LEFT and self._range == session.inode_range:
            return
        try:
            if not await self._prepare():
                return
        except ShoalError as error:
            log.debug("there are no inode numbers for new files: %s", error)
            return
        if self._granted:
            self._native.give_numbers(*session.take_inode_numbers(_NUMBERS))
            self._range = session.inode_range

    # --- taking over -------------------------------------------------------------------------------------------------

    def take_over(self, directory: InodeId | None) -> None:
        """Take over all closed files, and the open ones in this directory."""
        if not self._granted or self._is_taking:
            return
        if directory is not None and (node := self._handles.node_of(directory)) in self._granted:
            self._granted[node] = self._granted.pop(node)
            self._take_files(self._native.take_buffered(node))
        elif closed := self._native.take_closed(sys.maxsize, 0):
            self._take_files(closed)

    def view(self, inode: m.Inode) -> m.Inode:
        """The attributes with the effects of steps and, in a directory, of the files that were created locally."""
        if self._granted and self._handles.node_of(inode.ino) in self._granted:
            self.describe_again(inode.ino)
        if inode.ino in self._queue.files.directories or inode.ino in self._queue.claimed:
            return self._view.with_own_changes(inode)
        return self._queue.shown(inode) if inode.ino in self._queue.inodes else inode

    def describe_again(self, directory: InodeId) -> None:
        """As :meth:`describe`, with its present attributes."""
        if self._handles.node_of(directory) in self._granted:
            self.take_over(directory)
            if (leased := self._view.under_lease(directory)) is not None:
                self.describe(leased)

    def describe(self, directory: m.Inode) -> None:
        """The directory is leased with these attributes, and its files were taken over. The native extension uses
        them, with the pending files, until the inode is invalidated."""
        node = self._handles.node_of(directory.ino)
        if node in self._granted:
            self._native.describe(node, wire.attributes(self._view.with_own_changes(directory)))

    def stepped(self, directory: m.Inode) -> None:
        """As :meth:`describe`, granted or not: a step has changed the attributes, and the kernel asks for them next."""
        self._handles.invalidator.attributes(directory.ino)
        if self._handles.node_of(directory.ino) in self._granted:
            self.describe(directory)
        elif self._is_enabled and directory.size_bytes:  # else the directory is about to be removed
            self._handles.offer_attributes(directory.ino, wire.attributes(self._view.with_own_changes(directory)))

    def changed(self, directory: InodeId) -> None:
        """Python has added a file to the directory, which the extension's attributes of it lack."""
        self._handles.invalidator.invalidate((directory,), (), Part.GRANTED)

    def _taken(self, node: int, over: bool) -> None:
        """A request is about to be carried out for which these files have to be taken over. ``over``: no more may be
        created there."""
        if over:
            self.revoke(self._granted[node].ino)
        else:
            self._take_files(self._native.take_buffered(node))
        self._commit_records()

    def _take_files(self, fields: list[tuple[Any, ...]]) -> None:
        if not fields:
            return
        granted, mapped, taken = self._granted, self._creators.mapped, 0
        files = [Buffered._make((*one, mapped.get(one[0]), None)) for one in fields]
        counts = Counter([buffered.parent_node for buffered in files])
        shared = [granted[node].ino for node in counts.keys() & self._shared.keys()]
        if not files[0].is_synced or self._native.numbers_left() < _NUMBERS_LEFT:
            self._rest.cancel()
        with self._records.taking([buffered.ino for buffered in files]):
            self._is_taking = True
            for directory in shared:
                self._metadata.shared.withhold(directory, begins=True)  # its size is not whole until all are counted
            try:
                for buffered in files:
                    if buffered.parent_node in self._shared:
                        self._take_claimed(buffered)
                    else:
                        self._changes.take_over(granted[buffered.parent_node], buffered)
                    taken += 1
                for node, last in {
                    buffered.origin_node: buffered for buffered in files if buffered.origin_node
                }.items():
                    self._changes.moved_out(granted[node].ino, last)
                    self._directories.made(granted[node].ino)
            except Exception as error:  # the extension would end the process, with all other uncommitted data
                errno_of("taking over a new file", f"inode {buffered.ino}", error)
                self._lose(files[taken:])
            finally:
                self._is_taking = False
                for directory in shared:
                    self._metadata.shared.withhold(directory, begins=False)
        for node, count in counts.items():
            if node in self._shared:
                self._metadata.early.making(granted[node].ino)
            else:
                self._directories.made(granted[node].ino, count)

    def _take_claimed(self, buffered: Buffered) -> None:
        name = (self._granted[buffered.parent_node].ino, buffered.name)
        directory = self._claims.held[name].directory_at(buffered.directory_ns)
        self._changed(name[0], directory.mtime_ns, is_new=False)
        self._offered.discard(name)
        self._changes.take_over(directory, buffered._replace(claimed_ns=directory.mtime_ns))

    def _lose(self, files: list[Buffered]) -> None:
        """Drop these files and all that were closed after them, as a crash would, and report that."""
        later = [Buffered(*one) for one in self._native.take_closed(sys.maxsize, 0)]
        error, inodes = PosixError(errno.EIO, "a bug in shoalfs: see the mount's log"), set[InodeId]()
        lost = []
        for buffered in (*files, *later):
            inodes.update((buffered.ino, directory := self._granted[buffered.parent_node].ino))
            lost.append(Change((buffered.uid,), Call.CREATE, (Place((directory,), (buffered.name,)),)))
            if (pending := self._queue.files.get(buffered.ino)) is not None and pending.state is OPEN:
                self._queue.remove_file(pending)
                self._files.refuse(buffered.ino, error)
        log.error("%d new files are lost, the next fsync fails with EIO", len(lost))
        self._files.losses.add(lost)
        self._files.fence.lost({buffered.uid for buffered in (*files, *later)})
        self._sender.losses.add(inodes, len(files) + len(later))
        self._has_lost = True
        self._rest.cancel()
        self._work.set()
