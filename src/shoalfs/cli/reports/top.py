"""Polls all servers for `shoal top`, and prints their load. It continues while servers fail."""

import itertools
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.output import Format, console, print_json, print_line, print_table
from shoalfs.cli.readable import cell
from shoalfs.cli.reports.rates import Sample, Server, between
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import ask_status, machines_of
from shoalfs.mds.messages import CHUNKSERVER, MDS, MdsStatus, TargetState
from shoalfs.transport.wire.link_status import ACTIVITY, Activity, GetActivity

_ASK_MS: Final = 2_000
_OTHER_LINES: Final = 8  # of a screen: headings, gaps, notes
_SERVER_TITLES: Final = {
    "name": "server",
    "cpu_percent": "cpu",
    "memory_bytes": "memory",
    "requests_per_s": "req/s",
    "latency_ms": "latency",
    "errors_per_s": "err/s",
    "received_bytes_per_s": "in/s",
    "sent_bytes_per_s": "out/s",
}
_MOUNT_TITLES: Final = {
    "client": "mount",
    "metadata_requests_per_s": "meta/s",
    "metadata_latency_ms": "latency",
    "data_requests_per_s": "data/s",
    "data_latency_ms": "latency",
    "read_bytes_per_s": "read/s",
    "written_bytes_per_s": "write/s",
}


async def run(interval_s: float, count: int | None, output: Format, operator: Operator) -> None:
    """Print ``count`` views. Raises ShoalError if no leader answers at the start."""
    is_live = output is Format.TABLE and sys.stdout.isatty()
    before = await _sample(operator, None)
    for _ in itertools.count() if is_live and count is None else range(count or 1):
        await trio.sleep(interval_s)
        now = await _sample(operator, before)
        view, before = between(before, now), now
        if output is Format.JSON:
            print_json(view)
        elif is_live:
            console().clear()
            show(view, max(2, console().height - _OTHER_LINES))
        else:
            show(view, sys.maxsize)


async def _sample(operator: Operator, before: Sample | None) -> Sample:
    try:
        status = await ask_status(operator)
        servers = await servers_of(operator, status, before)
    except ShoalError as error:
        if before is None:
            raise
        return Sample(await ask(operator, before.replies), before.sessions, f"no leader answers: {error}")
    return Sample(await ask(operator, servers), status.sessions)


async def ask(
    operator: Operator, servers: Iterable[Server], *, pauses_metadata: bool = False
) -> dict[Server, Activity | str]:
    """The answer of each server, or why there is none."""
    replies: dict[Server, Activity | str] = dict.fromkeys(servers, "")

    async def one(server: Server) -> None:
        request = GetActivity(pauses=pauses_metadata and server.role == MDS)
        try:
            replies[server] = (await operator.network.call(server.address, ACTIVITY, request, timeout_ms=_ASK_MS)).body
        except (ShoalError, UserError) as error:
            replies[server] = str(error)

    async with trio.open_nursery() as nursery:
        for server in replies:
            nursery.start_soon(one, server)
    return replies


async def servers_of(operator: Operator, status: MdsStatus, before: Sample | None) -> list[Server]:
    """The roster can be large, so it is read only when the metadata nodes have changed."""
    nodes = [server for server in before.replies if server.role == MDS] if before else []
    if [server[:2] for server in nodes] != [(f"mds {node}", address) for node, address in status.raft.members]:
        machines = await machines_of(operator, status)
        nodes = [Server(f"mds {node}", address, MDS, machines.get(node, "")) for node, address in status.raft.members]
    present = [target for target in status.map.targets if target.state is not TargetState.OUT]
    chunkservers = {Server(target.node, target.address, CHUNKSERVER, target.node) for target in present}
    return nodes + sorted(chunkservers)


def show(view: Mapping[str, Any], rows_max: int) -> None:
    """Print the load. Of more than ``rows_max`` servers and mounts, show those in trouble and the busiest."""
    servers, mounts = [row | {"name": _label(row)} for row in view["servers"]], view["mounts"]
    print_line(
        f"{time.strftime('%H:%M:%S')}  servers: {len(servers)}  mounts: {len(mounts)}  {view['trouble']}".strip()
    )
    servers_max = max(rows_max // 2, rows_max - len(mounts))
    if len(servers) > servers_max:
        servers = sorted(servers, key=lambda row: (not row["trouble"], -(row["cpu_percent"] or 0)))[:servers_max]
    mounts = mounts[: rows_max - len(servers)]
    _print_rows([row for row in servers if not row["trouble"]], _SERVER_TITLES)
    for row in servers:
        if row["trouble"]:
            print_line(f"{row['name']}: {row['trouble']}")
    _print_rows(mounts, _MOUNT_TITLES)
    if left_out := len(view["servers"]) + len(view["mounts"]) - len(servers) - len(mounts):
        print_line(f"{left_out} more: shoal top | less")


def _label(server: Mapping[str, str]) -> str:
    return server["name"] if server["machine"] in ("", server["name"]) else f"{server['name']} ({server['machine']})"


def _print_rows(rows: Sequence[Mapping[str, Any]], titles: Mapping[str, str]) -> None:
    print_line()
    print_table(
        tuple(titles.values()), [[cell(key.removesuffix("_per_s"), row[key]) for key in titles] for row in rows]
    )
