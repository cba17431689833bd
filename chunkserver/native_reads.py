"""NativeReads: hands the connections that are for reads only to native threads (chunkserver/native/server.h).

Python has greeted such a connection, and keeps it among the accepted ones. So a revoked certificate, enforced roles and
an upgrade close it like any other. Python also says what each may read and which disks there are, and books what the
threads have done: once a second, and whenever an operator asks.
"""

import errno
import logging
import os
import resource
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, Never

import trio

from shoalfs.base.errors import Overloaded, ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.chunkserver.client.messages import GET, GET_MANY
from shoalfs.chunkserver.gate import Gate
from shoalfs.chunkserver.native.interface import COUNTERS, ConnectionHandle, Extension, Report, add_timing, extension
from shoalfs.chunkserver.target.target import Target
from shoalfs.chunkserver.target.target_manager import TargetSet
from shoalfs.transport.carriers.bare_link import Bare
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.progress import NOTICE_MS
from shoalfs.transport.rpc.service import Service

READ_CONNECTIONS_MAX: Final = 16_384  # beside the ordinary ones, and within a quarter of the process's descriptors
SLOW_READER_MS: Final = 5_000  # while no thread is idle, a peer that takes nothing for longer is disconnected

_COLLECT_S: Final = 1.0
_PAUSE_S: Final = 0.05  # between two collections, however many connections end
_RECHECKS_MAX: Final = 64  # at a time

_log: Final = logging.getLogger("shoal.chunkserver.native")


class NativeReads:
    """Made by :func:`serving_natively`. It is the ``adopter`` of the service."""

    def __init__(
        self, native: Extension, service: Service, targets: TargetSet, gate: Gate | None, nursery: trio.Nursery
    ) -> None:
        self._native = native
        self._service = service
        self._targets = targets
        self._gate = gate
        self._nursery = nursery
        self._server, self._ended_fd = native.start()
        self._adopted: dict[ConnectionHandle, tuple[Connection, Bare]] = {}  # until its thread has let go of it
        self._rechecks: set[tuple[Target, ChunkId]] = set()
        self._has_warned = False
        self._adopted_max = min(READ_CONNECTIONS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
        self.in_flight = 0

    def adopt(self, connection: Connection) -> bool:
        peer = connection.peer
        if not peer.reads_only or peer.role not in GET.roles & GET_MANY.roles:
            return False
        try:
            return connection.hand_over(partial(self._take, connection))
        except Overloaded as error:
            self._service.counters["connections_refused"] += 1
            connection.close(str(error))
            return False
        except OSError as error:
            if not self._has_warned:
                _log.warning("Python serves the reads of %s, on one core: %s", connection, error.strerror)
            self._has_warned = True
            return False

    def _take(self, connection: Connection, bare: Bare) -> Callable[[], None]:
        if len(self._adopted) >= self._adopted_max:
            raise Overloaded("too many connections for reads")
        handle = self._native.adopt(bare.sock.fileno(), bare.session, bare.channel)
        self._adopted[handle] = connection, bare
        self._set_access(handle, connection.client_name)
        self._native.serve(self._server, handle)
        return partial(self._native.interrupt, handle)

    def apply_rules(self) -> None:
        """The gate has new rules."""
        for handle, (connection, _) in self._adopted.items():
            self._set_access(handle, connection.client_name)

    def _set_access(self, handle: ConnectionHandle, name: str) -> None:
        restriction = self._gate.restriction(name) if name and self._gate is not None else None
        key, serials = restriction or (b"", {})
        packed = b"".join(serial.to_bytes(8, "big") for serial in serials)
        self._native.set_access(handle, restriction is None, key, name, packed)

    def collect(self) -> None:
        self.in_flight = 0
        for fields in self._native.reports(self._server, SLOW_READER_MS):
            self._book(Report._make(fields))
        for target in self._targets.living.values():
            before = target.counters["native_gets"]
            failed = target.native.collect(target.counters) if target.native is not None else ()
            target.jobs.note(target.counters["native_gets"] - before)
            for chunk, offset, length in failed:
                if len(self._rechecks) < _RECHECKS_MAX and (target, chunk) not in self._rechecks:
                    self._rechecks.add((target, chunk))
                    self._nursery.start_soon(self._recheck, target, chunk, offset, length)

    def _book(self, report: Report) -> None:
        (connection, _), counters = self._adopted[report.connection], self._service.counters
        counters.update({name: count for name, count in zip(COUNTERS, report.counts, strict=True) if count})
        for method, timing in zip((GET.name, GET_MANY.name), report.timings, strict=True):
            if timing and REGISTRY.is_timing:
                add_timing(REGISTRY.served[method], timing)
                add_timing(connection.served, timing)
        if report.on_peer_ms >= NOTICE_MS:
            connection.progress.note_slow()
        if report.error == errno.EBADMSG:
            counters["frames_bad"] += 1
            _log.warning("closing the connection of %s: it is for reads, and a frame is no such request", connection)
        if report.error:
            connection.close(os.strerror(report.error))
            del self._adopted[report.connection]
            self._service.accepted.discard(connection)
        elif report.is_in_the_way:
            counters["slow_readers_closed"] += 1
            connection.close("it is slow, and others wait for its thread")
        else:
            self.in_flight += report.is_busy

    async def _recheck(self, target: Target, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> None:
        """Repeat a read that has failed in a native thread. Its client may have gone to another copy."""
        with suppress(ShoalError):  # the store has logged and counted what is wrong
            await target.get(chunk, offset_bytes, length_bytes)
        self._rechecks.remove((target, chunk))

    async def keep_collecting(self) -> Never:
        while True:
            with trio.move_on_after(_COLLECT_S):
                await trio.lowlevel.wait_readable(self._ended_fd)
                os.read(self._ended_fd, 8)
            self.collect()
            await trio.sleep(_PAUSE_S)

    async def follow_targets(self) -> Never:
        while True:
            disks = [target.native.handle for target in self._targets.living.values() if target.native is not None]
            self._native.set_disks(self._server, disks)
            await self._targets.changed.wait()

    def stop(self) -> None:
        for connection, _ in self._adopted.values():
            connection.close()
            self._service.accepted.discard(connection)
        trio.lowlevel.notify_closing(self._ended_fd)
        self._native.stop(self._server)
        self._adopted.clear()


@asynccontextmanager
async def serving_natively(service: Service, targets: TargetSet, gate: Gate | None) -> AsyncIterator[None]:
    """Native threads serve reads inside the ``with`` block. Listen only inside it."""
    reads = None
    try:
        async with trio.open_nursery() as nursery:
            service.adopter = reads = NativeReads(extension(), service, targets, gate, nursery)
            if gate is not None:
                gate.on_change = reads.apply_rules
            nursery.start_soon(reads.follow_targets)
            nursery.start_soon(reads.keep_collecting)
            yield
            nursery.cancel_scope.cancel()
    finally:
        service.adopter = None
        if reads is not None:
            reads.stop()
