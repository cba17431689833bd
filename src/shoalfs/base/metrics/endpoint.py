"""Serves ``GET /metrics`` in the event loop, where the values are consistent. One request for each connection.

Any client that reaches the port may send requests, so the cost of each is bounded: its size, its time, the number of
connections, and how often the text is made. The server of prometheus-client 0.27 bounds none of these: 200 silent
connections still had 200 threads after 12 s. And it would read the values from those threads.
"""

import errno
import http.client
import io
import logging
import socket
from contextlib import suppress
from http import HTTPStatus
from math import inf
from typing import Final

import trio

from shoalfs.base.errors import UserError
from shoalfs.base.metrics.exposition import render
from shoalfs.base.metrics.registry import Registry

log: Final = logging.getLogger("shoal.base.metrics.endpoint")

HEAD_BYTES_MAX: Final = 8_192
CONNECTIONS_MAX: Final = 16  # one more ends the oldest, so that idle ones cannot keep Prometheus out
EXCHANGE_S: Final = 10.0  # for request and answer; Prometheus waits as long by default
PAUSE_S: Final = 0.1  # between two texts
_IP_FREEBIND: Final = 15  # ip(7)


async def serve(
    registry: Registry,
    host: str,
    port: int,
    *,
    may_be_absent: bool = False,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled; reports the port once it listens. Raises UserError if it cannot listen.
    ``may_be_absent``: the machine may get the address later, when its port has a link."""
    try:
        listeners = await _listen(host, port, may_be_absent=may_be_absent)
    except (OSError, UnicodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not the name of a host"
        raise UserError(
            f"metrics: cannot listen on port {port} of {host}: {why}: give each process of this machine its own "
            "address in the key metrics (a mount: -o metrics=HOST:PORT)"
        ) from error
    port = listeners[0].socket.getsockname()[1]
    log.info("metrics are served on port %d of %s, at /metrics", port, host)
    task_status.started(port)
    await trio.serve_listeners(_Endpoint(registry).exchange, listeners)


async def _listen(host: str, port: int, *, may_be_absent: bool) -> list[trio.SocketListener]:
    try:
        return await trio.open_tcp_listeners(port, host=host)
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL or not may_be_absent:
            raise
    log.warning("metrics: this machine lacks the address %s now: check its port, or the key metrics", host)
    family, kind, _, _, address = (await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))[0]
    with trio.socket.socket(family, kind) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        await sock.bind(address)
        sock.listen()
        return [trio.SocketListener(sock.dup())]


class _Endpoint:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._open: list[trio.CancelScope] = []  # the oldest first
        self._rendering = trio.Lock()
        self._rendered_at = -inf

    async def exchange(self, stream: trio.SocketStream) -> None:
        with trio.move_on_after(EXCHANGE_S) as scope, suppress(trio.BrokenResourceError):
            self._open.append(scope)
            for oldest in self._open[:-CONNECTIONS_MAX]:
                oldest.cancel()
            try:
                await stream.send_all(await self._answer(await _receive_head(stream)))
            finally:
                self._open.remove(scope)

    async def _answer(self, head: bytes) -> bytes:
        lines = io.BytesIO(head)
        try:
            method, target, _ = lines.readline().split()
            accept = " ".join(http.client.parse_headers(lines).get("Accept", "").split())
        except ValueError, http.client.HTTPException:
            return _response(HTTPStatus.BAD_REQUEST)
        if method != b"GET":
            return _response(HTTPStatus.METHOD_NOT_ALLOWED)
        if target.partition(b"?")[0] != b"/metrics":
            return _response(HTTPStatus.NOT_FOUND)
        async with self._rendering:
            await trio.sleep_until(self._rendered_at + PAUSE_S)
            try:
                return _response(HTTPStatus.OK, *await render(self._registry.collect(), accept))
            except Exception as error:  # sources only read, so the process can go on with its work
                log.error("the metrics cannot be collected: %s: %s", type(error).__name__, error)
                log.debug("traceback:", exc_info=error)
                return _response(HTTPStatus.INTERNAL_SERVER_ERROR, body=b"the log of this process says why\n")
            finally:
                self._rendered_at = trio.current_time()


async def _receive_head(stream: trio.SocketStream) -> bytes:
    """Request line and headers; empty if they are too long or not complete."""
    head = b""
    while b"\r\n\r\n" not in head:
        if len(head) == HEAD_BYTES_MAX or not (more := await stream.receive_some(HEAD_BYTES_MAX - len(head))):
            return b""
        head += more
    return head


def _response(status: HTTPStatus, content_type: str = "text/plain", body: bytes = b"expected GET /metrics\n") -> bytes:
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
        "Allow: GET\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body
