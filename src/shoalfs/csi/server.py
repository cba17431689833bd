"""gRPC on a Unix socket: serving calls, and making them. The only module that knows grpcio.

grpcio has threads of its own, and each call runs in one of them.
"""

import logging
import os
import socket
import stat
import threading
import urllib.parse
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

# grpcio reads them when it is loaded. Our children run other programs at once, so it need not prepare for forks.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

import grpc
import trio

from shoalfs.base.errors import UserError, leaves
from shoalfs.base.printable import printable
from shoalfs.csi import encoding
from shoalfs.csi.messages import Call, Message
from shoalfs.csi.refusal import Code, Refusal, invalid, refusal_of

log: Final = logging.getLogger("shoal.csi")

_CALLS_MAX: Final = 32  # at one time, of those that may wait
_SPARE_THREADS: Final = 4  # for all others, so that a busy driver is not taken for a dead one
_REQUEST_BYTES_MAX: Final = 1 << 20
_ERROR_CHARS_MAX: Final = 600  # it travels in a header, escaped
_GRACE_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Route:
    call: Call[Any, Any]
    handler: Callable[[Any], Any]


def route[Request: Message, Reply: Message](call: Call[Request, Reply], handler: Callable[[Request], Reply]) -> Route:
    return Route(call, handler)


@asynccontextmanager
async def serving(path: str, routes: Iterable[Route]) -> AsyncIterator[None]:
    """Serve at the socket ``path`` while the block runs. Calls that are in progress then are finished, and answered
    if that takes some seconds at most. Raises UserError, OSError."""
    _check_free(path)
    room = threading.Semaphore(_CALLS_MAX)
    threads = ThreadPoolExecutor(_CALLS_MAX + _SPARE_THREADS, "csi")
    server = grpc.server(threads, options=[("grpc.max_receive_message_length", _REQUEST_BYTES_MAX)])
    for each in routes:
        handler: Any = grpc.unary_unary_rpc_method_handler(partial(_answer, each, room))
        server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(each.call.service, {each.call.name: handler})]
        )
    try:
        server.add_insecure_port(_target(path))
    except RuntimeError as error:
        raise UserError(f"csi: {path}: cannot listen there: use a socket in a writable directory") from error
    server.start()
    log.info("serving unix://%s", path)
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(server.stop(_GRACE_S).wait)
            await trio.to_thread.run_sync(threads.shutdown)


def _target(path: str) -> str:
    return f"unix://{urllib.parse.quote(path)}"


def _check_free(path: str) -> None:
    """Raise UserError if a process serves at this path.

    grpcio removes any socket that is in its way, also that of a server that runs.
    """
    if is_served(path):
        raise UserError(f"csi: {path}: another process serves there: end it, or name another socket")


def is_served(path: str) -> bool:
    """Whether a process listens at the socket ``path``. Raises UserError, OSError."""
    with suppress(FileNotFoundError, ConnectionRefusedError), socket.socket(socket.AF_UNIX) as probe:
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise UserError(f"csi: {path}: exists and is not a socket: use a different path")
        probe.connect(path)
        return True
    return False


def _answer(route: Route, room: threading.Semaphore, data: bytes, context: grpc.ServicerContext) -> bytes:
    """Requests are never logged: mount options may be secrets."""
    name, subject = route.call.name, ""
    try:
        try:
            request = encoding.decode(data, route.call.request)
        except ValueError as error:
            raise invalid(f"the request cannot be read: {error}") from error
        if not request.__struct_fields__:
            return encoding.encode(route.handler(request))
        subject = printable(getattr(request, "volume_id", "") or getattr(request, "name", ""))[:200]
        if not room.acquire(blocking=False):
            raise Refusal(Code.UNAVAILABLE, f"{_CALLS_MAX} calls are in progress: try again")
        try:
            reply = encoding.encode(route.handler(request))
        finally:
            room.release()
    except Exception as error:
        refusal = refusal_of(next(iter(leaves(error))))
        if refusal is None:
            log.exception("%s %s: internal error", name, subject)
            refusal = Refusal(Code.INTERNAL, f"internal error of the driver ({type(error).__name__}): read its log")
        text = printable(str(refusal))[:_ERROR_CHARS_MAX]
        log.warning("%s %s: %s: %s", name, subject, refusal.code.name, text)
        context.abort(grpc.StatusCode[refusal.code.name], text)
    log.log(logging.DEBUG if route.call.reply.__struct_fields__ else logging.INFO, "%s %s: done", name, subject)
    return reply


def ask[Request: Message, Reply: Message](
    path: str, call: Call[Request, Reply], request: Request, timeout_s: float
) -> Reply:
    """Make one call to the server at the socket ``path``. Raises Refusal."""
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]  # no memory of failed attempts
    with grpc.insecure_channel(_target(path), options) as channel:
        send: Any = channel.unary_unary(f"/{call.service}/{call.name}")
        try:
            return encoding.decode(send(encoding.encode(request), timeout=timeout_s), call.reply)
        except grpc.RpcError as error:
            raise Refusal(Code.__members__.get(error.code().name, Code.UNAVAILABLE), error.details() or "") from error
