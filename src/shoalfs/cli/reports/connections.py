"""Shows which carriers the members of a cluster use, and why, from what each server reports about its connections."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from shoalfs.cli.output import print_line, print_table
from shoalfs.cli.readable import size
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import ask_all
from shoalfs.mds.messages import MdsStatus, TargetState
from shoalfs.transport.wire.link_status import LINKS, GetLinks, Links, LinkStatus

_CARRIERS: Final = {
    "cleartext": "TCP in the clear",
    "tcp": "TCP",
    "tls": "TLS",
    "unix": "Unix sockets",
    "verbs": "RDMA",
}
_NAMED_MAX: Final = 5
_SHOWN_MAX: Final = 40  # on the screen; the JSON output has all that the servers report


@dataclass(frozen=True)
class Server:
    """A server to be asked."""

    name: str  # "mds 1", or a chunkserver's
    address: str


def servers(found: MdsStatus, members: Mapping[int, bool] | None = None) -> list[Server]:
    """All servers, each once. With ``members``, which says whether each metadata node is up: only those that are up."""
    nodes = [(node, address) for node, address in found.raft.members if members is None or members.get(node)]
    asked = {address: Server(f"mds {node}", address) for node, address in nodes}
    for target in found.map.targets:
        if members is None or target.state not in (TargetState.DOWN, TargetState.OUT):
            asked.setdefault(target.address, Server(target.node, target.address))
    return list(asked.values())


async def ask(operator: Operator, asked: Sequence[Server]) -> dict[Server, Links]:
    """The connections that each server reports, without servers that do not respond."""
    return await ask_all(operator, {server: server.address for server in asked}, LINKS, GetLinks())


def as_rows(replies: Mapping[Server, Links], own_name: str) -> list[dict[str, Any]]:
    """One entry for each connection, without this command's own. Keys are only ever added."""
    return [
        {
            "server": server.name,
            "server_address": server.address,
            "role": link.role,
            "peer": link.name,
            "carrier": link.carrier,
            "device": link.device,
            "reason": link.reason,
            "counters": dict(sorted(link.counters.items())),
            "release": link.release,
        }
        for server, links in replies.items()
        for link in sorted(links.links, key=_order)
        if link.name != own_name
    ]


def left_out(replies: Mapping[Server, Links]) -> int:
    """The number of connections that did not fit into the servers' reports."""
    return sum(links.left_out for links in replies.values())


def cipher_notes(replies: Mapping[Server, Links]) -> list[str]:
    """Name the servers that accept shorter keys than others do."""
    most = max((links.cipher_bits for links in replies.values()), default=0)
    weaker = sorted(server.name for server, links in replies.items() if 0 < links.cipher_bits < most)
    more = f" and {len(weaker) - _NAMED_MAX} more" if len(weaker) > _NAMED_MAX else ""
    remedy = f'set cipher = "aes{most}" in [tls] there, and restart them'
    names = ", ".join(weaker[:_NAMED_MAX])
    return [f"unlike other servers, these accept keys below {most} bits: {names}{more}: {remedy}"] if weaker else []


def summary(rows: Sequence[Mapping[str, Any]], left_out: int) -> str:
    """The number of connections over each carrier, in one line, and the releases if they differ."""
    counts = Counter(row["carrier"] for row in rows)
    total = len(rows) + left_out
    parts = [f"{count} over {_CARRIERS.get(carrier, carrier)}" for carrier, count in sorted(counts.items())]
    if left_out:
        parts.append(f"{left_out} more")
    line = f"{total or 'no'} {'connection' if total == 1 else 'connections'}"
    if parts:
        line += f": {', '.join(parts)}" if len(parts) > 1 else parts[0].removeprefix(str(total))
    releases = sorted({row["release"] for row in rows} - {""})
    return f"{line}, mixed releases: {' and '.join(releases)}" if len(releases) > 1 else line


def show(rows: Sequence[Mapping[str, Any]]) -> None:
    """Print the connections between machines, with the reason where they do not use verbs. Unix sockets never do. Where
    none has tried verbs, the summary says all."""
    between = [row for row in rows if row["carrier"] != "unix"]
    if not any(row["device"] or row["reason"] for row in between):
        return
    print_line()
    print_table(
        ("server", "peer", "over", "bulk", "why not RDMA"),
        [
            (
                row["server"],
                f"{row['role']} {row['peer']}",
                f"{row['carrier']} {row['device']}".strip(),
                _bulk(row["counters"]),
                row["reason"],
            )
            for row in between[:_SHOWN_MAX]
        ],
    )
    if len(between) > _SHOWN_MAX:
        print_line(f"{len(between) - _SHOWN_MAX} more: shoal status -o json")


def _bulk(counters: Mapping[str, int]) -> str:
    if not counters:
        return ""
    return f"{size(counters['bulk_received_bytes'])} in, {size(counters['bulk_sent_bytes'])} out"


def _order(link: LinkStatus) -> tuple[str, str]:
    return link.role, link.name
