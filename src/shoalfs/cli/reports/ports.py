"""The network ports that are down or slow, and the servers that refuse connections, from what these report."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.method import Nothing
from shoalfs.cli.reports.connections import Server, servers
from shoalfs.host.connection import Operator
from shoalfs.mds.messages import MdsStatus
from shoalfs.transport.wire.link_status import DROPS_LARGE, LOSES_PACKETS, PORTS, SHARES_SUBNET, Ports, PortTrouble

_ASK_S: Final = 2.0
_LINES_MAX: Final = 10  # a switch takes a port of every machine with it
CAUSES: Final = {  # what a path does, and the remedy
    DROPS_LARGE: ("drops large packets", "give both ports and all switches between them the same MTU"),
    LOSES_PACKETS: ("loses packets", "check the cables, and the errors of both ports and their switches"),
    SHARES_SUBNET: ("has never worked", "run `shoal doctor` on that machine, or leave the port out of net.ports"),
}


async def ask(operator: Operator, found: MdsStatus, members: Mapping[int, bool]) -> dict[Server, Ports]:
    """Ask all servers about their ports. Those that do not answer are left out."""
    asked = [server for server in servers(found, members) if server.address.startswith("tcp:")]
    replies: dict[Server, Ports] = {}

    async def ask_one(server: Server) -> None:
        with trio.move_on_after(_ASK_S), suppress(ShoalError, UserError):
            if (await operator.network.hello(server.address)).takes_paths:
                replies[server] = (await operator.network.call(server.address, PORTS, Nothing())).body

    async with trio.open_nursery() as nursery:
        for server in asked:
            nursery.start_soon(ask_one, server)
    return {server: replies[server] for server in asked if server in replies}


def as_rows(replies: Mapping[Server, Ports]) -> list[dict[str, Any]]:
    """Each port of the servers that have several, and those of clients that are not well. Keys are only ever added."""
    owners = {host: server.name for server, ports in replies.items() for host in ports.hosts}
    found = {host: PortTrouble(host, "up") for host in owners}
    troubles = [one for ports in replies.values() for one in ports.troubles]
    for one in sorted(
        troubles, key=lambda one: (one.state == "down", not one.other_end, one.cause)
    ):  # the most certain last
        found[one.port or one.peer] = one
    return [
        {
            "address": one.port,
            "machine": owners.get(one.port, one.peer),
            "is_of_server": one.port in owners,
            "state": one.state,
            "other_end": one.other_end,
            "times_slower": one.slower,
            "cause": one.cause,
        }
        for one in found.values()
    ]


def lines(rows: Sequence[Mapping[str, Any]], *, are_risks: bool) -> list[str]:
    """The risks, which are servers' ports that are down; or all else that is not well."""
    unwell = [row for row in rows if row["state"] != "up"]
    found = [_line(row) for row in unwell if are_risks == (row["is_of_server"] and row["state"] == "down")]
    if more := found[_LINES_MAX:]:
        found[_LINES_MAX:] = [f"{len(more)} more ports are down or slow: see `shoal status -o json`"]
    return found


def refusals(replies: Mapping[Server, Ports]) -> list[str]:
    """One line for all servers."""
    if not (names := sorted({server.name for server, ports in replies.items() if ports.refused})):
        return []
    shown = ", ".join(names[:_LINES_MAX]) + (" and others" if names[_LINES_MAX:] else "")
    count = sum(ports.refused for ports in replies.values())
    return [f"{shown} had no room for {count} connections lately: raise the limit of open files or the memory there"]


def _line(row: Mapping[str, Any]) -> str:
    port = f"port {row['address']} of {row['machine']}" if row["address"] else f"a port of {row['machine']}"
    if row["state"] == "slow":
        how = f"its path to {row['other_end']} is {row['times_slower']} times slower than another"
        return f"{port} is slow: {how}: check the speed and the errors of both ports"
    if row["cause"] in CAUSES:
        return f"{port} is not used: its path to {row['other_end']} {': '.join(CAUSES[row['cause']])}"
    why = f"no packets pass between it and {row['other_end']}" if row["other_end"] else "it has no link"
    return f"{port} is down: {why}: check its cable and its switch"
