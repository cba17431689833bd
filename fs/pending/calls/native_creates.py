"""NativeCreates: lets the native extension create files in some directories (`fs/native/create/creates.h`).

Under a name that is this mount's own, programs create, write and close a file without any Python code. That is any free
name in a directory under a write lease, and in a shared directory each name whose lookup has brought a claim. The
closed files enter the queue within CLOSE_MS, and before any later change (`fs/pending/calls/native_files.py`).

Python adopts the files of a directory before its lease or a claim in it ends, and before the leader is asked about it.
"""

import logging
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, cast

import msgspec
import trio
import xxhash
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, PoolId
from shoalfs.base.limits import CLOSE_MS, MIB, NEW_FILE_MS, NEW_FILES_MAX
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Name
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import NO_USER, NOT_INHERITED, Creates, Part
from shoalfs.fs.pending.calls.native_files import Grant, NativeFiles
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.file_record import NativeEntry, can_be_made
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
_SPARE_FILES: Final = 256  # the extension takes this many files, and bytes, beyond the room for closes
_SPARE_BYTES: Final = 4 * MIB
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


class NativeCreates:
    """Lets the native extension create files, which ``files`` commits.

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
        self._defers = core.settings.defers
        self._share = min(core.settings.budget.share, 1)
        self._files = core.files
        self._handles = core.handles
        self._closes = closes
        self._late = closes.late.files
        self._sender = sender
        self._queue = sender.queue
        self._reservation = core.files.reservation
        self._view = own.view
        self._records = core.records.buffered
        self._commit_records = core.records.commit  # never within a call, whose own records may be incomplete
        self._prepare = commits.prepare
        self._directories = own.directories
        self._granted: dict[int, Grant] = {}  # by node. Invariant: all files of the extension are in these directories
        self._pools: dict[PoolId, int] = {}  # how many of them each pool has; no zero entries
        self._of_pool: dict[PoolId, m.Inode] = {}  # a directory of each
        self.files = NativeFiles(self._native, self._granted, core, sender, own, closes, changes, self.limit)
        # Invariant: these are held claims, and include the extension's free names and files in shared directories.
        self._offered: set[Name] = set()
        self._unclaimed: set[InodeId] = set()  # shared ones in which claims have ended since the last tick
        self._claims = core.cache.shared.claims
        self._claims.before_end = self._withdraw
        self._metadata = core.metadata
        self._creator: m.Credentials | None = None  # if ids are mapped: the user for whom Python last created a file
        self._admitted: dict[int, m.Credentials] = {}  # likewise, the checked user of each node
        self._rest = trio.CancelScope()  # is cancelled when ticks may have work again
        self._range = 0  # the end of the range of reserved numbers from which the extension last got some
        self._awaited_s: float | None = None  # the sender's last progress, when :meth:`make_room` has waited in vain
        self._work = trio.Event()
        if native is not None:
            self._queue.places = native.on_buffered(self._taken).cast("Q")
            self._queue.last = self._queue.places[0]
            self._queue.files.natively = self._buffered_in
            core.session.owners.watch(native.create_only_as)

    def admit(self, directory: InodeId, who: m.Credentials) -> None:
        """Note that this user creates a file in the directory.

        Where ids are mapped, the kernel's permission check is not the leader's. So in each directory the extension
        creates files for one user only, whom Python has checked.
        """
        if self._session.ids.maps_ids:
            self._creator, node = who, self._handles.node_of(directory)
            if node in self._granted and self._admitted.get(node) != who:
                self.files.adopt(node)
                self._restrict(node)

    def _restrict(self, node: int) -> None:
        """Let the extension create files in the directory only for the last creator. It must have no files there."""
        who, grant = self._creator, self._granted[node]
        mapped = None if who is None else self._session.ids.creator(who, grant.directory)
        if who is not None and mapped is not None:
            self._admitted[node], self._granted[node] = who, grant._replace(mapped=mapped)
            self._records.creator(node, mapped)
            self._native.create_only_for(node, who.uid, who.gid, mapped.uid, mapped.gid)
        else:
            self._admitted.pop(node, None)
            self._native.create_only_for(node, NO_USER, 0, 0, 0)

    async def run(self) -> None:
        """Queue the closed files, and provide for further ones, until cancelled."""
        wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        try:
            while True:
                await self._work.wait()
                self._work = trio.Event()
                while self._granted:
                    await self._tick(wake)
        finally:
            os.close(wake)

    async def _tick(self, wake: int) -> None:
        self._rest = trio.CancelScope()
        await trio.sleep(_TICK_S)
        if self._granted:
            await self._give_numbers()
        if unusable := {pool for pool in self._pools if not self._can_store_in(self._of_pool[pool])}:
            for grant in [one for one in self._granted.values() if one.directory.pool in unusable]:
                self.revoke(grant.directory.ino)
        while self._unclaimed:
            if not self._claims.names_in(ino := self._unclaimed.pop()) and self._is_shared(ino):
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
            self.files.adopt(0)
            self.limit()

    def limit(self) -> None:
        """Set aside a part of the reservation for the bytes that the extension accepts, and share the room for closes
        with it."""
        if not self._is_enabled:
            return
        pools, dirty_bytes = self._pools.keys(), self.files.chunked_bytes
        spare_bytes = 0 if self._late or self._files.fence.is_up else self._reservation.spare_bytes(pools) // 2
        bytes_max = min(dirty_bytes + spare_bytes, int(self._closes.room_bytes * self._share) + _SPARE_BYTES)
        files_max = _SPARE_FILES + (0 if self._queue.has_many_files else self._closes.room)
        self._reservation.aside_bytes = self._native.limit_buffered(bytes_max, files_max) - dirty_bytes

    def _take_due(self) -> None:
        """Queue the closed files, and adopt those that stay open."""
        self.files.queue_closed(before_ns := self._metadata.now_ns() - _OPEN_NS)
        self.files.adopt(0, before_ns)

    def _has_room(self) -> bool:
        """Whether no commit would make room for further files."""
        self.limit()
        return self._closes.room > 0 and not (self.files.inodes and self._native.is_crowded())

    async def make_room(self, directory: InodeId) -> bool:
        """A program has not found a name, which it may create next. The native extension leaves that to Python when it
        is nearly full: waiting here costs far less than a file that it has no room for. Returns whether this waited."""
        if self._handles.node_of(directory) not in self._granted or self._closes.is_held_up():
            return False
        if self._is_shared(directory) and self._closes.room:  # Python gets all lookups there, crowded or not
            return False
        self._take_due()
        waits = not self._has_room() and self._awaited_s != self._sender.progressed_s
        if waits:
            with trio.move_on_after(_ROOM_S), suppress(ShoalError):  # the next close returns the error
                await self._sender.until(self._has_room, self._queue.last)
            self._awaited_s = None if self._has_room() else self._sender.progressed_s
        if not self._records.has_room:
            self.revoke(None)
        self._commit_records()
        return waits

    # --- where -------------------------------------------------------------------------------------------------------

    def grant(self, directory: InodeId) -> None:
        """Let the native extension create files in the directory, under the conditions of :meth:`LocalCreates.make`,
        except for the name. If there is no room, it takes the place of the one that was not used for longest."""
        node = self._handles.node_of(directory)
        if self._is_shared(directory):
            self.revoke(directory)
        if node in self._granted:
            return
        inode = self._view.may_make_in(directory)
        if inode is None or inode.size_bytes > _ENTRIES_MAX or not self._may_create_in(inode):
            return
        if len(self._granted) == _GRANTS_MAX:
            self.revoke(next(iter(self._granted.values())).directory.ino)
        names = self._view.names_in(directory)
        takes_steps = self._defers(Deferred.NAMES) and self._session.takes_steps and is_small(inode)
        kind = _kind(inode) if takes_steps and not self._session.ids.maps_ids else 0
        if names is not None and self._create_in(node, Grant(inode), names, kind):
            self.describe(inode)

    def offer(self, name: Name) -> None:
        """Let the native extension create a file under a name that a program has found missing, if that is claimed."""
        if not self._is_enabled or (directory := self._view.free_claim(name)) is None:
            return
        node, rights = self._handles.node_of(name[0]), _rights(directory)
        if self._is_shared(name[0]) and self._granted[node].rights != rights:
            self.revoke(name[0])
        if node not in self._granted and self._may_create_in(directory):
            self._create_in(node, Grant(directory, rights), None, 0)
        if self._is_shared(name[0]) and self._view.name(name) is None:
            self._offered.add(name)
            if self._native.offer_claimed(node, name[1]):
                self._metadata.early.making(name[0])

    def _is_shared(self, directory: InodeId) -> bool:
        """Whether it is granted as a shared directory."""
        return (grant := self._granted.get(self._handles.node_of(directory))) is not None and grant.rights is not None

    def _may_create_in(self, directory: m.Inode) -> bool:
        if not self._is_enabled or self._must_pause or self._session.room.is_store_full:
            return False
        return self._can_store_in(directory)

    def _can_store_in(self, directory: m.Inode) -> bool:
        return can_be_made(directory, 0, self._session.map) and self._files.writer.can_store(directory.pool)

    def _create_in(self, node: int, grant: Grant, names: list[bytes] | None, kind: int) -> bool:
        """Grant the directory, as :meth:`Creates.create_in` does."""
        directory = grant.directory
        if not self._native.create_in(node, names, *_inherited(directory), directory.acl, kind):
            return False
        self._granted[node], self._of_pool[directory.pool] = grant, directory
        self._pools[directory.pool] = self._pools.get(directory.pool, 0) + 1
        self._records.granted(node, directory, is_shared=names is None)
        if self._session.ids.maps_ids:
            self._restrict(node)
        self.limit()
        self._work.set()
        self._rest.cancel()
        return True

    def _withdraw(self, names: Sequence[Name]) -> None:
        """These claims are about to end. Afterwards the extension has neither their names nor files under them.

        An adoption must end no claim: it could not take the files that the extension still has.
        """
        offered = self._offered.intersection(names)
        for directory, name in offered:
            self._native.may_exist(self._handles.node_of(directory), name)
        for directory in {directory for directory, _ in offered}:
            self.adopt_in(directory)
        self._offered -= offered
        self._unclaimed.update(directory for directory, _ in names if self._is_shared(directory))

    def may_exist(self, directory: InodeId, name: bytes) -> None:
        """Python is about to make this name. The native extension notes names in the requests that it passes on, but
        the directory may have been granted since."""
        if self._granted:
            self._rest.cancel()  # Python may take a new range of inode numbers
            self._native.may_exist(self._handles.node_of(directory), name)

    def revoke(self, directory: InodeId | None) -> None:
        """Stop the native extension from creating files in the directory (None: anywhere), and adopt those that it
        has created there. In any case it hands over the writes that it has accepted. It keeps its inode numbers for the
        next directory, unless all are revoked: the session may have ended then."""
        self._take_gathered()
        if directory is None:
            self._drop_numbers()
        if not self._granted:
            return
        if directory is None:
            self.files.adopt(0)
        else:
            self.adopt_file(directory)
        for node in (
            list(self._granted) if directory is None else self._granted.keys() & {self._handles.node_of(directory)}
        ):
            self.files.adopt(node)
            self._native.create_no_more(node)
            if left := self._pools.pop(pool := self._granted.pop(node).directory.pool) - 1:
                self._pools[pool] = left
            self._records.revoked(node)
            self._admitted.pop(node, None)
        if not self._granted:
            self.limit()

    def revoke_each(self, inos: Iterable[InodeId]) -> None:
        """:meth:`revoke` for inodes of any kind, of which the extension has few."""
        self._take_gathered()
        for ino in inos if self._granted else ():
            if ino in self.files.inodes or self._handles.node_of(ino) in self._granted:
                self.revoke(ino)

    def retire_numbers(self, first: int) -> None:
        """The leader will soon refuse the inode numbers below this one. Afterwards the extension has none of them,
        neither unused nor in a file."""
        if self._range <= first:
            self._drop_numbers()
            self._rest.cancel()
        if self._granted:
            self.files.queue_closed()
            self.files.adopt(0, self._metadata.now_ns() + _OPEN_NS)
            for ino in [ino for ino in self.files.inodes if ino < first]:
                self.files.adopt(ino)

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

    # --- its files ---------------------------------------------------------------------------------------------------

    def queue_closed(self) -> None:
        if self._granted:
            self.files.queue_closed()

    def drain(self, ino: InodeId | None) -> None:
        """As :meth:`PendingChanges.drain`. The files of a shared directory are adopted, too."""
        if not self._granted:
            return
        if ino is not None and (node := self._handles.node_of(ino)) in self._granted:
            self._granted[node] = self._granted.pop(node)
            self.files.queue_closed()
            if self._is_shared(ino):
                self.files.adopt(node)
        else:
            self.files.adopt(0 if ino is None else self._handles.node_of(ino))

    def adopt_file(self, ino: InodeId) -> None:
        """Adopt the file if it is in the queue, so that the leader may know it."""
        if ino in self.files.inodes:
            self.files.adopt(ino)

    def adopt_in(self, directory: InodeId) -> None:
        """Adopt the files in the directory, closed or not."""
        if (node := self._handles.node_of(directory)) in self._granted:
            self.files.adopt(node)

    def before_reading(self, inos: Iterable[InodeId | None] | None) -> None:
        """The leader is about to read these inodes (None: any) for this mount. Adopt the files of those that are leased
        directories: it may have some of them, or an earlier version."""
        if self._granted and inos is None:
            self.files.adopt(0)
        for ino in filter(None, inos or ()) if self._granted else ():
            if (grant := self._granted.get(node := self._handles.node_of(ino))) is not None and not grant.rights:
                self.files.adopt(node)

    def committed(self, entries: Sequence[NativeEntry]) -> None:
        """As :meth:`NativeFiles.committed`. The reply has ended the extension's attributes of their directories."""
        self.files.committed(entries)
        for directory in {entry.directory.ino for entry in entries}:
            self.describe_again(directory)

    def _buffered_in(self, directory: InodeId) -> tuple[int, int]:
        return self._native.buffered_in(node) if (node := self._handles.node_of(directory)) in self._granted else (0, 0)

    def view(self, inode: m.Inode) -> m.Inode:
        """The attributes with the effects of steps and, in a directory, of the files that were created locally."""
        if is_granted := bool(self._granted) and self._handles.node_of(inode.ino) in self._granted:
            self.describe_again(inode.ino)
        if is_granted or inode.ino in self._queue.files.directories or inode.ino in self._queue.claimed:
            return self._view.with_own_changes(inode)
        return self._queue.shown(inode) if inode.ino in self._queue.inodes else inode

    def describe_again(self, directory: InodeId) -> None:
        """As :meth:`describe`, with its present attributes."""
        if (node := self._handles.node_of(directory)) in self._granted:
            self._granted[node] = self._granted.pop(node)
            if self._is_shared(directory):
                self.files.adopt(node)
            if (leased := self._view.under_lease(directory)) is not None:
                self.describe(leased)

    def describe(self, directory: m.Inode) -> None:
        """The directory is leased with these attributes. The native extension uses them, with the pending files and its
        own, until the inode is invalidated."""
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
        """A request is about to be carried out for which these files have to be adopted. ``over``: no more may be
        created there."""
        if over:
            self.revoke(self._granted[node].directory.ino)
        else:
            self.files.adopt(node)
        if self._native.numbers_left() < _NUMBERS_LEFT:
            self._rest.cancel()
        self._commit_records()
