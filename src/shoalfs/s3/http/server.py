"""Accepts connections, as many at a time as the limits allow, and ends them in order."""

import errno
import logging
import os
import secrets
import socket
from collections.abc import Sequence
from itertools import count
from typing import Final

import trio

from shoalfs.s3.http.connection import Connection, Handler
from shoalfs.s3.http.slots import Connections
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.s3.http.tls_stream import TlsStream
from shoalfs.s3.limits import Limits

log: Final = logging.getLogger("shoal.s3.http")

_HANDSHAKE_S: Final = 10.0
_TCP_NOTSENT_LOWAT: Final = 25  # linux/tcp.h; conda's Pythons lack it
_UNSENT_BYTES: Final = 512 * 1024  # in the kernel; with trio's 16 KiB a download wakes the loop all the time
_PAUSE_S: Final = 0.1
_SHORT_OF: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class HttpServer:
    """Serves ``handler`` on listeners, with TLS if there is a certificate."""

    def __init__(
        self, handler: Handler, limits: Limits | None = None, certificate: ServerCertificate | None = None
    ) -> None:
        self._handler = handler
        self._limits = limits or Limits()
        self._certificate = certificate
        self._connections = Connections()
        self._slots = trio.Semaphore(self._limits.connections)
        self._name = secrets.token_hex(2).upper()  # distinguishes the requests of several gateways
        self._numbers = count(1)

    async def serve(
        self, listeners: Sequence[trio.SocketListener], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until this is cancelled. Then requests in progress get a moment to finish."""
        limits = self._limits
        async with trio.open_nursery() as nursery:
            connections: trio.Nursery = await nursery.start(self._hold)
            connections.start_soon(self._connections.run, min(limits.idle_s, limits.silence_s))
            try:
                async with trio.open_nursery() as accepting:
                    for listener in listeners:
                        accepting.start_soon(self._accept, listener, connections)
                    task_status.started()
            finally:
                for listener in listeners:
                    listener.socket.close()
                self._connections.end()
                with trio.move_on_after(self._limits.end_s, shield=True):
                    while len(connections.child_tasks) > 1:  # noqa: ASYNC110 - a nursery has no event for that
                        await trio.sleep(0.01)
                connections.cancel_scope.cancel()

    async def _hold(self, *, task_status: trio.TaskStatus[trio.Nursery]) -> None:
        """Hold the connections' tasks out of reach of the cancellation that ends the server."""
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as connections:
                task_status.started(connections)
                await trio.sleep_forever()

    async def _accept(self, listener: trio.SocketListener, connections: trio.Nursery) -> None:
        while True:
            try:
                stream = await listener.accept()
            except OSError as error:
                if error.errno not in _SHORT_OF:
                    raise
                log.warning("cannot accept a connection: %s", os.strerror(error.errno))
                await trio.sleep(_PAUSE_S)
                continue
            try:
                await self._take_slot()
            except trio.Cancelled:
                stream.socket.close()
                raise
            connections.start_soon(self._serve_one, stream)

    async def _take_slot(self) -> None:
        try:
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            with self._connections.making_room():
                await self._slots.acquire()

    async def _serve_one(self, stream: trio.SocketStream) -> None:
        name = f"{self._name}{next(self._numbers):08X}"
        try:
            stream.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
            with self._connections.slot() as slot:
                served: trio.abc.HalfCloseableStream = stream
                if self._certificate is not None:
                    served = encrypted = TlsStream(stream, self._certificate.context)
                    with slot.idle(_HANDSHAKE_S):
                        await encrypted.handshake()
                await Connection(served, self._handler, self._limits, slot, name).serve()
        except trio.BrokenResourceError as error:
            log.debug("%s: no TLS connection: %s", name, error)
        except Exception:
            log.exception("%s: the connection failed", name)
        finally:
            stream.socket.close()
            self._slots.release()
