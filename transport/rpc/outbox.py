"""Queues the frames of one connection, and sends them with few system calls.

If few requests are in flight, a task hands its frame to the link itself, which saves a task switch. Otherwise the
frame is queued, and the writer task hands over all frames of one turn of the scheduler with one system call.
"""

from collections.abc import Callable

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import SEND_QUEUED_BYTES_MAX
from shoalfs.transport.wire.link import Link, Stalled, size_of


class Outbox:
    """``broken`` is called when the link fails; it must not raise. ``is_alive``: whether a peer that takes no bytes is
    worth waiting for. :meth:`run` is the writer task."""

    def __init__(self, link: Link, broken: Callable[[ShoalError], None], is_alive: Callable[[], bool]) -> None:
        self._link = link
        self._is_alive = is_alive
        self._broken = broken
        # Invariant: `_queued_bytes` is the size of `_queue`, plus `_link_bytes`, which were given to the link and are
        # not sent in full. The two counts of answer bytes say how much of each is answers.
        self._queue: list[Buffer] = []
        self._queued_bytes = 0
        self._queued_answer_bytes = 0
        self._link_bytes = 0
        self._link_answer_bytes = 0
        self._idle = trio.lowlevel.ParkingLot()  # the writer
        self._shrunk = trio.lowlevel.ParkingLot()

    @property
    def empty(self) -> bool:
        """Whether everything was handed to the carrier."""
        return self._queued_bytes == 0

    @property
    def backlogged(self) -> bool:
        """Whether more than SEND_QUEUED_BYTES_MAX is queued."""
        return self._queued_bytes > SEND_QUEUED_BYTES_MAX

    @property
    def unfetched(self) -> bool:
        """Whether the peer does not fetch its answers."""
        return self._queued_answer_bytes > SEND_QUEUED_BYTES_MAX

    def send(self, frame: list[Buffer], *, alone: bool, answer: bool = False) -> None:
        """Send a frame, or queue it. ``alone``: few requests are in flight, so hardly a frame would join this one.
        The buffers must not be changed afterwards."""
        if self._queued_bytes or not alone:
            self._queue += frame
            self._count(size_of(frame), answer)
            self._idle.unpark()
            return
        try:
            done = self._link.send_now(frame)
        except ShoalError as error:
            self._broken(error)
            return
        if not done:
            self._count(size_of(frame), answer)
            self._link_has_all()
            self._idle.unpark()

    def _count(self, size_bytes: int, answer: bool) -> None:
        self._queued_bytes += size_bytes
        self._queued_answer_bytes += size_bytes if answer else 0

    def _link_has_all(self) -> None:
        self._link_bytes = self._queued_bytes
        self._link_answer_bytes = self._queued_answer_bytes

    async def wait_shrunk(self) -> None:
        """Wait until some of the queue is sent, or :meth:`release` is called."""
        await self._shrunk.park()

    def release(self) -> None:
        """Wake all waiting tasks, because the connection has ended."""
        self._shrunk.unpark_all()

    async def _drain(self) -> None:
        while True:
            try:
                return await self._link.drain()
            except Stalled:
                if not self._is_alive():
                    raise

    async def run(self) -> None:
        try:
            while True:
                if not self._queued_bytes:
                    await self._idle.park()
                if self._link_bytes:
                    await self._drain()
                else:
                    batch, self._queue = self._queue, []
                    self._link_has_all()
                    if not self._link.send_now(batch):
                        await self._drain()
                self._queued_bytes -= self._link_bytes
                self._queued_answer_bytes -= self._link_answer_bytes
                self._link_bytes = self._link_answer_bytes = 0
                self._shrunk.unpark_all()
        except ShoalError as error:
            self._broken(error)
