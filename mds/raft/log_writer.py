"""LogWriter: has a thread write and sync the journal's new records, one batch at a time.

The thread stays in C (`mds/raft/appender.c`), so it does not compete for the interpreter lock.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import outcome
import trio

from shoalfs.base.metrics.timings import Timing
from shoalfs.mds.raft.journal import Batch, Journal
from shoalfs.transport.rpc.reactor import Trigger

LOG_SYNC_MS_MAX: Final = 10_000  # a disk whose sync takes longer has failed: the node ends, and another can lead


class LogWriter:
    """Makes the journal's new records durable in the background.

    ``synced`` is called from a trigger whenever more of the journal is durable.
    """

    def __init__(self, journal: Journal, clock: Callable[[], float], synced: Callable[[], None]) -> None:
        self._journal = journal
        self._clock = clock
        self._synced = synced
        self._is_running = False
        self._batch: Batch | None = None  # with the thread
        self._began = -math.inf
        self._ticked_s = 0.0  # since then
        self._running = trio.CancelScope()
        self._thread_ended = trio.Event()
        self._result: outcome.Outcome[None] | None = None  # of the thread
        self.syncs = Timing()

    async def run(self) -> None:
        """Write the journal's records as they come, until cancelled.

        Raises JournalFailed, and what ``synced`` raises.
        """
        self._appender, self._token = self._journal.new_appender(), trio.lowlevel.current_trio_token()
        trio.lowlevel.start_thread_soon(self._appender.serve, self._deliver, "log writer")
        try:
            self._is_running = True
            self.wake()
            with self._running:
                await Trigger(self._written, self._appender.fileno()).run()
        finally:
            self._is_running = False
            self._appender.stop()
            del self._appender  # and its descriptor, once the thread has let go of it
            await self._join()

    def wake(self) -> None:
        """Begin to write the journal's new records, unless a write is under way: they follow when that has ended."""
        if self._batch is None and self._is_running and (batch := self._journal.take_batch()) is not None:
            self._batch, self._began, self._ticked_s = batch, self._clock(), 0.0
            self._appender.submit(*self._journal.job_of(batch))

    def tick(self, seconds: float) -> None:
        """Give up a write that takes LOG_SYNC_MS_MAX. This counts ticks, because time in which this process is stopped
        or starved says nothing about the disk."""
        if self._batch is not None:
            self._ticked_s += seconds
            if self._hangs():
                self._running.cancel()

    def _hangs(self) -> bool:
        return self._ticked_s * 1000 >= LOG_SYNC_MS_MAX

    def _written(self) -> None:
        if not self._appender.take_written() or self._hangs():
            return
        assert self._batch is not None
        self.syncs.add(self._clock() - self._began)
        self._journal.batch_written(self._batch)
        self._batch = None
        if self._journal.position > self._journal.durable_position:
            self.wake()  # first, so that the disk works while entries are applied
        self._synced()

    def _deliver(self, result: outcome.Outcome[None]) -> None:
        self._result = result
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._running.cancel)
            self._token.run_sync_soon(self._thread_ended.set)

    async def _join(self) -> None:
        """The journal must not be closed while the thread uses it, unless the disk hangs. Raises JournalFailed."""
        if not self._hangs():
            with trio.move_on_after(math.inf if self._batch is None else LOG_SYNC_MS_MAX / 1000, shield=True):
                await self._thread_ended.wait()
        if self._hangs() or self._result is None:
            raise self._journal.abandon_write()
        try:
            self._result.unwrap()
        except OSError as error:
            raise self._journal.failure(error) from error
