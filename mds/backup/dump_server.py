"""Sends dumps to operators: `shoal dump`.

The leader writes the dump into a file, and sends what is there so far, piece by piece. There is one dump
at a time, removed once its last piece was read, or when no request came for the time of a lease. The
directory is emptied at every start.
"""

import errno
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import BadMessage, DamagedRecord, NotLeader, Overloaded, PosixError, ShoalError, StorageFailed
from shoalfs.base.ids import NO_SESSION, SessionId
from shoalfs.base.limits import DUMP_PIECE_BYTES
from shoalfs.mds.backup import dump_file
from shoalfs.mds.messages import (
    NOW,
    OPEN_DUMP,
    READ_DUMP,
    Command,
    DumpOffer,
    DumpPiece,
    Op,
    OpenDump,
    ReadDump,
    Upkeep,
    command_of,
)
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process import large_files
from shoalfs.transport.rpc.service import Call, Service

DUMP_LEASE_MS: Final = 60_000  # a dump is removed if no client reads from it for this long

log: Final = logging.getLogger("shoal.mds.dump_server")

_SWEEP_SECONDS: Final = 5.0
_PAUSE_SECONDS: Final = 0.05  # before an empty piece is sent, or a record is tried again
_RECORD_RETRIES: Final = 40

Submit = Callable[[SessionId, Sequence[Command]], Awaitable[object]]


@dataclass(slots=True)
class _Dump:
    number: int
    path: Path
    until: float  # on trio's clock
    is_wanted: bool = True
    is_done: bool = False
    failure: str = ""
    ended: trio.Event = field(default_factory=trio.Event)


class DumpServer:
    """Answers OPEN_DUMP and READ_DUMP; ``run`` must be running. ``directory`` is emptied first."""

    def __init__(self, store: LmdbStore, directory: Path) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        self._store = store
        self._directory = directory
        self._dump: _Dump | None = None
        self._number = 0
        self._nursery: trio.Nursery | None = None

    def install(self, service: Service, leading: Callable[[], Awaitable[None]], submit: Submit) -> None:
        """Add the methods that open and read a dump to the service.

        ``leading`` returns once this node leads and has all that was acknowledged, or raises.
        """

        async def handle_open(call: Call, request: OpenDump, payload: memoryview) -> DumpOffer:
            await leading()
            unrecorded = await _record(submit)
            return DumpOffer(self._open(), unrecorded)

        service.add(OPEN_DUMP, handle_open)
        service.add(READ_DUMP, self._read)

    async def run(self) -> None:
        """Write dumps, and remove those whose lease has expired, until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await self._sweep()
        finally:
            self._nursery = None

    async def _sweep(self) -> None:
        try:
            while True:
                await trio.sleep(_SWEEP_SECONDS)
                if self._dump is not None and self._dump.until < trio.current_time():
                    log.warning("dump %d was removed: it was not read before its lease expired", self._dump.number)
                    await self._remove(self._dump)
        finally:
            if self._dump is not None:
                self._dump.is_wanted = False  # a thread cannot be cancelled: it checks this

    def _open(self) -> int:
        if self._dump is not None or self._nursery is None:
            raise Overloaded("another dump is under way: wait until it was read")
        self._number += 1
        path = self._directory / f"{self._number}.jsonl"
        self._dump = _Dump(self._number, path, trio.current_time() + DUMP_LEASE_MS / 1000)
        self._nursery.start_soon(self._make, self._dump)
        return self._number

    async def _make(self, made: _Dump) -> None:
        """Write a dump. If that fails, its reader gets an error, and the node goes on."""
        try:
            await dump_file.in_thread(self._store, self._directory, partial(self._write, made))
        except (OSError, StorageFailed, DamagedRecord) as error:
            made.failure = f"the dump failed: {error}"
        finally:
            if made.failure:
                log.error("%s", made.failure)
            made.is_done = True
            made.ended.set()

    def _write(self, made: _Dump, source: dump_file.Source) -> None:
        with made.path.open("wb") as file:
            source.write(file, lambda: made.is_wanted)

    async def _read(self, call: Call, request: ReadDump, payload: memoryview) -> tuple[DumpPiece, bytes]:
        made = self._dump
        if made is None or made.number != request.number or request.offset_bytes < 0:
            raise BadMessage(f"no dump {request.number} on this node: start the dump again")
        made.until = trio.current_time() + DUMP_LEASE_MS / 1000
        is_done = made.is_done  # before reading: if it is true, the file is complete
        if made.failure:
            await self._remove(made)
            raise PosixError(errno.EIO, made.failure)
        data = await trio.to_thread.run_sync(_piece, made.path, request.offset_bytes)
        if not data and not is_done:
            await trio.sleep(_PAUSE_SECONDS)
        eof = is_done and len(data) < DUMP_PIECE_BYTES
        if eof:
            await self._remove(made)
        return DumpPiece(eof), data

    async def _remove(self, made: _Dump) -> None:
        made.is_wanted = False
        if self._dump is made:
            self._dump = None
        await made.ended.wait()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(large_files.remove, made.path)


async def _record(submit: Submit) -> str:
    """Have the chunks kept that the dump will name (`mds/redundancy/protected_garbage.py`). A log that takes no entries
    must not prevent a dump: then this returns the reason, for the operator, and otherwise nothing."""
    commands = [command_of(Op.SET_UPKEEP, Upkeep(dumped_ns=NOW))]
    try:
        for _ in range(_RECORD_RETRIES):
            with suppress(Overloaded):  # a busy leader goes on compacting
                await submit(NO_SESSION, commands)
                return ""
            await trio.sleep(_PAUSE_SECONDS)
        await submit(NO_SESSION, commands)
    except NotLeader:
        raise
    except ShoalError as error:
        log.warning("this dump is not recorded, so replaced chunks are not kept for it: %s: repeat it later", error)
        return str(error) or type(error).__name__
    return ""


def _piece(path: Path, offset_bytes: int) -> bytes:
    try:
        with path.open("rb") as file:
            return os.pread(file.fileno(), DUMP_PIECE_BYTES, offset_bytes)
    except FileNotFoundError:
        return b""  # not begun yet
