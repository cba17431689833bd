"""Accepts connections and serves them: :func:`serve`. Callers also import the classes of connection.py from here."""

import logging
from contextlib import ExitStack
from functools import partial
from typing import Final, Never

import msgspec
import trio

from shoalfs.base.errors import PeerUnreachable, ProtocolViolation, ShoalError
from shoalfs.base.limits import PAYLOAD_IN_FLIGHT_BYTES_MAX
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import ip_of
from shoalfs.transport.rpc.connection import Connection, Reply
from shoalfs.transport.rpc.connection_limit import ServerFull, connections_max
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.port_reports import PortReports
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link import Link, Listener
from shoalfs.transport.wire.session import Hello

HELLO_TIMEOUT_MS: Final = 5_000
SPARE_CONNECTIONS: Final = 4_096  # beyond the limit: for handshakes, servers and operators
ACCEPT_PAUSE_MS: Final = 100  # pause after the process ran out of descriptors

__all__ = ["Connection", "Reply", "serve"]

log: Final = logging.getLogger("shoal.transport.rpc")


async def serve(
    carriers: Carriers,
    address: str,
    service: Service,
    hello: Hello,
    *,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> Never:
    """Listen on ``address`` and the further hosts of ``hello``, and serve until cancelled; then close all connections.

    Start it with ``await nursery.start(...)``, which returns the actual address once it listens. Raises UserError if it
    cannot listen, and whatever a handler raises that is not a ShoalError.
    """
    room = PayloadBudget(PAYLOAD_IN_FLIGHT_BYTES_MAX, service.further_bytes)
    counters, limit, served = service.counters, service.limit, set[Connection]()
    limit.most = connections_max()
    service.cipher_bits = carriers.cipher_bits if carriers.has_tls else service.cipher_bits

    async def serve_one(connection: Connection, name: str) -> None:
        await _serve_connection(connection, name, service)
        served.remove(connection)

    async def accept_all(listener: Listener) -> Never:
        while True:
            link = await _accept(listener, service)
            if len(served) >= limit.most + SPARE_CONNECTIONS:
                limit.note_refused(f"{len(served)} are open or in their handshake")
                link.close()
                continue
            counters["connections"] += 1
            offered = msgspec.structs.replace(hello, version=max(hello.version, service.oldest_version))
            connection = Connection(link, offered, service, room, dialler=False)
            served.add(connection)
            nursery.start_soon(serve_one, connection, link.name)

    with ExitStack() as stack:
        first, *others = await carriers.listen_all(address, hello.hosts, stack)
        stack.enter_context(REGISTRY.reading(service.metrics))
        if hello.takes_paths:
            reports = PortReports(service, {host: await ip_of(host) for host in hello.hosts})
            stack.enter_context(REGISTRY.reading(partial(reports.metrics, first.address)))
        async with trio.open_nursery() as nursery:
            for listener in others:
                nursery.start_soon(accept_all, listener)
            task_status.started(first.address)
            await accept_all(first)
    raise AssertionError("a server ends by being cancelled")


async def _accept(listener: Listener, service: Service) -> Link:
    while True:
        try:
            return await listener.accept()
        except OSError as error:  # out of descriptors or memory: some are free again when connections end
            service.counters["accepts_failed"] += 1
            service.limit.note_refused(str(error.strerror))
            log.warning("cannot accept on %s: %s", listener.address, error)
            await trio.sleep(ACCEPT_PAUSE_MS / 1000)


async def _serve_connection(connection: Connection, name: str, service: Service) -> None:
    counters = service.counters
    try:
        await connection.greet(HELLO_TIMEOUT_MS)
    except ServerFull as error:
        log.debug("closing %s: %s", name, error)
    except PeerUnreachable as error:  # for example a program that only checks whether the port answers
        counters["hellos_missing"] += 1
        log.debug("no hello: %s", error)
    except trio.TooSlowError:
        counters["hellos_missing"] += 1
        log.warning("closing %s: no hello within %d ms", name, HELLO_TIMEOUT_MS)
    except ShoalError as error:
        counters["frames_bad" if isinstance(error, ProtocolViolation) else "hellos_refused"] += 1
        log.warning("closing %s: %s", name, error)
    else:
        service.take_in(connection)
        if service.adopter is not None and service.adopter.adopt(connection):
            return
        service.limit.open += 1
        try:
            await connection.run()
        finally:
            service.limit.open -= 1
            service.accepted.discard(connection)
