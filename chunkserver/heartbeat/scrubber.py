"""Reads everything that a target stores, again and again, and reports damage before a client needs the chunk.

One round goes through all chunks in the order of their ids, and verifies every byte against the record's hashes. The
metadata service checks that the record is the one that files use: inventories carry the hashes to it. A damaged chunk
stays where it is, until the service orders a good copy in its place.

A round takes the ordered period, but reads no faster than the ordered bytes per second. A round that an operator
requests runs at that speed, and replaces the one under way. While clients use the target, any round takes a tenth of
its time at most. The progress of a round is saved in the target's directory every minute, so that a restart continues
from there.
"""

import logging
from collections.abc import Callable
from typing import Final, Never

import msgspec
import trio

from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, TargetDown, TargetFull
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.store.target_dir import ScrubFile
from shoalfs.chunkserver.target.target import Target
from shoalfs.mds.messages import ScrubOrder, ScrubReport
from shoalfs.process.shared_timer import next_period

_log: Final = logging.getLogger("shoal.chunkserver.scrubber")
_CHUNKS_PER_STEP: Final = 64
_LOOK_S: Final = 0.5  # between checks whether a round is due, or a report can be made
_PAUSE_S: Final = 5.0  # after the target could not be read
_NOTE_S: Final = 60.0  # between two saves of the round's progress
_YIELD_FACTOR: Final = 9  # while clients use the target, a pause is so many times as long as the read before it
_HASTE_PERCENT: Final = 110  # of the speed that is needed, because more data may be stored meanwhile


def is_due(order: ScrubOrder, state: ScrubFile, now_ns: int) -> bool:
    """Whether a round should begin: one was requested, the last one began a period ago, or there was none."""
    if order.requested_ns != state.requested_ns:
        return True
    return not state.is_running and now_ns - state.began_ns >= order.period_ms * 1_000_000


def bytes_per_s(order: ScrubOrder, state: ScrubFile, used_bytes: int) -> float:
    """How fast a round reads."""
    gentle = used_bytes * _HASTE_PERCENT / 100 * 1000 / order.period_ms
    return float(order.bytes_per_s) if state.asked_for else min(float(order.bytes_per_s), max(1.0, gentle))


class Scrubber:
    """Scrubs one target. ``order``: what the metadata service wants, None while that is unknown. ``found`` reports a
    damaged chunk; False: later, too many wait."""

    def __init__(
        self,
        target: Target,
        order: Callable[[], ScrubOrder | None],
        found: Callable[[ChunkId], bool],
        now_ns: Callable[[], int],
    ) -> None:
        self._target = target
        self._order = order
        self._found = found
        self._now_ns = now_ns
        self._state = ScrubFile()

    @property
    def report(self) -> ScrubReport:
        state = self._state
        return ScrubReport(
            state.began_ns if state.is_running else 0,
            state.finished_ns,
            state.chunks,
            state.bytes,
            state.damaged,
            state.requested_ns,
        )

    async def run(self) -> Never:
        """Run round after round until cancelled, but none while the target is out of service. What cannot be read now,
        for lack of a descriptor for example, is tried again later."""
        is_known = False
        while True:
            if not self._target.failed:
                try:
                    if not is_known:
                        self._state, is_known = await self._target.read_scrub(), True
                    if (order := self._order()) is not None:
                        await self._scrub(order)
                except (TargetDown, TargetFull) as error:
                    _log.warning("%s: scrub paused: %s", self._target.path, error)
                    await trio.sleep(_PAUSE_S)
            await next_period(_LOOK_S)

    async def _scrub(self, order: ScrubOrder) -> None:
        """Begin a round if one is due, and continue the one that is under way."""
        if is_due(order, self._state, self._now_ns()):
            self._state = ScrubFile(
                is_running=True,
                asked_for=order.requested_ns != self._state.requested_ns,
                requested_ns=order.requested_ns,
                began_ns=self._now_ns(),
                finished_ns=self._state.finished_ns,
            )
        if self._state.is_running:
            await self._target.write_scrub(self._state)
            await self._go_on()

    async def _go_on(self) -> None:
        """Continue a round to its end. Returns early if another one was requested, or the target failed."""
        used_bytes = (await self._target.usage()).used_bytes
        note_at = trio.current_time() + _NOTE_S
        while (order := self._order()) is not None and not self._target.failed:
            if order.requested_ns != self._state.requested_ns:
                return
            began = trio.current_time()
            page = await self._target.chunks_after(ChunkId(self._state.after), _CHUNKS_PER_STEP)
            for chunk, _ in page:
                reading_s = trio.current_time()
                read_bytes = await self._verify(chunk)
                now_s = trio.current_time()
                if read_bytes is None:
                    await trio.sleep(_LOOK_S)
                    break
                began += read_bytes / bytes_per_s(order, self._state, used_bytes)
                yield_s = _YIELD_FACTOR * (now_s - reading_s) if self._target.jobs.is_busy else 0
                await self._pause_until(max(began, now_s + yield_s), order)
                if self._order() != order or trio.current_time() >= note_at:
                    break
            else:
                if len(page) < _CHUNKS_PER_STEP:
                    await self._finish()
                    return
            if trio.current_time() >= note_at:
                await self._target.write_scrub(self._state)
                note_at = trio.current_time() + _NOTE_S

    async def _pause_until(self, at: float, order: ScrubOrder) -> None:
        """Wait until then, or until another order comes: the pause after a chunk may take hours."""
        # No event is set for a new order.
        while (left_s := at - trio.current_time()) > 0 and self._order() == order:  # noqa: ASYNC110
            await trio.sleep(min(_LOOK_S, left_s))

    async def _finish(self) -> None:
        state = self._state = msgspec.structs.replace(self._state, is_running=False, finished_ns=self._now_ns())
        await self._target.write_scrub(state)
        _log.info("%s: verified %d chunks, %d damaged", self._target.path, state.chunks, state.damaged)

    async def _verify(self, chunk: ChunkId) -> int | None:
        """Read and verify one chunk, and report it if it is damaged.

        Returns how many bytes were read; None if the chunk is damaged and cannot be reported yet. A chunk that was
        deleted meanwhile is not damaged.
        """
        state, read_bytes, damaged = self._state, 0, 0
        try:
            read_bytes = (await self._target.verify(chunk, deep=True)).chunk_bytes
        except ChunkMissing:
            pass
        except ChunkCorrupt as error:
            if not self._found(chunk):
                return None
            _log.error("%s: %s", self._target.path, error)
            damaged = 1
        self._state = msgspec.structs.replace(
            state, after=chunk, chunks=state.chunks + 1, bytes=state.bytes + read_bytes, damaged=state.damaged + damaged
        )
        return read_bytes
