"""MovedInodes: answers the lookup of an inode that the kernel knows by a name from which another mount has moved it.

**One rename has one winner.** Linux looks up the old name, and then the new one. If another mount makes the same rename
in between, both lead to one inode. Linux takes them for two links, and returns 0 without a request (vfs_rename() in
fs/namei.c). So a thread that may be renaming gets a **decoy**: the inode under a number that does not exist. The kernel
then sends the RENAME, and the leader refuses it. Any other call either goes by the name, or asks about the decoy. That
gives ESTALE, after which Linux repeats the call and gets the real inode. An error in place of the decoy would not do:
Linux repeats no mkdir or link for that, and takes it for a changed name if it had an entry. It also repeats a call only
once, however many of its names have moved. So after an ESTALE a thread gets no decoy for what had moved by then.

**A call that is no rename gets the real inode**, because a descriptor with O_PATH would stay on a decoy. /proc says
which call it is. Where it does not, a barrier mostly shows that no rename holds the old name
(`fs/fuse/lock_barriers.py`). If neither tells, the lookup of a directory fails once with ESTALE after all: `cp` and
`mv` open their target with O_PATH, whereas a mkdir of that name would have failed anyway.

**A moved directory can be opened.** The kernel has one entry for a directory, which a lookup in another parent has to
move. It only tries the locks for that, and fails with ESTALE if a program holds one (__d_unalias() in fs/dcache.c). So
the old name is invalidated, after which the kernel drops the entry unless a program uses it. That detaches what is
mounted below, as the next use of the old name would. So a call that Linux repeats gets one attempt without it. Once
that has failed, the call gets none for the other moved directories in its path. A rename holds those locks itself,
and gets a decoy.

The native extension records the names that the kernel gets, and passes these lookups on (`fs/native/cache/given.h`).
"""

import errno
import itertools
import secrets
import stat
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.tally import Tally
from shoalfs.fs.base.root import Root
from shoalfs.fs.base.thread_state import Call, call_of, sees_all_calls
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.lock_barriers import LockBarriers
from shoalfs.fs.fuse.readdirplus import Part
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.expiring_names import RECENT_TICKS
from shoalfs.fs.native.given_interface import Described, FormerName, GivenNames
from shoalfs.mds.messages import MOUNT_CREDENTIALS

_FIRST_DECOY: Final = 1 << 61  # above all inodes, and below those of snapshots
_DECOYS_MAX: Final = 1_024  # beyond, a call that meets the oldest is repeated in vain
_DROPS_MAX: Final = 64  # threads that wait for the lock of a former parent
_RENAME_S: Final = 60.0  # for the attributes of a rename's decoy: the kernel checks the permissions of a directory
_REPEAT_NS: Final = 5_000_000_000  # from one lookup of a repeated call to its next, on a busy machine
_LOOK_S: Final = 0.05
# How often to look before a lookup goes on although the former parent is locked, and no request says why. A rename may
# hold that lock itself. Other calls do not, nor does the kernel's second attempt, so they wait longer.
_RENAME_LOOKS, _LOOKS = 2, 20
_ATTEMPTS: Final = 4  # lookups for one reply, if the name leads to another moved inode each time
_DOTS: Final = (b".", b"..")

_Handler = Callable[..., Awaitable[Any]]


@dataclass
class _Drop:
    """The invalidation of a former name."""

    ended: trio.Event = field(default_factory=trio.Event)
    was_needed: bool = False  # the kernel still had the name


def described(reply: pyfuse3.EntryAttributes) -> Described:
    """Return what the native extension records of the inode in a reply."""
    return reply.st_ino, reply.st_mode, reply.st_uid, reply.st_gid, reply.st_mtime_ns, reply.st_ctime_ns


