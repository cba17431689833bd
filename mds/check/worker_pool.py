"""Checks, plans of repairs and paths, for operators: `shoal fsck`, `shoal fsck repair`.

They read all of the metadata, which takes a second for each 30,000 files or so, and the leader must go on answering. So
each is a process of its own (:mod:`shoalfs.mds.check.worker`). It reads this node's store as it was when the inspection
was opened, and works only when its next page is requested. It ends with its last page, when no request came for the
time of a lease, and with this process.

Until then the store writes an undo log for it, and its scratch files grow by the first version of each row that
changes; an inspection is ended before that fills the disk. The scratch directory is emptied at every start.
"""

import errno
import logging
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.errors import BadMessage, Overloaded, PosixError
from shoalfs.base.limits import CONTROL_BYTES_MAX, INSPECTION_LEASE_MS, INSPECTIONS_MAX, PATHS_MAX
from shoalfs.mds.check.worker import ERROR, LAST, LENGTH_BYTES, Task, framed
from shoalfs.mds.messages import (
    FIND_PATHS,
    OPEN_CHECK,
    PLAN_REPAIR,
    READ_CHECK,
    READ_PATHS,
    READ_PLANS,
    FindPaths,
    FoundPaths,
    Inspection,
    NamespaceChecked,
    OpenCheck,
    PlanRepair,
    ReadInspection,
    RepairPlans,
)
from shoalfs.mds.store.keys import U64_MAX
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.undo_log import FILE_BYTES, UndoLog
from shoalfs.process import large_files
from shoalfs.transport.rpc.service import Call, Service

log: Final = logging.getLogger("shoal.mds.worker_pool")

_SWEEP_SECONDS: Final = 5.0
_KILLED_SECONDS: Final = 5.0  # a killed process that waits for a disk is not waited for any longer
_NOTHING: Final[dict[type, bytes]] = {
    NamespaceChecked: msgspec.msgpack.encode(NamespaceChecked(False, 0, (), ())),
    RepairPlans: msgspec.msgpack.encode(RepairPlans((), False)),
    FoundPaths: msgspec.msgpack.encode(FoundPaths((), False)),
}


