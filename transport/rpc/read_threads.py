"""ReadThreads: hands the connections that are for reads only to native threads (transport/rpc/read_server.h).

Python has greeted such a connection, and keeps it among the accepted ones. So a revoked certificate, enforced roles and
an upgrade close it like any other. Python also books what the threads have done: once a second, and whenever an
operator asks.
"""

import errno
import logging
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Never

import trio

from shoalfs.base.errors import Overloaded
from shoalfs.base.method import AnyMethod
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.carriers.bare_link import Bare
from shoalfs.transport.native.serving import COUNTERS, ConnectionHandle, Report, Serving, Started, add_timing
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.connection_limit import affordable_connections
from shoalfs.transport.rpc.progress import NOTICE_MS
from shoalfs.transport.rpc.service import Service

SLOW_READER_MS: Final = 5_000  # while no thread is idle, a peer that takes nothing for longer is disconnected

_COLLECT_S: Final = 1.0
_PAUSE_S: Final = 0.05  # between two collections, however many connections end

_log: Final = logging.getLogger("shoal.transport.reads")


class ReadThreads:
    """The base of a service's ``adopter``. ``methods``: those that the threads answer, in the extension's order."""

    def __init__(self, native: Serving, started: Started, service: Service, methods: Sequence[AnyMethod]) -> None:
        self._serving = native
        self._service = service
        self._methods = methods
        self._server, self._ended_fd = started
        self._adopted: dict[ConnectionHandle, tuple[Connection, Bare]] = {}  # until its thread has let go of it
        self._has_warned = False
        self._adopted_max = affordable_connections()
        self.in_flight = 0

    def adopt(self, connection: Connection) -> bool:
        peer = connection.peer
        if not peer.reads_only or any(peer.role not in method.roles for method in self._methods):
            return False
        try:
            return connection.hand_over(partial(self._take, connection))
        except Overloaded as error:
            self._service.limit.note_refused(str(error))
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
        handle = self._serving.adopt(bare.sock.fileno(), bare.session, bare.channel)
        self._adopted[handle] = connection, bare
        self._set_access(handle, connection.client_name)
        self._serving.serve(self._server, handle)
        return partial(self._serving.interrupt, handle)

    def _set_access(self, handle: ConnectionHandle, name: str) -> None:
        """Set what a connection may read, by its ``client_name``, before it is served."""

    def collect(self) -> None:
        self.in_flight = 0
        for fields in self._serving.reports(self._server, SLOW_READER_MS):
            self._book(Report._make(fields))

    def _book(self, report: Report) -> None:
        (connection, _), counters = self._adopted[report.connection], self._service.counters
        counters.update({name: count for name, count in zip(COUNTERS, report.counts, strict=True) if count})
        for method, timing in zip(self._methods, report.timings, strict=False):
            if timing and REGISTRY.is_timing:
                add_timing(REGISTRY.served[method.name], timing)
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

    async def keep_collecting(self) -> Never:
        while True:
            with trio.move_on_after(_COLLECT_S):
                await trio.lowlevel.wait_readable(self._ended_fd)
                os.read(self._ended_fd, 8)
            self.collect()
            await trio.sleep(_PAUSE_S)

    def stop(self) -> None:
        for connection, _ in self._adopted.values():
            connection.close()
            self._service.accepted.discard(connection)
        trio.lowlevel.notify_closing(self._ended_fd)
        self._serving.stop(self._server)
        self._adopted.clear()