class MovedInodes:
    """Wraps the handlers that give the kernel names, or change them. ``nursery`` runs the invalidations."""

    def __init__(self, given: GivenNames, kernel: KernelCache, core: Core, root: Root, nursery: trio.Nursery) -> None:
        self._given = given
        self._kernel = kernel
        self._metadata = core.metadata
        self._shared = core.cache.shared
        self._root = root
        self._nursery = nursery
        self._numbers = itertools.count(_FIRST_DECOY + secrets.randbits(60))  # a predecessor may have used some
        self._decoys: dict[int, tuple[int, bytes, Described, int]] = {}  # its name, inode and thread; the oldest first
        self._refused_ns: dict[int, int] = {}  # when each thread last had to begin its call again, the oldest first
        self._failed_ns: dict[int, int] = {}  # when the kernel had last failed to move a directory for it, likewise
        self._drops: dict[tuple[int, bytes], _Drop] = {}  # those in progress
        self._changing = Tally[int]()  # the directories whose locks the changes in the handlers hold
        self._barriers = None
        if not sees_all_calls():
            self._barriers = LockBarriers(given, kernel, core.metadata, root, self._changing, nursery)
            core.metadata.ending_names = self._barriers.recalling
            self._shared.claims.after_end = self._barriers.unleased

    def watch(self, operations: pyfuse3.Operations) -> None:
        """Wrap the handlers. Nothing here waits after a handler has returned the reply that is sent."""
        wrappers: dict[str, Callable[[_Handler], _Handler]] = {
            "lookup": self._looking_up,
            "rename": self._renaming,
            "link": self._linking,
            "getxattr": self._reading_attribute,
            **dict.fromkeys(("create", "mknod", "mkdir", "symlink"), self._adding),
            **dict.fromkeys(("unlink", "rmdir"), self._removing),
        }
        for name, wrap in wrappers.items():
            setattr(operations, name, wrap(getattr(operations, name)))

    def listed(self, directory: InodeId, part: Part) -> None:
        """The kernel gets this part of a listing."""
        self._given.give_listed(self._root.node(directory), part.entries, part.entry_s > 0)

    def refused(self, node: int) -> None:
        """A request about this inode gets ESTALE. If it is a decoy, the next lookup of its name gets the real one.

        The kernel has installed the decoy under the directory's lock, so a rename that had the former name is over.
        """
        if node not in self._decoys:
            return
        parent, name, inode, thread = self._decoys.pop(node)
        self._begins_again(parent, name, inode, thread)

    def _begins_again(self, parent: int, name: bytes, inode: Described, thread: int) -> None:
        self._given.try_name(parent, name, inode)
        if thread:  # 0 stands for all threads in other PID namespaces
            self._note_time(self._refused_ns, thread)

    def _note_time(self, times_ns: dict[int, int], thread: int) -> None:
        times_ns.pop(thread, None)
        times_ns[thread] = self._metadata.now_ns()
        if len(times_ns) > _DECOYS_MAX:
            del times_ns[next(iter(times_ns))]

    # --- lookups -----------------------------------------------------------------------------------------------------

    def _looking_up(self, handler: _Handler) -> _Handler:
        admit = self._given.admit_name

        async def lookup(parent: int, name: bytes, ctx: pyfuse3.RequestContext) -> Any:
            reply = await handler(parent, name, ctx)
            if not reply.st_ino or name in _DOTS or reply.generation:
                return reply
            if former := admit(parent, name, described(reply)):
                try:
                    reply = await self._moved(
                        lambda: handler(parent, name, ctx), (parent, name), ctx.pid, reply, former
                    )
                except trio.Cancelled:  # as in `fs/fuse/handlers.py`
                    raise pyfuse3.FUSEError(errno.EIO) from None
            if self._barriers is not None and not reply.entry_timeout:
                place = self._root.inode(parent), name
                if not (self._shared.name(*place) or self._metadata.keeps_name(*place, InodeId(reply.st_ino))):
                    self._barriers.unleased([place])
            return reply

        return lookup

    def _reading_attribute(self, handler: _Handler) -> _Handler:
        """The kernel needs a directory's access control list before it moves that to another parent."""

        async def getxattr(node: int, name: bytes, ctx: pyfuse3.RequestContext) -> Any:
            return await handler(self._decoys[node][2][0] if node in self._decoys else node, name, ctx)

        return getxattr

    async def _moved(
        self,
        look: Callable[[], Awaitable[pyfuse3.EntryAttributes]],
        place: tuple[int, bytes],
        thread: int,
        reply: pyfuse3.EntryAttributes,
        former: list[FormerName],
    ) -> pyfuse3.EntryAttributes:
        """Return the reply to a lookup that has found an inode with former names. It is made again after each wait."""
        call = await call_of(thread)
        # failpoint: drop_former_names
        for _ in range(_ATTEMPTS):
            node, give = reply.st_ino, self._given.give_name
            apart = [one for one in former if one[0] != place[0]] if stat.S_ISDIR(reply.st_mode) else []
            others = [one for one in former if one not in apart and not one[4]]
            is_known, was_tried = self._given.is_given(*place), self._given.is_given_last(*place)
            # The kernel checks an entry that it has without the directory's lock, so also beside a rename.
            is_early = is_known and any(age <= RECENT_TICKS for _, _, age, *_ in others)
            may_be_in_call = reply.st_ctime_ns >= self._refused_ns.get(thread, 0)  # the move, which sets the ctime
            if apart and call is Call.RENAMES and await self._may_be_left(node, place, apart, thread, may_be_in_call):
                break
            # failpoint: decoy_for_rename
            if may_be_in_call and await self._may_be_renaming(call, reply, others):
                break
            may_try = call is Call.OTHER and not (was_tried or is_early or self._may_be_repeating(thread, reply))
            if apart and (may_try or None in await self._drop_all(node, apart, thread, call)):
                give = self._given.try_name
            reply = await look()
            if not reply.st_ino or not (former := self._given.admit_name(*place, described(reply))):
                return reply
            if reply.st_ino == node:
                if is_early:
                    reply.entry_timeout = 0.0  # it is not recorded, so a rename must not find it in the kernel's cache
                else:
                    give(*place, described(reply))
                return reply
        if call is None and stat.S_ISDIR(reply.st_mode) and not self._given.is_given(*place):
            self._begins_again(*place, described(reply), thread)  # without an entry, the caller has the lock
            raise pyfuse3.FUSEError(errno.ESTALE)
        return self._decoy(place, thread, reply, _RENAME_S if call is Call.RENAMES else 0.0)

    def _may_be_repeating(self, thread: int, directory: pyfuse3.EntryAttributes) -> bool:
        """Whether the thread may be in a call that has failed at one moved directory, and has this one in its path."""
        failed_ns = self._failed_ns.get(thread, 0)
        has_moved_since = directory.st_mtime_ns != directory.st_ctime_ns >= failed_ns  # a new entry sets both times
        return not has_moved_since and self._metadata.now_ns() < failed_ns + _REPEAT_NS

    async def _may_be_renaming(
        self, call: Call | None, reply: pyfuse3.EntryAttributes, former: list[FormerName]
    ) -> bool:
        """Whether the thread may be in a rename of one of these names, which no longer leads to the inode.

        A decoy is not harmless: a descriptor with O_PATH stays on it. So a thread whose call is unknown gets one only
        for a name that it may have had as lately as a recall still waits for it.
        """
        has_one_name = reply.st_nlink == 1 or stat.S_ISDIR(reply.st_mode)
        for parent, name, age, *_ in former:
            may_have = call is Call.RENAMES or (call is None and age <= RECENT_TICKS)
            if may_have and (has_one_name or not await self._leads_to(parent, name, reply.st_ino)):
                return True
        return False

    async def _leads_to(self, parent: int, name: bytes, node: int) -> bool:
        try:
            inode = await self._metadata.lookup(MOUNT_CREDENTIALS, self._root.inode(parent), name)
        except ShoalError:  # the directory is gone, too; and a decoy is the safe answer
            return False
        return inode is not None and inode.ino == node

    def _decoy(
        self, place: tuple[int, bytes], thread: int, reply: pyfuse3.EntryAttributes, attr_s: float
    ) -> pyfuse3.EntryAttributes:
        if len(self._decoys) >= _DECOYS_MAX:
            del self._decoys[next(iter(self._decoys))]
        self._decoys[number := next(self._numbers)] = (*place, described(reply), thread)
        self._kernel.forget_attributes(self._root.inode(reply.st_ino))  # it will note the call's change in the decoy
        reply.st_ino, reply.entry_timeout, reply.attr_timeout = pyfuse3.InodeT(number), 0.0, attr_s
        return reply

    async def _may_be_left(
        self, node: int, place: tuple[int, bytes], former: list[FormerName], thread: int, is_first_attempt: bool
    ) -> bool:
        """Whether the kernel may still have the directory in a former parent, so that a rename needs a decoy."""
        if self._given.is_given_last(*place):  # it has tried to move it, and does not say whether that worked
            if not is_first_attempt or set(await self._drop_all(node, former, thread, Call.RENAMES)) == {False}:
                return False
            self._given.forget_given(*place)
        elif is_first_attempt:
            return True
        elif self._given.is_given(*place):
            return False
        else:  # Linux may not repeat this rename again
            await self._drop_all(node, former, thread, Call.RENAMES)
        return self._kernel.forget_attributes(self._root.inode(node))

    async def _drop_all(self, node: int, former: list[FormerName], thread: int, call: Call | None) -> list[bool | None]:
        return [await self._drop_former(node, one, thread, call) for one in former]

    async def _drop_former(self, node: int, former: FormerName, thread: int, call: Call | None) -> bool | None:
        """Invalidate the former name of a directory. Returns whether the kernel had it, or None if the invalidation
        still waits for the lock of the parent."""
        parent, name, _, is_replaced, _ = former
        looks = _LOOKS
        if (parent, name) not in self._drops:
            if is_replaced or not self._kernel.forget_attributes(self._root.inode(node)):
                return False  # the kernel has dropped it already
            if len(self._drops) >= _DROPS_MAX:
                return None
            if call in (None, Call.RENAMES):
                looks = _RENAME_LOOKS
            self._drops[parent, name] = _Drop()
            self._nursery.start_soon(self._drop, parent, name)
        drop, reading = self._drops[parent, name], self._metadata.replies.names.reading
        while looks and not drop.ended.is_set():
            with trio.move_on_after(_LOOK_S):
                await drop.ended.wait()
            looks -= parent not in self._changing and self._root.inode(parent) not in reading.values()
        if drop.was_needed and call is Call.OTHER:
            self._note_time(self._failed_ns, thread)
        return drop.was_needed if drop.ended.is_set() else None

    async def _drop(self, parent: int, name: bytes) -> None:
        try:
            self._drops[parent, name].was_needed = await self._kernel.drop_name(parent, name)
        finally:
            self._drops.pop((parent, name)).ended.set()

    # --- changes through this mount ----------------------------------------------------------------------------------

    def _adding(self, handler: _Handler) -> _Handler:
        async def add(parent: int, name: bytes, *arguments: object) -> Any:
            with self._changing.during((parent,)):
                result = await handler(parent, name, *arguments)
            reply = result[1] if isinstance(result, tuple) else result
            if reply.entry_timeout or stat.S_ISDIR(reply.st_mode):  # otherwise a rename looks the name up first
                self._given.give_name(parent, name, described(reply))
            return result

        return add

    def _linking(self, handler: _Handler) -> _Handler:
        async def link(node: int, parent: int, name: bytes, ctx: pyfuse3.RequestContext) -> Any:
            with self._changing.during((parent,)):
                reply = await handler(node, parent, name, ctx)
            self._given.give_name(parent, name, described(reply))
            return reply

        return link

    def _removing(self, handler: _Handler) -> _Handler:
        async def remove(parent: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
            with self._changing.during((parent,)):
                await handler(parent, name, ctx)
            self._given.forget_given(parent, name)

        return remove

    def _renaming(self, handler: _Handler) -> _Handler:
        async def rename(parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int, ctx: object) -> None:
            with self._changing.during({parent, new_parent}):
                await handler(parent, name, new_parent, new_name, flags, ctx)
            self._given.move_given(parent, name, new_parent, new_name, bool(flags & pyfuse3.RENAME_EXCHANGE))

        return rename
