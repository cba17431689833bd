"""LockBarriers: proves that no rename here holds a name, for a mount that cannot see the calls of its programs.

Such a mount has to take each lookup of a moved inode for a part of a rename (`fs/fuse/moved_inodes.py`), unless it has
this proof. A rename holds the lock of its directory from before it gets the old name until it returns. So once the
kernel no longer caches a name, a thread of the mount takes that lock and releases it: the **barrier**. A later rename
has to look the name up, which records it anew.

The lookup of the new name holds that lock itself, so the barrier must come before the move:

* for a leased name, before the mount acknowledges its recall;
* for any other, right after the kernel has got it, or after its claim has ended.
"""

import os
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.tally import Tally
from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.meta.expiring_names import EARLY_MAX, RECENT_TICKS
from shoalfs.fs.meta.invalidation import Names
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.native.given_interface import GivenNames
from shoalfs.host.kernel_limits import is_before

_DIRECTORIES_MAX: Final = 64  # each may have a thread that waits for its lock
_WAIT_S: Final = 0.5  # of a recall, for a lock whose holder has sent no request
_POLL_S: Final = 0.002
# The other kernels take the lock only for a name that they have (fuse_reverse_inval_entry() in Linux's fs/fuse/dir.c).
_LOCKS_FOR_ANY_NAME: Final = is_before(os.uname().release, "6.19") or not is_before(os.uname().release, "7.2")


@dataclass
class _Barrier:
    """The names for which it stands, each with the moment up to which it covers them. None: all in the directory."""

    names: dict[bytes | None, int] = field(default_factory=dict)
    passed: trio.Event = field(default_factory=trio.Event)


class LockBarriers:
    """``changing``: the directories whose locks the changes in the handlers hold. ``nursery`` runs the barriers."""

    def __init__(
        self,
        given: GivenNames,
        kernel: KernelCache,
        metadata: MetadataCache,
        root: Root,
        changing: Tally[int],
        nursery: trio.Nursery,
    ) -> None:
        self._given = given
        self._kernel = kernel
        self._metadata = metadata
        self._expiring = metadata.replies.names
        self._root = root
        self._changing = changing
        self._nursery = nursery
        self._next: dict[int, _Barrier] = {}  # for each directory whose task runs

    @asynccontextmanager
    async def recalling(self, names: Names) -> AsyncGenerator[None]:
        """After the block the kernel no longer caches these names, as it had got them before.

        This does not wait for a call that may be waiting for the recall. The barrier is then queued behind that call,
        and so before most lookups of a new name.
        """
        moment, barriers = self._given.given_moment(), {}
        yield
        for directory, name in islice(names, _DIRECTORIES_MAX * EARLY_MAX):
            node = self._root.node(directory)
            if len(self._next) < _DIRECTORIES_MAX and self._is_given(node, name):
                barriers[node] = self._add(node, name, moment)
        with trio.move_on_after(_WAIT_S):
            for node, barrier in barriers.items():
                while not (barrier.passed.is_set() or node in self._changing or self._readers(node)):
                    with trio.move_on_after(_POLL_S):
                        await barrier.passed.wait()

    def unleased(self, names: Iterable[tuple[InodeId, bytes]]) -> None:
        """Another mount may move these names without a recall."""
        for directory, name in () if self._kernel.keeps_names else names:
            node = self._root.node(directory)
            is_due = len(self._next) < _DIRECTORIES_MAX and self._given.is_given(node, name)
            if is_due and not self._expiring.may_have_in(directory, name):
                self._add(node, name, self._given.given_moment())

    def _is_given(self, node: int, name: bytes | None) -> bool:
        return self._given.given_in(node, RECENT_TICKS, 0) != [] if name is None else self._given.is_given(node, name)

    def _readers(self, node: int) -> list[object]:
        directory = self._root.inode(node)
        return [key for key, read in self._expiring.reading.items() if read == directory]

    def _add(self, node: int, name: bytes | None, moment: int) -> _Barrier:
        if node not in self._next:
            self._next[node] = _Barrier()
            self._nursery.start_soon(self._run, node)
        barrier = self._next[node]
        if len(barrier.names) < EARLY_MAX or name is None:
            barrier.names[name] = max(moment, barrier.names.get(name, 0))
        return barrier

    async def _run(self, node: int) -> None:
        """A thread that waits for the lock keeps new readers out, so it does not queue behind one that may be stuck."""
        while self._next[node].names:
            readers = self._readers(node)
            while not self._expiring.reading.keys().isdisjoint(readers):  # noqa: ASYNC110 - as in `expiring_names.py`
                await trio.sleep(_POLL_S)
            barrier, self._next[node] = self._next[node], _Barrier()
            if await self._pass(node, barrier):
                for name, moment in barrier.names.items():
                    self._given.pass_given(node, name, moment, RECENT_TICKS)
            barrier.passed.set()
        del self._next[node]

    async def _pass(self, node: int, barrier: _Barrier) -> bool:
        """Take the lock of the directory. Returns whether that has certainly happened."""
        if _LOCKS_FOR_ANY_NAME:
            return await self._kernel.lock_directory(node)
        names = self._given.given_in(node, RECENT_TICKS, EARLY_MAX) if None in barrier.names else None
        for name in filter(None, names or barrier.names):
            if await self._kernel.lock_directory(node, name):
                return True
        return False
