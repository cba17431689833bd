"""ReleaseQueue: reports closed files to the metadata service, in batches and in the right order.

A close does not wait for the metadata service. But the release for a close must not arrive after a later open of the
same inode: the service would count the file as closed, and remove it when it is unlinked. So
:meth:`ReleaseQueue.settle` is called before each open.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from itertools import filterfalse, islice

import trio

from shoalfs.base.errors import SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.mds.messages import RELEASE, Release
from shoalfs.transport.waiting import wait_for

log = logging.getLogger("shoal.fs.release_queue")

_BATCH_MAX = 1_000
_DELAY_S = 0.05  # closes within this time are sent together


class ReleaseQueue:
    """The queue of closed inodes. ``run`` must be running. ``on_added`` is called when inodes enter the queue,
    ``on_sent`` after their RELEASE was sent, whether or not that succeeded."""

    def __init__(
        self,
        metadata: Metadata,
        on_added: Callable[[Sequence[InodeId]], None] = lambda inos: None,
        on_sent: Callable[[Sequence[InodeId]], None] = lambda inos: None,
        changed: Callable[[], Collection[InodeId]] = tuple,
    ) -> None:
        self.batches = 0  # that were sent
        self._on_added = on_added
        self._on_sent = on_sent
        self._metadata = metadata
        # Invariant: an inode is in at most one of the two.
        self._pending: dict[InodeId, bool] = {}  # whether the leader is known to count it as open
        self._sending: set[InodeId] = set()
        self.tables = (self._pending.keys(), self._sending)  # see `Known` in fs/native/miss_interface.py
        # Inodes with uncommitted steps. Their release waits for those, and would hold up all others in its batch.
        self._changed = changed
        self._sent = trio.Event()
        self._work = trio.Event()
        self._hurry = trio.Event()

    def hurry(self) -> None:
        """Another client is about to need what is queued."""
        self._hurry.set()

    def add(self, *inos: InodeId, is_counted: bool = True) -> None:
        """The last handles on these are closed, or their write leases are released. ``is_counted`` False: the leader
        may not count them as open. The queue is bounded by the number of inodes that were open or leased."""
        if inos:
            self._pending.update(dict.fromkeys(inos, is_counted))
            self._on_added(inos)
            self._work.set()

    def __contains__(self, ino: InodeId) -> bool:
        """Whether a release of the inode is queued or being sent."""
        return ino in self._pending or ino in self._sending

    def among(self, inos: Collection[InodeId]) -> set[InodeId]:
        """The inodes among these that the queue contains."""
        return self._pending.keys() & inos | self._sending.intersection(inos)

    def take_back(self, ino: InodeId) -> bool | None:
        """Cancel a queued release of ``ino``. Returns whether there was one; None: it is being sent, or the leader may
        not count the inode as open without it either."""
        if ino in self._sending or not self._pending.get(ino, True):
            return None
        return self._pending.pop(ino, False)

    async def settle(self, ino: InodeId) -> None:
        """Wait until no release of ``ino`` is being sent; a queued one is cancelled."""
        self._pending.pop(ino, None)
        while ino in self._sending:
            await self._sent.wait()

    async def wait_sent(self) -> None:
        """Have :meth:`run` send the releases so far at once, and wait for that. Those that wait for steps are left out.
        A cancellation harms none."""
        inos = self._pending.keys() | self._sending
        while inos := self.among(inos).difference(self._changed()):
            self.hurry()
            await self._sent.wait()

    async def run(self) -> None:
        """Send queued releases until cancelled."""
        while True:
            await self._work.wait()
            await wait_for(self._hurry, trio.current_time() + _DELAY_S)
            self._hurry = trio.Event()
            await self.send_all(besides=self._changed())
            self._wake_waiters()  # what they wait for may have been taken back
            self._work = trio.Event()
            if self._pending:
                self._work.set()

    async def send_all(self, besides: Collection[InodeId] = ()) -> None:
        """Send all queued releases. One that fails is logged and dropped: an orphan then keeps its bytes until the
        session ends. Cancel it only if no open follows, which could overtake the batch that is being sent."""
        while batch := tuple(islice(filterfalse(besides.__contains__, self._pending), _BATCH_MAX)):
            if self._sending:
                await self._sent.wait()
                continue
            for ino in batch:
                del self._pending[ino]
            self._sending.update(batch)
            try:
                await self._metadata.read(RELEASE, Release(self._metadata.session, batch))
            except SessionGone:
                log.info("the session has ended, and with it the leader's record of its open files")
            except ShoalError as error:
                log.warning("cannot report %d closed files: %s", len(batch), error)
            finally:
                self.batches += 1
                self._sending.clear()
                self._wake_waiters()
            self._on_sent(batch)

    def _wake_waiters(self) -> None:
        sent, self._sent = self._sent, trio.Event()
        sent.set()
