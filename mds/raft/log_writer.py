"""LogWriter: has a thread write and sync the journal's new records, one batch at a time."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NoReturn

import trio

from shoalfs.base.metrics.timings import Timing
from shoalfs.mds.raft.journal import Batch, Journal
from shoalfs.process.short_call import ShortCall

LOG_SYNC_MS_MAX: Final = 10_000  # a disk whose sync takes longer has failed: the node ends, and another can lead

_SHORT_SYNC_SECONDS: Final = 0.002


@dataclass(slots=True)
class _Write:
    batch: Batch
    began: float
    call: ShortCall[None]


class LogWriter:
    """``synced`` is called whenever more of the journal is durable."""

    def __init__(self, journal: Journal, clock: Callable[[], float], synced: Callable[[], None]) -> None:
        self._journal = journal
        self._clock = clock
        self._synced = synced
        self._write: _Write | None = None
        self._waiting = trio.CancelScope()  # for that write, or the last one
        self._ticked_s = 0.0  # since it began
        self._last_took_s = math.inf
        self._idle = trio.lowlevel.ParkingLot()  # has the task of `run`, unless that is busy or cancelled
        self.syncs = Timing()

    async def run(self) -> NoReturn:
        """Raises JournalFailed, and what ``synced`` raises."""
        while True:
            if (write := self._write or self._begin()) is None:
                await self._idle.park()
                continue
            # Shielded: the journal must not be closed while the thread uses it, unless the disk hangs.
            with trio.CancelScope(shield=True, deadline=self._waiting.deadline) as self._waiting:
                await write.call.result()
            if self._waiting.cancelled_caught:
                raise self._journal.abandon_write()
            self._end(write)

    def wake(self) -> None:
        """The journal has new records."""
        self._idle.unpark()

    def sync_briefly(self) -> None:
        """As :meth:`wake`, but wait for a fast disk without a task switch. A write that fails or takes long is left to
        :meth:`run`."""
        write = self._begin() if self._idle and self._last_took_s < _SHORT_SYNC_SECONDS else None
        if write is not None and write.call.succeeds_within(_SHORT_SYNC_SECONDS):
            self._end(write)
        else:
            self.wake()

    def tick(self, seconds: float) -> None:
        """Give up a write that takes LOG_SYNC_MS_MAX. This counts ticks, because time in which this process is stopped
        or starved says nothing about the disk."""
        self._ticked_s += seconds
        if self._ticked_s * 1000 >= LOG_SYNC_MS_MAX:
            self._waiting.cancel()

    def end_ticks(self) -> None:
        """The node ends, and must not wait for a disk that hangs."""
        self._waiting.deadline = trio.current_time() + LOG_SYNC_MS_MAX / 1000

    def _begin(self) -> _Write | None:
        if (batch := self._journal.take_batch()) is not None:
            self._ticked_s = 0.0
            self._write = _Write(batch, self._clock(), ShortCall(partial(self._journal.write, batch)))
        return self._write

    def _end(self, write: _Write) -> None:
        self._write, self._last_took_s = None, self._clock() - write.began
        self.syncs.add(self._last_took_s)
        self._journal.batch_written(write.batch)
        self._synced()