@dataclass(eq=False)
class _Running:
    """One inspection, with the process that works on it.

    ``page`` has the number and contents of the last page, kept in case its reply is lost. ``asking`` is held while the
    process works. ``has_ended``: no page follows.
    """

    number: int
    kind: type
    process: trio.Process
    until: float  # on trio's clock
    undo_log: UndoLog
    page: tuple[int, bytes] = (0, b"")
    has_ended: bool = False
    asking: trio.Lock = field(default_factory=trio.Lock)

    async def ask(self, message: bytes = b"") -> tuple[bytes, bool]:
        """The next page, and whether it is the last. Raises PosixError if there will be none. Cancelled: the process
        can take no further request."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        try:
            await self.process.stdin.send_all(framed(message))
            length = int.from_bytes(await _exactly(self.process.stdout, LENGTH_BYTES), "big")
            if not 0 < length <= 2 * CONTROL_BYTES_MAX:
                raise EOFError
            answer = await _exactly(self.process.stdout, length)
        except trio.BrokenResourceError, trio.ClosedResourceError, EOFError:
            raise PosixError(errno.EIO, "the process that checks the metadata has ended: see the log") from None
        if answer.startswith(ERROR):
            raise PosixError(errno.EIO, answer[1:].decode(errors="replace"))
        if self.undo_log.failure:  # this page may be of a mixture of states
            raise PosixError(
                errno.EIO, f"cannot keep the state that is checked: {self.undo_log.failure}: free some disk space"
            )
        return answer[1:], answer.startswith(LAST)


async def _exactly(stream: trio.abc.ReceiveStream, size_bytes: int) -> bytes:
    """Receive exactly ``size_bytes``. Raises EOFError."""
    parts = bytearray()
    while len(parts) < size_bytes:
        part = await stream.receive_some(size_bytes - len(parts))
        if not part:
            raise EOFError
        parts += part
    return bytes(parts)


class CheckWorkers:
    """Answers OPEN_CHECK, PLAN_REPAIR and FIND_PATHS, and what reads their pages. ``run`` must be running.
    ``directory`` is for its use alone."""

    def __init__(self, store: LmdbStore, path: Path, directory: Path) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        self._store = store
        self._path = path
        self._directory = directory
        self._running: dict[int, _Running] = {}
        self._opening = 0
        self._number = 0

    def install(self, service: Service, leading: Callable[[], Awaitable[None]]) -> None:
        """Add the methods for checks, repair plans and paths to the service.

        ``leading`` returns once this node leads and has all that was acknowledged, or raises.
        """

        async def check(call: Call, request: OpenCheck, payload: memoryview) -> Inspection:
            await leading()
            return await self._open(NamespaceChecked, Task())

        async def plan(call: Call, request: PlanRepair, payload: memoryview) -> Inspection:
            await leading()
            return await self._open(RepairPlans, Task(findings=request.findings))

        async def find(call: Call, request: FindPaths, payload: memoryview) -> Inspection:
            if len(request.inos) > PATHS_MAX or any(not 0 < ino <= U64_MAX for ino in request.inos):
                raise BadMessage(f"expected at most {PATHS_MAX} inodes")
            await leading()
            return await self._open(FoundPaths, Task(inos=request.inos))

        async def read_check(call: Call, request: ReadInspection, payload: memoryview) -> Any:
            return await self._read(NamespaceChecked, request)

        async def read_plans(call: Call, request: ReadInspection, payload: memoryview) -> Any:
            return await self._read(RepairPlans, request)

        async def read_paths(call: Call, request: ReadInspection, payload: memoryview) -> Any:
            return await self._read(FoundPaths, request)

        service.add(OPEN_CHECK, check)
        service.add(FIND_PATHS, find)
        service.add(READ_PATHS, read_paths)
        service.add(PLAN_REPAIR, plan)
        service.add(READ_CHECK, read_check)
        service.add(READ_PLANS, read_plans)

    async def run(self) -> None:
        """End inspections whose lease has expired; end all when cancelled."""
        try:
            while True:
                await trio.sleep(_SWEEP_SECONDS)
                now = trio.current_time()
                for running in [running for running in self._running.values() if running.until < now]:
                    log.warning("metadata check %d was aborted: its client stopped reading the results", running.number)
                    await self._end(running)
                for running in [running for running in self._running.values() if not running.has_ended]:
                    if self._store.lacks_disk() and running.undo_log.written_bytes > FILE_BYTES:
                        log.error(
                            "metadata check %d was aborted: the disk has no space for the state that it reads",
                            running.number,
                        )
                        await self._end(running)
        finally:
            for running in list(self._running.values()):
                await self._end(running)

    async def _open(self, kind: type, task: Task) -> Inspection:
        alive = sum(not running.has_ended for running in self._running.values())
        if alive + self._opening >= INSPECTIONS_MAX:
            raise Overloaded(f"{INSPECTIONS_MAX} checks are under way: wait until one of them is done")
        self._store.commit()  # the process must see all that was acknowledged
        self._number += 1
        number = self._number
        try:
            undo_log = UndoLog(self._directory / str(number))
        except OSError as error:
            raise PosixError(errno.EIO, f"no scratch files in {self._directory}: {error.strerror}") from error
        self._store.undo_logs.append(undo_log)
        self._opening += 1
        command = [sys.executable, "-P", "-m", "shoalfs.mds.check.worker", str(self._path), str(undo_log.directory)]
        try:
            process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            running = self._running[number] = _Running(number, kind, process, _lease(), undo_log)
        except BaseException:
            await self._drop(undo_log)
            raise
        finally:
            self._opening -= 1
        await self._ask(running, msgspec.msgpack.encode(task))
        return Inspection(number)

    async def _read(self, kind: type, request: ReadInspection) -> msgspec.Raw:
        """The page as the process encoded it."""
        running = self._known(kind, request.number)
        running.until = _lease()
        if request.page == 0:
            return msgspec.Raw(_NOTHING[kind])
        async with running.asking:
            number, page = running.page
            if request.page == number + 1 and not running.has_ended:
                self._known(kind, request.number)  # it may have been ended while this waited
                page, is_last = await self._ask(running)
                running.page = number + 1, page
                running.until = _lease()
                if is_last:
                    await self._end(running, keep_page=True)
            elif request.page != number:
                raise BadMessage(f"page {request.page} of inspection {request.number} is not the next one")
        return msgspec.Raw(page)

    def _known(self, kind: type, number: int) -> _Running:
        running = self._running.get(number)
        if running is None or running.kind is not kind:
            raise PosixError(errno.ESTALE, f"no inspection {number} on this node: start the check again")
        return running

    async def _ask(self, running: _Running, message: bytes = b"") -> tuple[bytes, bool]:
        try:
            return await running.ask(message)
        except BaseException:  # also when cancelled: the next request would get the reply that was not read
            await self._end(running)
            raise

    async def _end(self, running: _Running, *, keep_page: bool = False) -> None:
        """End an inspection and kill its process.

        With ``keep_page`` its last page can be read until its lease is over, or INSPECTIONS_MAX others have ended.
        """
        if not keep_page:
            self._running.pop(running.number, None)
        if running.has_ended:
            return
        running.has_ended = True
        running.process.kill()
        with trio.move_on_after(_KILLED_SECONDS, shield=True):
            await running.process.wait()
        for stream in (running.process.stdin, running.process.stdout):
            if stream is not None:
                with trio.CancelScope(shield=True):
                    await trio.aclose_forcefully(stream)
        self._store.forget_dead_readers()
        await self._drop(running.undo_log)
        ended = [number for number, other in self._running.items() if other.has_ended]
        for number in ended[:-INSPECTIONS_MAX]:
            del self._running[number]

    async def _drop(self, undo_log: UndoLog) -> None:
        """End the log, and remove all scratch files beside it: in a thread, because they may be large."""
        self._store.undo_logs.remove(undo_log)
        undo_log.close()
        with trio.move_on_after(_KILLED_SECONDS, shield=True):
            await trio.to_thread.run_sync(large_files.remove_scratch, undo_log.directory, abandon_on_cancel=True)


def _lease() -> float:
    return trio.current_time() + INSPECTION_LEASE_MS / 1000
