"""LocalNames: mkdir, symlink, link, unlink, rmdir, rename, changes of attributes and small files without a request.

A call becomes a step (`fs/meta/step_list.py`) if this mount holds all that decides its outcome, and no other client can
see its effect without a recall: the write lease and the attributes of each inode that it changes, and where its names
lead. Each method returns None for all other calls, and for all that would fail; the leader decides these, after the
steps before them. So it does for a file that is open here, or has uncommitted bytes; but a pending file that is closed
gets and loses names by steps behind its place, as long as it keeps one and replaces nothing.

A method may wait for leases or inode numbers first. From the first check after that until the step is in the list it
does not wait.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import INLINE_BYTES_MAX, LINK_COUNT_MAX
from shoalfs.base.method import Message
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.meta import step_effects as effects
from shoalfs.fs.meta.lease_table import LeaseCache, Name
from shoalfs.fs.meta.local_create import LocalCreates
from shoalfs.fs.meta.lost_steps import Handle, LostSteps
from shoalfs.fs.meta.new_file import can_be_made
from shoalfs.fs.meta.op_effects import CHANGES_ATTRIBUTES, CHANGES_NAMES, doubtful
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.partners import Partners
from shoalfs.fs.meta.step_list import step_of
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.local_names")

_MAY_BE_STEPS: Final = frozenset({m.Mkdir, m.Symlink, m.Link, m.Unlink, m.Rmdir, m.Rename})


class LocalNames:
    """``drop_everything`` invalidates all that is cached, here and in the kernel. All methods that wait raise
    ShoalError."""

    def __init__(
        self,
        cache: LeaseCache,
        handles: OpenHandles,
        kernel: Kernel,
        creates: LocalCreates,
        drop_everything: Callable[[], None],
    ) -> None:
        self.losses = LostSteps()
        self.made = 0  # steps, without new files
        self._cache = cache
        self._handles = handles
        self._kernel = kernel
        self._creates = creates
        self._steps = creates.steps
        self._drop_everything = drop_everything
        self._at_leader: Counter[InodeId] = Counter()  # that requests of this mount are changing; no zero entries
        self._steps.attach(self)

    def attach(self, partners: Partners) -> None:
        """Set the other parts of the mount, before the first request of a program."""
        self._files = partners.files
        self._directories = partners.directories
        self._entries = partners.entries
        self._native = partners.native

    def _takes(self, who: m.Credentials) -> bool:
        return self._creates.is_ordered and self._creates.session.takes_steps and effects.is_allowed(who)

    # --- making ------------------------------------------------------------------------------------------------------

    async def make(self, request: m.Mkdir | m.Symlink) -> m.Inode | None:
        """The new inode. A directory is born with its write lease, and with all its names known."""
        if not self._takes(request.who) or not effects.is_name(request.name):
            return None
        if isinstance(request, m.Symlink) and not effects.is_target(request.target):
            return None
        await self._directories.before_create(request.parent)
        if request.parent not in self._cache.writes:
            return None
        await self._creates.prepare()
        parent = self._held(request.parent)
        name = (request.parent, request.name)
        if parent is None or not parent.is_dir or self._cache.name(*name) is not None or not self._entries.has_room:
            return None
        if parent.nlink >= LINK_COUNT_MAX or not can_be_made(parent, 0, self._creates.session.map):
            return None
        ino, at_ns = self._creates.number(), _now_ns(parent)
        if isinstance(request, m.Mkdir):
            op, inode = m.Op.MKDIR, effects.new_directory(parent, request, ino, at_ns)
        else:
            op, inode = m.Op.SYMLINK, effects.new_symlink(parent, request, ino, at_ns)
        changed = (inode, effects.with_entries(parent, at_ns, 1, inode.is_dir))
        self._add(step_of(op, request, ino, at_ns), changed, {name: ino})
        self._cache.born(inode)
        if inode.is_dir:
            self._directories.born(ino)
        else:
            self._entries.born(ino)
        return inode

    def make_closed(self, request: m.Create) -> m.Inode | None:
        """A file that the native extension has created, and that was closed there, with its number, bytes and times.
        None: it has to become a pending file, whose commit may be refused for a while and repeated."""
        creates, cache, ino = self._creates, self._cache, request.ino
        if not (creates.is_ordered and creates.session.takes_steps) or creates.has_quotas:
            return None
        parent = self._changeable(request.parent)
        if parent is None or not self._steps.has_room_for_files or not self._entries.has_room:
            return None
        if len(request.data) > min(parent.inline_bytes_max, INLINE_BYTES_MAX):
            return None
        assert request.attributes is not None
        at_ns = max(parent.ctime_ns, request.attributes.ctime_ns or 0)
        inode = effects.new_file(parent, request, at_ns)
        self._steps.add(step_of(m.Op.CREATE, request, ino, at_ns), (inode, effects.with_entries(parent, at_ns, 1)))
        cache.own_name(parent.ino, request.name, ino)
        cache.born(inode)
        self._entries.born(ino)
        self._directories.made(parent.ino)
        return inode

    async def link(self, request: m.Link) -> m.Inode | None:
        """The inode with its second name. It must have a number of this mount, because a full metadata store refuses
        other links (`mds/ops/namespace/steps.py`)."""
        creates, ino, name = self._creates, request.ino, (request.new_parent, request.new_name)
        if not (self._takes(request.who) and creates.session.takes_links and effects.is_name(request.new_name)):
            return None
        await self._directories.before_change(request.new_parent)
        parent, inode = self._held(request.new_parent), self._held(ino, or_pending=True)
        if parent is None or inode is None or not parent.is_dir or self._cache.name(*name) is not None:
            return None
        if inode.is_dir or inode.nlink > 1 or not creates.has_new_number(ino):
            return None
        if creates.has_quotas or inode.realm != parent.realm:
            return None  # only the leader knows whether it fits; or it says EXDEV
        at_ns = _now_ns(parent, inode)
        linked = effects.linked(inode, at_ns)
        self._add(
            step_of(m.Op.LINK, request, ino, at_ns), (linked, effects.with_entries(parent, at_ns, 1)), {name: ino}
        )
        return linked

    # --- removing and renaming ---------------------------------------------------------------------------------------

    async def remove(self, request: m.Unlink | m.Rmdir) -> m.Inode | None:
        """The inode after it has lost the name."""
        name = (request.parent, request.name)
        if not self._takes(request.who) or not await self._lease((name,)):
            return None
        parent, inode, is_rmdir = self._held(request.parent), self._held_at(name), isinstance(request, m.Rmdir)
        if parent is None or inode is None or inode.is_dir != is_rmdir:
            return None
        if is_rmdir and (inode.size_bytes or inode.ino in self._steps.directories):
            return None
        if inode.nlink == 1 and inode.ino in self._steps.files:
            return None  # the leader has to know that it is open
        at_ns = _now_ns(parent, inode)
        removed = effects.unlinked(inode, at_ns)
        changed = (removed, effects.with_entries(parent, at_ns, -1, -is_rmdir))
        self._add(step_of(m.Op.RMDIR if is_rmdir else m.Op.UNLINK, request, inode.ino, at_ns), changed, {name: None})
        return removed

    async def rename(self, request: m.Rename, *, is_synced: bool) -> m.Renamed | None:
        """Only the leader moves a directory to another parent, because only it can find loops; and a file if there
        are quotas, because only it knows whether the file fits. ``is_synced``: what was written to the source is
        durable; if not, it has to be a pending file."""
        old, new = (request.parent, request.name), (request.new_parent, request.new_name)
        if not self._takes(request.who) or request.flags not in (0, m.RenameFlags.NOREPLACE):
            return None
        if not effects.is_name(request.new_name) or not await self._lease((old, new)):
            return None
        source, moved = self._held(request.parent), self._held_at(old)
        target = source if request.new_parent == request.parent else self._held(request.new_parent)
        if source is None or target is None or moved is None or not target.is_dir:
            return None
        if (moved.is_dir or self._creates.has_quotas) and source.ino != target.ino:
            return None
        if source.realm != target.realm:
            return None  # the leader says EXDEV
        if not is_synced and moved.ino not in self._steps.files:
            return None
        replaced = None
        if self._cache.name(*new) is not None:
            replaced = self._held_at(new)
            if replaced is None or request.flags or not self._may_replace(moved, replaced):
                return None
        at_ns = _now_ns(source, target, moved, replaced or moved)
        changed = effects.renamed(source, target, moved, replaced, at_ns)
        step = step_of(m.Op.RENAME, request, moved.ino, at_ns, 0 if replaced is None else replaced.ino)
        self._add(step, changed, {old: None, new: moved.ino})
        return m.Renamed(changed[0], None if replaced is None else changed[1])

    def _may_replace(self, moved: m.Inode, replaced: m.Inode) -> bool:
        """Not by a pending file, which may be created without its content."""
        is_plain = not (moved.is_dir or replaced.is_dir or moved.ino == replaced.ino)
        return is_plain and moved.ino not in self._steps.files and replaced.ino not in self._steps.files

    async def _lease(self, names: Sequence[Name]) -> bool:
        """Request the write leases that a change of these names needs. False: they would be of no use."""
        directories = dict.fromkeys([directory for directory, _ in names])
        for directory in directories:
            await self._directories.before_change(directory)
        found = [self._cache.name(*name) for name in names]
        inos = [InodeId(ino) for ino in found if isinstance(ino, int)]
        if not isinstance(found[0], int) or len(inos) + found.count(None) < len(found):
            return False
        if needed := {*inos, *directories} - self._cache.writes:
            if not all(map(self._is_at_rest, inos)):
                return False
            await self._entries.ask(needed, names[0][0])
        return True

    # --- attributes --------------------------------------------------------------------------------------------------

    async def set_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """The inode with its new attributes."""
        ino = request.ino
        if request.size_bytes is not None or not self._takes(request.who):
            return None
        if ino not in self._cache.writes:
            self._directories.changed_attributes()
            if (known := self._cache.inode(ino)) is not None and self._is_at_rest(ino):
                await self._entries.ask((ino,), known.parent)
            if ino not in self._cache.writes:
                return None
        self._native.revoke(ino)  # it decides by the old ones who may create files
        inode = self._held(ino)
        if inode is None or not all(file.has_place for file in self._steps.files_in(ino).values()):
            return None  # files that are still open were created under the old ones
        at_ns = _now_ns(inode)
        changed = effects.with_attributes(inode, request, at_ns)
        if changed is None:
            return None
        if self._creates.has_quotas and (changed.uid, changed.gid) != (inode.uid, inode.gid):
            return None  # only the leader knows whether it fits
        self._add(step_of(m.Op.SETATTR, request, ino, at_ns), (changed,), {})
        return self._creates.view(changed)

    # --- what all steps share ----------------------------------------------------------------------------------------

    def _is_at_rest(self, ino: InodeId) -> bool:
        return not (ino in self._creates.new_files or self._handles.holders(ino) or self._files.is_dirty(ino))

    def _held(self, ino: InodeId, *, or_pending: bool = False) -> m.Inode | None:
        """The inode as the steps so far have left it, if another step may change it. The size of a directory is without
        its pending files. ``or_pending``: the step changes only its names."""
        self._native.take(ino)
        return self._changeable(ino, or_pending=or_pending)

    def _changeable(self, ino: InodeId, *, or_pending: bool = False) -> m.Inode | None:
        """As :meth:`_held`, without what the native extension has created in it."""
        inode = self._creates.under_lease(ino)
        if inode is None or ino in self._at_leader or not self._steps.has_room:
            return None
        if not inode.nlink or not effects.is_small(inode):
            return None
        if or_pending and (file := self._steps.files.get(ino)) is not None:
            return inode if file.has_place and not file.was_sent else None
        if not inode.is_dir:
            return inode if self._is_at_rest(ino) else None
        return self._steps.with_files(inode, inode.size_bytes) if ino in self._steps.directories else inode

    def _held_at(self, name: Name) -> m.Inode | None:
        ino = self._cache.name(*name)
        return self._held(InodeId(ino), or_pending=True) if isinstance(ino, int) else None

    def _add(self, step: m.Step, changed: Sequence[m.Inode], names: Mapping[Name, InodeId | None]) -> None:
        """Append the step, and show its effects."""
        self._native.take_closed()  # they were closed before this call, so they get their places before it
        self._steps.add(step, changed)
        self.made += 1
        for (directory, name), ino in names.items():
            self._cache.own_name(directory, name, ino)
            if ino is not None:
                self._native.may_exist(directory, name)
        for inode in changed:
            self._handles.gone(inode.ino)
            if not inode.nlink:
                self._cache.drop(inodes=(inode.ino,))
                self._cache.drop_write(inode.ino)
            elif inode.is_dir:
                self._native.describe(inode)  # the kernel asks for them next
        for directory in {directory for directory, _ in names}:
            self._directories.stepped_in(directory)

    # --- calls that go to the leader ---------------------------------------------------------------------------------

    @contextmanager
    def at_leader(self, request: Message) -> Iterator[None]:
        """While the block has the leader carry out the request, no step builds on what that may change."""
        if not self._creates.is_ordered:
            yield
            return
        names, inodes = doubtful(request)
        inodes.update(InodeId(ino) for name in names if isinstance(ino := self._cache.name(*name), int))
        self._at_leader.update(inodes)
        try:
            yield
        finally:
            for ino in inodes:
                self._at_leader[ino] -= 1
                if not self._at_leader[ino]:
                    del self._at_leader[ino]
        if type(request) in _MAY_BE_STEPS:
            for directory in {directory for directory, _ in names}:
                self._directories.made(directory)

    async def before(self, request: Message) -> None:
        """A change of names or attributes follows all steps and closed files before it, and fails if they are lost
        meanwhile."""
        if not self._creates.is_ordered:
            return
        losses = self.losses.count
        if isinstance(request, CHANGES_ATTRIBUTES):
            if request.ino in self._creates.new_files:
                await self._creates.settle(request)  # the caller may have the lock that its close would wait for
        elif type(request) not in CHANGES_NAMES:
            return
        await self._creates.commit_steps()
        self.losses.check_since(losses)

    async def sync(self, handle: Handle, ino: InodeId) -> None:
        """The part of fsync(2) that concerns names: all earlier steps and closed files are on disk, or it fails."""
        await self._creates.commit_steps()
        self.losses.report(handle, ino)

    # --- for the list ------------------------------------------------------------------------------------------------

    async def send(self, number: int, steps: Sequence[m.Step]) -> m.Stepped | ShoalError:
        with self._cache.asking() as asking:
            answer, is_granted, leased = await self._creates.session.take_steps(number, steps)
        if isinstance(answer, ShoalError):
            return answer
        self._cache.drop(inodes=(*answer.changed, *answer.removed))
        self._cache.learn_inodes(asking, [one for one in leased if one.nlink and self._steps.shown(one).nlink])
        for ino in answer.changed:
            if self._cache.inode(ino) is None:
                self._kernel.forget_attributes(ino)  # no recall would
        new_files = self._creates.new_files
        for inode in leased:
            if inode.is_file and inode.ino not in new_files:
                self._files.created(self._steps.shown(inode))  # so that a reply from before the steps counts as older
        if not is_granted:
            for ino, _ in answer.made:
                self._cache.drop_write(ino)
            self._cache.drop(directories=[ino for ino, is_dir in answer.made if is_dir])
            self._kernel.forget_names()
        return answer

    def lost(self, inodes: Collection[InodeId], count: int, error: ShoalError) -> None:
        log.error("%d changes of names or attributes are lost, the next fsync fails with EIO: %s", count, error)
        self.losses.add(inodes)
        self._drop_everything()
        for ino in inodes:
            self._cache.drop_write(ino)
            self._kernel.forget_attributes(ino)


def _now_ns(*changed: m.Inode) -> int:
    """The time of a step. No ctime goes back, whatever this machine's clock says."""
    return max(time.time_ns(), *(inode.ctime_ns for inode in changed))
