"""SplitAppends: keeps a record whole that the kernel appends with two WRITEs.

A handle that can read has to use the page cache, even with O_APPEND: a direct read loses its bytes if it goes into a
mapping whose pages are dropped, and before Linux 6.9 also beside a fork(2). But the kernel ends a cached WRITE at a
page that it has not read (fuse_fill_write_pages() in Linux's fs/fuse/file.c), and sends the rest after the reply.
Nothing says whether there is a rest.

So before an append that ends with its first page, the mount **holds the end** of the file: until the next WRITE has
landed, or the call has ended. If it has the write lease, a recall waits. Otherwise it asks the leader for a turn
(`mds/leases/layout_turns.py`). Every part lands before its reply, so a hold that runs out costs no byte.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from mmap import PAGESIZE
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.split_appends")

_SOON_S: Final = 0.005  # the rest nearly always comes by then, which saves a thread
_HOLD_S: Final = 4.0  # the thread may get no processor, or an append may wait for a client that waits for the hold


@dataclass(slots=True)
class _Hold:
    landed: trio.Event = field(default_factory=trio.Event)  # the first part has, or has failed
    waiting: trio.CancelScope = field(default_factory=trio.CancelScope)  # cancelled when the rest arrives
    rest_landed: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)


def _may_have_rest(offset_bytes: int, length_bytes: int) -> bool:
    return 0 < length_bytes == -offset_bytes % PAGESIZE


class SplitAppends:
    """Encloses the appends that come through the page cache. :meth:`run` must be running.

    ``held``: the files whose end is held. Their appends must request no lease, since that may wait for the hold.
    """

    def __init__(self, core: Core, uncommitted: PendingChanges) -> None:
        self._metadata = core.metadata
        self._kernel = core.kernel
        self._handles = core.handles
        self._uncommitted = uncommitted
        self._holds: dict[InodeId, _Hold] = {}
        self.held = self._holds.keys()
        self._nursery: trio.Nursery

    async def run(self) -> None:
        """Keep the holds, which outlast their WRITEs, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    async def append(
        self, ino: InodeId, offset_bytes: int, length_bytes: int, land: Callable[[], Awaitable[int]]
    ) -> int:
        """Carry out a WRITE by ``land``, and return its result. The kernel has put the bytes at this offset."""
        is_first_part = _may_have_rest(offset_bytes, length_bytes)
        if (hold := self._holds.get(ino)) is not None:
            hold.waiting.cancel()
            try:
                if not is_first_part:
                    return await land()
            finally:
                hold.rest_landed.set()
            await hold.ended.wait()
        if not is_first_part:
            return await land()
        await self._metadata.request_write_lease(ino, appends=True)
        hold = _Hold()
        try:
            await self._nursery.start(self._hold, ino, hold)
            return await land()
        finally:
            hold.landed.set()

    async def _hold(self, ino: InodeId, hold: _Hold, task_status: trio.TaskStatus[None]) -> None:
        self._holds[ino] = hold
        try:
            async with self._alone(ino):
                task_status.started()
                with trio.move_on_after(_HOLD_S):
                    await hold.landed.wait()
                    with hold.waiting:
                        await trio.sleep(_SOON_S)
                        await self._kernel.wait_for_call(ino)
                    if hold.waiting.cancel_called:
                        await hold.rest_landed.wait()
        finally:
            del self._holds[ino]
            hold.ended.set()

    @asynccontextmanager
    async def _alone(self, ino: InodeId) -> AsyncIterator[None]:
        """Let no other client append meanwhile. Raises ShoalError, but only at the beginning."""
        if self._metadata.has_write_lease(ino) or ino in self._uncommitted:
            with self._handles.mappings.relying_on_lease(ino):
                yield
            return
        has_turn = await self._ask(ino, takes_turn=True)  # a leader before 0.10.0 grants none
        self._handles.registered.add(ino)
        yield
        try:
            if has_turn:
                await self._ask(ino, takes_turn=False)
        except ShoalError as error:
            log.debug("inode %d: its turn is left to run out: %s", ino, error)

    async def _ask(self, ino: InodeId, *, takes_turn: bool) -> bool:
        request = m.LeaseWrite(self._metadata.session, ino, only_credit=True, takes_turn=takes_turn)
        return (await self._metadata.read_in_session(m.LEASE_WRITE, request)).body.granted
