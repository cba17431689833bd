"""LocalNames: mkdir, symlink, link, unlink, rmdir, rename and changes of attributes without a request.

A call becomes a step (`fs/pending/queue/change_queue.py`) if this mount holds all that decides its outcome, and no
other client can see its effect without a recall: each inode and each name that it changes is the mount's own
(`fs/pending/ownership/leased_view.py`). Each method returns None for all other calls, and for all that would fail; the
leader decides these, after the steps before them. So it does for an older file with uncommitted chunks. A pending file
gets attributes and names by steps behind its place in the queue.

A step that moves a file into another account needs a credit of that (`fs/pending/ownership/credits.py`).

A method may wait for leases, credits or inode numbers first. From the first check after that until the step is in the
queue it does not wait.
"""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LINK_COUNT_MAX, STEP_LINKS_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Name
from shoalfs.fs.pending.calls.native_creates import NativeCreates
from shoalfs.fs.pending.calls.unlink_run import UnlinkRun
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue import step_effects as effects
from shoalfs.fs.pending.queue.change_queue import claimed_by, step_of
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.file_record import OPEN, can_be_made
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import group_in

_ctime_of: Final[Callable[[m.Inode], int]] = attrgetter("ctime_ns")


class LocalNames:
    """Changes names and attributes without a request. All methods that wait raise ShoalError."""

    def __init__(
        self, core: Core, sender: QueueSender, commits: Commits, own: Ownership, native: NativeCreates
    ) -> None:
        self._claims = own.claims
        self._core = core
        self._session = core.session
        self._defers = core.settings.defers
        self._cache = core.cache
        self._handles = core.handles
        self._files = core.files
        self._sender = sender
        self._queue = sender.queue
        self._losses = sender.losses
        self._view = own.view
        self._native = native
        self._commits = commits
        self._directories = own.directories
        self._entries = own.entries
        self._credits = own.credits
        self._xattrs = own.view.xattrs
        self._at_leader = own.view.at_leader

    def _takes(self, who: m.Credentials) -> bool:
        return self._defers(Deferred.NAMES) and self._session.takes_steps and effects.is_allowed(who)

    # --- making ------------------------------------------------------------------------------------------------------

    async def make(self, request: m.Mkdir | m.Symlink) -> m.Inode | None:
        """The new inode. A directory is born with its write lease, and with all its names known."""
        if not self._takes(request.who) or not effects.is_name(request.name):
            return None
        if isinstance(request, m.Symlink) and not effects.is_target(request.target):
            return None
        is_wanted = isinstance(request, m.Mkdir) and self._cache.shared.shares_subdirectories(request.parent)
        if is_wanted and request.parent not in self._cache.writes:
            return None  # other writers are about to ask for it, so it would only be recalled
        await self._directories.ask_first(request.parent)
        await self._directories.before_create(request.parent)
        await self._claims.before_making(request.who, name := (request.parent, request.name))
        if not self._is_own(name) or not await self._commits.prepare():
            return None
        parent = self._parent(name)
        if parent is None or self._view.name(name) is not None or not self._entries.has_room:
            return None
        links_max = LINK_COUNT_MAX // 2 if self._view.is_claimed(name) else LINK_COUNT_MAX  # others make some, too
        if parent.nlink >= links_max or not can_be_made(parent, 0, self._session.map):
            return None
        allowed = self._view.allowed(request)
        if allowed is None or not self._session.owners.has(allowed.who.uid, group_in(parent, allowed.who)):
            return None
        request, ino, at_ns = allowed, self._commits.number(), self._now_ns(parent)
        if isinstance(request, m.Mkdir):
            op, inode = m.Op.MKDIR, effects.new_directory(parent, request, ino, at_ns)
        else:
            op, inode = m.Op.SYMLINK, effects.new_symlink(parent, request, ino, at_ns)
        changed = (inode, effects.with_entries(parent, at_ns, 1, inode.is_dir))
        self.add(step_of(op, request, ino, at_ns), changed, {name: ino})
        self._cache.born(inode)
        if inode.is_dir:
            self._directories.born(ino)
            self._credits.born(ino, parent.ino)
        else:
            self._entries.born(ino)
        return inode

    async def link(self, request: m.Link) -> m.Inode | None:
        """The inode with its new name. Only such links can be steps as even a full metadata store takes
        (`mds/ops/namespace/steps.py`)."""
        ino, name = request.ino, (request.new_parent, request.new_name)
        if not (self._takes(request.who) and effects.is_name(request.new_name)):
            return None
        await self._directories.before_change(request.new_parent)
        await self._claims.before_making(request.who, name)
        if self._is_own(name) and self._links_older(ino):
            await self._lease_inode(ino)
        await self._credits.before_link(ino, request.new_parent)
        parent, inode = self._parent(name), self._held(ino, or_pending=True, or_open=True)
        if parent is None or inode is None or self._view.name(name) is not None:
            return None
        is_second_of_new = inode.nlink == 1 and self._commits.has_new_number(ino)
        if inode.is_dir or not (is_second_of_new or (self._links_older(ino) and inode.nlink < STEP_LINKS_MAX)):
            return None
        if inode.realm != parent.realm:
            return None  # the leader says EXDEV
        if (allowed := self._view.allowed(request)) is None or not self._credits.take_for_link(inode, parent.ino):
            return None
        request, at_ns = allowed, self._now_ns(parent, inode)
        linked = effects.linked(inode, at_ns)
        self.add(step_of(m.Op.LINK, request, ino, at_ns), (linked, effects.with_entries(parent, at_ns, 1)), {name: ino})
        return linked

    def _links_older(self, ino: InodeId) -> bool:
        """Whether a step may link the file although this mount has not just created it."""
        room, is_stored = self._session.room, not (is_shown(ino) or ino in self._queue.files)
        is_limited = room.is_store_full or self._session.ids.maps_ids
        return is_stored and not is_limited

    # --- removing and renaming ---------------------------------------------------------------------------------------

    def begin_unlinks(self, who: m.Credentials, parent: InodeId) -> UnlinkRun | None:
        """Begin a run of unlinks in the directory. None: each unlink needs :meth:`remove`."""
        if parent not in self._cache.writes or not self._takes(who) or self._directories.is_wanted(parent):
            return None
        if (directory := self._held(parent)) is None or not (allowed := self._view.allowed(m.Unlink(who, parent, b""))):
            return None
        return UnlinkRun(self._core, self._queue, allowed.who, directory, self._at_leader, self._unlinked)

    def _unlinked(self, directory: m.Inode, count: int) -> None:
        self._native.stepped(directory)
        self._directories.stepped_in(directory.ino, count)

    async def remove(self, request: m.Unlink | m.Rmdir) -> m.Inode | None:
        """The inode after it has lost the name."""
        name = (request.parent, request.name)
        if not self._queue.room:
            losses = self._losses.count
            await self._commits.wait_room()
            self._losses.check_since(losses)
        if not self._takes(request.who) or not (self._has_leases(name) or await self._lease(request.who, (name,))):
            return None
        if (pending := self._queue.files.named.get(name)) is not None:
            await self._credits.before_removal(pending)
        return self._remove(request, name)

    def remove_now(self, request: m.Rmdir) -> m.Inode | None:
        """As :meth:`remove`, if the leases are there."""
        name = (request.parent, request.name)
        return self._remove(request, name) if self._takes(request.who) and self._has_leases(name) else None

    def _remove(self, request: m.Unlink | m.Rmdir, name: Name) -> m.Inode | None:
        if (allowed := self._view.allowed(request)) is None:
            return None
        request, is_new = allowed, self._promise_removed(name)
        parent, inode, is_rmdir = self._parent(name), self._held_at(name), type(request) is m.Rmdir
        if parent is None or inode is None or inode.is_dir != is_rmdir:
            return None
        files = self._queue.files
        if is_rmdir and (inode.size_bytes or inode.ino in files.directories or files.natively(inode.ino)[0]):
            return None
        if not (is_new or self._may_lose_name(inode)):
            return None
        at_ns = self._now_ns(parent, inode)
        removed = effects.unlinked(inode, at_ns)
        changed = (removed, effects.with_entries(parent, at_ns, -1, -is_rmdir))
        self.add(step_of(m.Op.RMDIR if is_rmdir else m.Op.UNLINK, request, inode.ino, at_ns), changed, {name: None})
        if is_rmdir:
            self._entries.removed_directory(inode.ino)
        return removed

    def _promise_removed(self, name: Name) -> bool:
        """Whether the name is that of a pending file that is open or empty, and that a step may remove. It is then in
        the queue, and the leader counts it as open from its creation."""
        ino = self._queue.files.named.get(name)
        if ino is None or ino in self._queue:
            return False
        file = self._queue.files[ino]
        if file.state is not OPEN or file.was_sent:
            return file.is_promised and not file.was_sent and not self._files.is_dirty(ino)
        if not self._credits.may_remove(ino):
            return False
        self._queue.place(file)
        self._sender.offer_empty(file)
        return True

    def _may_lose_name(self, inode: m.Inode) -> bool:
        """An open file may lose its last name only if the leader knows that it is open, and so keeps it."""
        ino = inode.ino
        if inode.is_dir or inode.nlink > 1:
            return True
        if (file := self._queue.files.get(ino)) is not None:
            return file.content is not None and file.content.is_whole and self._handles.holders(ino) == file.handles
        return not self._handles.holders(ino) or ino in self._handles.registered

    async def before_rename(self, request: m.Rename) -> None:
        """Make the new name this mount's own, if the source is. For a pending source, also the file that has it."""
        if request.flags not in (0, m.RenameFlags.NOREPLACE) or not effects.is_name(request.new_name):
            return
        if (ino := self._view.name((request.parent, request.name))) not in self._cache.writes:
            return
        stays = request.new_parent == request.parent
        if not stays and self._takes(request.who):
            await self._directories.ask_first(request.new_parent)  # for that directory it is a new file
            await self._directories.before_create(request.new_parent)
        if self._takes(request.who) or (stays and ino in self._queue.files):
            await self._claims.before_making(request.who, (request.new_parent, request.new_name))
        if ino in self._queue.files and not request.flags and self._takes(request.who):
            await self._lease_replaced((request.new_parent, request.new_name))

    async def _lease_replaced(self, name: Name) -> None:
        """:meth:`_lease` requests nothing while the source is pending or open."""
        ino, writes = self._view.name(name), self._cache.writes
        if name[0] in writes and isinstance(ino, int) and ino not in writes and self._is_at_rest(InodeId(ino)):
            await self._entries.ask((InodeId(ino),), name[0])

    async def rename(self, request: m.Rename, *, is_synced: bool, is_whole: bool = False) -> m.Renamed | None:
        """Rename locally, as a step. Returns None if the leader has to do it.

        Only the leader moves a directory to another parent, because only the leader can find loops. ``is_synced``: what
        was written to the source is durable; if not, the source has to be a pending file. ``is_whole``: the queue
        creates the source with all its bytes.
        """
        old, new = (request.parent, request.name), (request.new_parent, request.new_name)
        if not self._takes(request.who) or request.flags not in (0, m.RenameFlags.NOREPLACE):
            return None
        if not effects.is_name(request.new_name) or not await self._lease(request.who, (old, new)):
            return None
        if request.new_parent != request.parent and isinstance(ino := self._view.name(old), int):
            await self._credits.before_rename(InodeId(ino), request.new_parent)
        source, moved = self._parent(old), self._held_at(old)
        target = source if request.new_parent == request.parent in self._cache.writes else self._parent(new)
        if source is None or target is None or moved is None:
            return None
        if moved.is_dir and source.ino != target.ino:
            return None
        if source.realm != target.realm:
            return None  # the leader says EXDEV
        if not is_synced and moved.ino not in self._queue.files:
            return None
        replaced = None
        if self._view.name(new) is not None:
            replaced = self._held_at(new)
            if replaced is None or request.flags or not self._may_replace(moved, replaced, is_whole=is_whole):
                return None
        if (allowed := self._view.allowed(request)) is None:
            return None
        if source.ino != target.ino and not self._credits.take_for_rename(moved, target.ino):
            return None
        request, at_ns = allowed, self._now_ns(source, target, moved, replaced or moved)
        changed = effects.renamed(source, target, moved, replaced, at_ns)
        step = step_of(m.Op.RENAME, request, moved.ino, at_ns, InodeId(0) if replaced is None else replaced.ino)
        self.add(step, changed, {old: None, new: moved.ino})
        return m.Renamed(changed[0], None if replaced is None else changed[1])

    def _may_replace(self, moved: m.Inode, replaced: m.Inode, *, is_whole: bool) -> bool:
        """Whether a local rename may replace a file.

        After a crash the name must lead to all old bytes, or all new ones.
        """
        is_plain = not (moved.is_dir or replaced.is_dir or moved.ino == replaced.ino)
        return is_plain and (is_whole or moved.ino not in self._queue.files) and self._may_lose_name(replaced)

    def _has_leases(self, name: Name) -> bool:
        """Whether :meth:`_lease` has nothing to do for this name."""
        is_leased = self._is_own(name) and self._view.name(name) in self._cache.writes
        return is_leased and not self._directories.is_wanted(name[0])

    async def _lease(self, who: m.Credentials, names: Sequence[Name]) -> bool:
        """Request the write leases and claims that a change of these names needs. False: they would be of no use.

        In a shared directory that is tried only for names which the mount has kept from before. One that it had to
        look up there is mostly cached by others too, so the requests would be refused.
        """
        shared = self._cache.shared.leased
        unclaimed = [name for name in names if not self._view.is_claimed(name)]
        directories = dict.fromkeys([name[0] for name in unclaimed if name[0] not in shared])
        to_claim = [name for name in unclaimed if name[0] not in directories]
        for directory in directories:
            await self._directories.before_change(directory)
        found = [*map(self._view.name, names)]
        inos = [InodeId(ino) for ino in found if isinstance(ino, int)]
        if not isinstance(found[0], int) or len(inos) + found.count(None) < len(found):
            return False
        if needed := {*inos, *directories} - self._cache.writes:
            if not all(map(self._is_at_rest, inos)):
                return False
            await self._entries.ask(needed, names[0][0])
        for name, ino in zip(names, found, strict=True):
            if name in to_claim and isinstance(ino, int):
                self._directories.changed_without_lease()
                # A claim may move the directory's times, which a call that fails must not do.
                if self._cache.writes.issuperset(inos) and not self._has_entries(InodeId(ino)):
                    await self._claims.claim(who, name, InodeId(ino))
        return True

    def _has_entries(self, ino: InodeId) -> bool:
        inode = self._view.under_lease(ino)
        return inode is not None and inode.is_dir and bool(inode.size_bytes)

    # --- attributes --------------------------------------------------------------------------------------------------

    async def set_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """The inode with its new attributes."""
        ino = request.ino
        if request.size_bytes is not None or not self._takes(request.who):
            return None
        if not await self._lease_inode(ino):
            return None
        self._native.revoke(ino)  # the extension decides by the old attributes who may create files
        inode = self._held(ino, or_open=True)
        if inode is None or not all(file.is_promised for file in self._queue.files.within(ino).values()):
            return None  # files that are still open were created under the old attributes
        at_ns = self._now_ns(inode)
        changed = effects.with_attributes(inode, request, at_ns)
        if changed is None or (allowed := self._view.allowed(request)) is None:
            return None
        if not self._credits.take_for_owner(inode, request):
            return None
        self.add(step_of(m.Op.SETATTR, allowed, ino, at_ns), (changed,), {})
        return self._native.view(changed)

    def set_closed_attributes(self, request: m.SetAttr, inode: m.Inode) -> m.Inode | None:
        """Set attributes of a closed, pending file that has those of ``inode``. Returns its new ones."""
        file = self._queue.files.get(request.ino)
        if file is None or not self._takes(request.who) or self._held(request.ino, or_pending=True) is None:
            return None
        inode = self._queue.shown(inode)
        changed = effects.with_attributes(inode, request, at_ns := self._now_ns(inode))
        if changed is None or (allowed := self._view.allowed(request)) is None:
            return None
        if not self._credits.take_for_owner(inode, request):
            return None
        file.has_setattr = True
        self.add(step_of(m.Op.SETATTR, allowed, request.ino, at_ns), (changed,), {})
        return changed

    async def set_xattr(self, request: m.SetXattr, *, is_whole: bool) -> m.Inode | None:
        """The file with the attribute. ``is_whole``: as in :meth:`rename`."""
        if not (self._takes(request.who) and request.is_plain) or self._session.room.is_store_full:
            return None
        if self._core.records.was_applied(m.Op.SETXATTR):
            return None
        known = self._cache.inode(request.ino)
        if known is not None and not self._xattrs.can_predict(self._queue.shown(known), request):
            return None  # its lease would be of no use
        is_leased = await self._lease_inode(request.ino)
        inode = self._held(request.ino, or_pending=is_whole, or_open=True) if is_leased else None
        if (
            inode is None
            or not self._xattrs.can_predict(inode, request)
            or not (allowed := self._view.allowed(request))
        ):
            return None
        at_ns = self._now_ns(inode)
        changed = self._xattrs.set(inode, request, at_ns)
        self.add(step_of(m.Op.SETXATTR, allowed, inode.ino, at_ns), (changed,), {})
        return changed

    async def _lease_inode(self, ino: InodeId) -> bool:
        """Request the write lease that a change of attributes needs. Returns whether this mount has it."""
        if ino not in self._cache.writes:
            self._directories.changed_without_lease()
            if (known := self._cache.inode(ino)) is not None and self._is_at_rest(ino):
                await self._entries.ask((ino,), known.parent)
        return ino in self._cache.writes

    # --- what all steps share ----------------------------------------------------------------------------------------

    def _is_at_rest(self, ino: InodeId, *, or_open: bool = False) -> bool:
        return not (
            ino in self._queue.files or self._files.is_dirty(ino) or (not or_open and self._handles.holders(ino))
        )

    def _held(self, ino: InodeId, *, or_pending: bool = False, or_open: bool = False) -> m.Inode | None:
        """The inode as the steps so far have left it, if another step may change it. The size of a directory is without
        its pending files. ``or_pending``: the step does not depend on its content."""
        if (inode := self._view.to_change(ino)) is None:
            return None
        if or_pending and (file := self._queue.files.get(ino)) is not None:
            return inode if file.takes_steps else None
        return inode if inode.is_dir or self._is_at_rest(ino, or_open=or_open) else None

    def _is_own(self, name: Name) -> bool:
        return name[0] in self._cache.writes or self._view.is_claimed(name)

    def _parent(self, name: Name) -> m.Inode | None:
        """Return the directory as :meth:`_held` does, if a step may change this name in it."""
        self._core.drain(name[0])
        directory = self._view.for_step(name)
        return directory if directory is not None and directory.is_dir else None

    def _held_at(self, name: Name) -> m.Inode | None:
        ino = self._view.name(name)
        return self._held(InodeId(ino), or_pending=True, or_open=True) if isinstance(ino, int) else None

    def add(self, step: m.Step, changed: Sequence[m.Inode], names: Mapping[Name, InodeId | None]) -> None:
        """Append the step, and show its effects."""
        shared = {name[0] for name in names if self._view.is_claimed(name)}
        changed = [inode for inode in changed if inode.ino not in shared] if shared else changed
        self._queue.add(step, changed, claimed_by(step, changed) if shared else ())
        for directory in shared:
            self._cache.shared.changed(directory, step.at_ns or 0)
        for (directory, name), ino in names.items():
            self._cache.own_name(directory, name, ino)
            if ino is not None:
                self._native.may_exist(directory, name)
        for inode in changed:
            if not inode.nlink and inode.ino not in self._queue.files:
                self._cache.drop(inodes=(inode.ino,))  # this also invalidates the inode in the native extension
                self._cache.drop_write(inode.ino)
            elif inode.is_dir:
                self._native.stepped(inode)
            else:
                self._handles.invalidator.invalidate((inode.ino,))
        for directory in {directory for directory, _ in names} - shared:
            self._directories.stepped_in(directory)

    def _now_ns(self, *changed: m.Inode) -> int:
        """The time of a step. Each ctime rises, whatever the clock says."""
        return max(self._core.metadata.now_ns(), max(map(_ctime_of, changed)) + 1)
