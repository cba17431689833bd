"""The gateway's process: a client of the cluster, the operations, and the HTTP server."""

import logging
import re
from ipaddress import ip_address
from typing import Final

import trio

from shoalfs.base.errors import UserError
from shoalfs.base.limits import DIRTY_BYTES_DEFAULT
from shoalfs.client.client import AsyncClient
from shoalfs.process.heap import reuse_large_buffers
from shoalfs.s3.gateway import Gateway
from shoalfs.s3.http.server import HttpServer
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.s3.operations.table import Operations
from shoalfs.s3.served import ServedDirectory

log: Final = logging.getLogger("shoal.s3")

_BACKLOG: Final = 1024
_LISTEN: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([^:\[\]]*)):([0-9]{1,5})")


def parse_listen(text: str) -> tuple[str | None, int]:
    """Host and port of HOST:PORT; no host: all addresses of this machine. Raises UserError."""
    found = _LISTEN.fullmatch(text)
    if found is None or int(found[3]) > 65_535:
        raise UserError(f"--listen {text}: expected HOST:PORT, such as 127.0.0.1:9000")
    return found[1] or found[2] or None, int(found[3])


async def run(
    served: ServedDirectory,
    listen: str,
    master: bytes,
    domains: tuple[str, ...] = (),
    certificate: ServerCertificate | None = None,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until this is cancelled. Raises UserError, and OSError if there is no such directory or cluster."""
    parse_listen(listen)
    reuse_large_buffers(DIRTY_BYTES_DEFAULT)  # uploads that end together free as much
    async with served.connect() as files:  # its connections last until the requests in progress have ended
        await _serve(files, listen, master, domains, certificate, task_status)


async def _serve(
    files: AsyncClient,
    listen: str,
    master: bytes,
    domains: tuple[str, ...],
    certificate: ServerCertificate | None,
    task_status: trio.TaskStatus[None],
) -> None:
    operations = Operations(files)
    gateway = Gateway(files, master, operations.table, domains)
    await gateway.prepare()
    server = HttpServer(gateway, certificate=certificate)
    host, port = parse_listen(listen)
    try:
        listeners = await trio.open_tcp_listeners(port, host=host, backlog=_BACKLOG)
    except OSError as error:
        raise UserError(f"--listen {listen}: {error.strerror or error}: choose another address") from error
    for listener in listeners:
        address, bound, *_ = listener.socket.getsockname()
        log.info("serving http%s://%s:%d", "" if certificate is None else "s", address, bound)
        if certificate is None and not ip_address(address).is_loopback:
            log.warning("traffic is not encrypted: serve HTTPS with --tls-cert")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(operations.run)
        await server.serve(listeners, task_status=task_status)
