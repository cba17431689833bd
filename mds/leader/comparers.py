"""The processes that compare large inventories with the metadata, so that the leader's thread only passes them on.

Comparing reads a row for each copy, from the disk if the store is larger than memory. Each process
(:mod:`shoalfs.mds.leader.compare_worker`) reads this node's store. It starts with its first work, and ends when it has
had none for a while. Nothing depends on one: a part that it has not answered is asked for again, and after a failure
the leader's thread compares by itself for some time, at its slower pace.

Hashes over ranges of chunks would not save this work: a target rightly holds garbage and uncommitted chunks too, so
most ranges would differ.
"""

import fcntl
import logging
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.limits import CONTROL_BYTES_MAX
from shoalfs.base.machine_processors import processors
from shoalfs.mds.leader.compare_worker import LENGTH_BYTES, framed
from shoalfs.mds.leader.heartbeats import Compared
from shoalfs.mds.redundancy.used_chunks import Difference, InventoryPart
from shoalfs.mds.store.lmdb_store import LmdbStore

log: Final = logging.getLogger("shoal.mds.comparers")

PROCESSES_MAX: Final = 4  # they compare more than the leader's thread has time to pass on
WAITING_MAX: Final = 32  # heartbeats, each of 2 MB at most
ANSWER_S: Final = 120.0  # a process that takes longer for one heartbeat is ended
FAILED_S: Final = 60.0  # none is started for this long after a failure
IDLE_S: Final = 300.0

_WAITING_EACH: Final = 2  # for each process; more are not asked for
_KILLED_S: Final = 5.0  # a killed process that waits for a disk is not waited for any longer
_decode_answers: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_answer: Final = msgspec.msgpack.Decoder(Difference | str).decode


class _Work(NamedTuple):
    parts: Sequence[InventoryPart]
    compared: Compared


class Comparers:
    """A pool of processes that compare inventories with ``store``, which lies at ``path``. ``run`` must be running."""

    def __init__(self, store: LmdbStore, path: Path) -> None:
        self._store = store
        self._command = [sys.executable, "-P", "-m", "shoalfs.mds.leader.compare_worker", str(path)]
        self._processes = max(1, min(PROCESSES_MAX, processors() // 2))
        self._waiting: deque[_Work] = deque()
        self._idle = trio.lowlevel.ParkingLot()  # of tasks with a process
        self._resting = trio.lowlevel.ParkingLot()  # of those without
        self._failed_until = -FAILED_S
        self._complaint = ""  # as logged last

    @property
    def works(self) -> bool:
        return trio.current_time() >= self._failed_until

    def has_room(self, *, awaited: bool) -> bool:
        """Whether more parts should be asked for. Those that are ``awaited`` crowd out the others."""
        return len(self._waiting) < _WAITING_EACH * self._processes * (2 if awaited else 1)

    def begin(self, parts: Sequence[InventoryPart], compared: Compared) -> bool:
        """Queue parts of an inventory; ``compared`` is called later, once for each. Returns False if too many wait."""
        if len(self._waiting) >= WAITING_MAX:
            return False
        self._waiting.append(_Work(parts, compared))
        (self._idle or self._resting).unpark()
        return True

    async def run(self) -> None:
        """Keep the processes working until cancelled, which ends them all."""
        async with trio.open_nursery() as nursery:
            for _ in range(self._processes):
                nursery.start_soon(self._keep_process)

    async def _keep_process(self) -> None:
        while True:
            while not self._waiting:
                await self._resting.park()
            try:
                await self._one_process()
            except (OSError, EOFError, trio.BrokenResourceError, trio.TooSlowError) as error:
                log.warning(
                    "the worker process that compares inventories has failed, so the server compares them itself "
                    "for a while: %r",
                    error,
                )
                self._failed_until = trio.current_time() + FAILED_S
                while self._waiting:
                    self._give_up(self._waiting.popleft())

    async def _one_process(self) -> None:
        """Run one process until it has been idle for long. Raises if it fails."""
        # In a session of its own, because an interrupt from the terminal is for the service.
        process = await trio.lowlevel.open_process(
            self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        )
        requests, answers = process.stdin, process.stdout
        assert isinstance(requests, trio.lowlevel.FdStream)
        assert answers is not None
        try:
            with suppress(OSError):  # then a request takes several writes
                fcntl.fcntl(requests.fileno(), fcntl.F_SETPIPE_SZ, CONTROL_BYTES_MAX)
            while (work := await self._next_work()) is not None:
                try:
                    self._store.commit()  # the process must see each chunk that is in use by now
                    with trio.fail_after(ANSWER_S):
                        await requests.send_all(framed(work.parts))
                        answer = await _receive(answers)
                except Exception:
                    self._give_up(work)
                    raise
                await self._hand_over(work, answer)
        finally:
            process.kill()
            with trio.move_on_after(_KILLED_S, shield=True):
                await requests.aclose()
                await answers.aclose()
                await process.wait()
            self._store.forget_dead_readers()

    async def _next_work(self) -> _Work | None:
        with trio.move_on_after(IDLE_S):
            while not self._waiting:
                await self._idle.park()
        return self._waiting.popleft() if self._waiting else None

    async def _hand_over(self, work: _Work, answers: bytearray) -> None:
        for at, encoded in enumerate(_decode_answers(answers)):
            found = self._difference(encoded)
            with self._store.read() as txn:
                work.compared(txn, at, found)
            if found is not None and (found.missing or found.others):
                await trio.lowlevel.checkpoint()  # thousands of them take milliseconds

    def _difference(self, encoded: msgspec.Raw) -> Difference | None:
        answer: Difference | str = _decode_answer(encoded)
        if isinstance(answer, Difference):
            return answer
        if answer != self._complaint:
            log.error("a part of an inventory cannot be compared: %s: run shoal fsck", answer)
        self._complaint = answer
        return None

    def _give_up(self, work: _Work) -> None:
        with self._store.read() as txn:
            for at in range(len(work.parts)):
                work.compared(txn, at, None)


async def _receive(stream: trio.abc.ReceiveStream) -> bytearray:
    """The one message that is on its way. Raises EOFError."""
    frame = bytearray()
    while len(frame) < LENGTH_BYTES + int.from_bytes(frame[:LENGTH_BYTES], "big"):
        more = await stream.receive_some()
        if not more:
            raise EOFError("it has ended")
        frame += more
    return frame[LENGTH_BYTES:]
