"""The process of `shoal ui`: its address, its connection to the cluster, and the HTTP server."""

import re
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import UserError
from shoalfs.cli.output import print_line
from shoalfs.cli.ui.site import Access
from shoalfs.cli.ui.sites import Sites
from shoalfs.cli.ui.watch import Named
from shoalfs.host.connection import Reach
from shoalfs.process.config import HostPort
from shoalfs.process.new_file import new_file
from shoalfs.s3.http.server import HttpServer
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.s3.limits import Limits

_LIMITS: Final = Limits(connections=200, end_s=0.0)
_ADDRESS: Final = re.compile(r"https?://[^/]+:([0-9]{1,5})/([\w-]{32})/\n", re.ASCII)


@dataclass(frozen=True)
class Options:
    """As those of the command."""

    listen: HostPort
    hosts: Sequence[str]
    certificate: ServerCertificate | None
    address_file: str | None
    on_demand: bool
    cluster: Named
    covers_all: bool = True  # filesystems


async def run(reach: Reach, options: Options, *, task_status: trio.TaskStatus[None]) -> None:
    """Serve until cancelled, also while the cluster is down. Raises UserError."""
    port, secret = _saved(options.address_file)
    listeners = None
    if port and not options.listen.port:
        with suppress(UserError):
            listeners = await _listen(options, port)
        if listeners is None:
            secret = ""  # open pages have sent it to the program that has the port now
    listeners = listeners or await _listen(options, options.listen.port)
    bound, port, *_ = listeners[0].socket.getsockname()
    own = socket.gethostname() if ip_address(bound).is_unspecified else options.listen.host
    hosts = [host.lower() for host in (*options.hosts, own, "localhost", "127.0.0.1", "::1")]
    access = Access(secret or secrets.token_urlsafe(24), "https" if options.certificate else "http", hosts)
    host = f"[{hosts[0]}]" if ":" in hosts[0] else hosts[0]
    async with trio.open_nursery() as nursery:
        sites = Sites(access, options.cluster)
        await nursery.start(partial(sites.run, reach, covers_all=options.covers_all))
        _announce(f"{access.scheme}://{host}:{port}/{access.secret}/", options.address_file)
        if not options.on_demand:
            sites.is_wanted.set()
        server = HttpServer(sites, _LIMITS, options.certificate)
        await server.serve(listeners, task_status=task_status)


async def _listen(options: Options, port: int) -> list[trio.SocketListener]:
    try:
        found = await trio.socket.getaddrinfo(options.listen.host, port, type=socket.SOCK_STREAM)
        address = str(found[0][4][0])
        if options.certificate is None and not ip_address(address).is_loopback:
            raise UserError(
                f"--listen {options.listen}: other machines could read the secret: add --tls-cert and --tls-key, or "
                "listen on 127.0.0.1 and use `ssh -L`"
            )
        return await trio.open_tcp_listeners(port, host=address)
    except (OSError, UnicodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not the name of a host"
        raise UserError(f"--listen {options.listen}: {why}: choose another address") from error


def _saved(path: str | None) -> tuple[int, str]:
    """The port and the secret of the last run; 0 and empty if there was none."""
    text = ""
    if path is not None:
        with suppress(FileNotFoundError), open(path, encoding="utf-8", errors="replace") as file:
            text = file.read(1024)
    if found := _ADDRESS.fullmatch(text):
        return int(found[1]), found[2]
    if text:
        raise UserError(f"--address-file {path}: holds something else: remove it, or name another file")
    return 0, ""


def _announce(address: str, path: str | None) -> None:
    """Print the page's address, or write it to a file: then the secret stays out of the output, which is a log."""
    if path is None:
        print_line(address)
        return
    with new_file(Path(path).parent, Path(path).name) as new:
        new.file.write(f"{address}\n".encode())
        new.finish(Path(path), durable=False)
    print_line(f"the address of the page is in {path}")
