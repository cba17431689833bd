"""`shoal raft status`, `shoal mds leave` and `shoal mds transfer-leader`: show and change the metadata group.

The leader decides which changes are allowed. Each member reports its own state, and the leader reports how far each is
behind.
"""

from collections.abc import Mapping
from functools import partial
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import NODE_MAX
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.host.connection import Operator, call
from shoalfs.mds.messages.membership import (
    GET_GROUP,
    LEAVE,
    TRANSFER_LEADER,
    GetGroup,
    GroupStatus,
    Leave,
    TransferLeader,
)
from shoalfs.process.progress import say

_ASK_MS: Final = 2_000  # a member that does not respond by then counts as down

app = typer.Typer(rich_markup_mode=None)

NodeArgument = Annotated[int, typer.Argument(metavar="NODE", min=1, max=NODE_MAX, help="Number of the metadata node.")]


@app.command()
def status(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """Show term, log indices, lag and lease of each metadata node. Exit code 0 if all respond and one is the leader,
    else 1."""
    reach = cluster.locate()
    seen = call(reach, partial(ask, addresses=reach.mds))
    rows = describe(seen)
    print_rows(output, rows, _COLUMNS)
    are_well = all(row["state"] in ("leader", "voter", "reader") for row in rows)
    if not are_well or not any(row["lease_ms"] for row in rows):
        raise typer.Exit(1)


def leave(cluster: ClusterOptions, node: NodeArgument) -> None:
    """Remove a metadata node from the group, whether or not it is running. Its number is never reused."""

    async def ask_leader(operator: Operator) -> None:
        await operator.leader.call(LEAVE, Leave(NodeId(node)))

    call(cluster.locate(), ask_leader)
    say(f"node {node} was removed from the metadata group")


def transfer_leader(cluster: ClusterOptions, node: NodeArgument) -> None:
    """Make another metadata node the leader, without a pause that clients notice."""

    async def ask_leader(operator: Operator) -> None:
        await operator.leader.call(TRANSFER_LEADER, TransferLeader(NodeId(node)))

    call(cluster.locate(), ask_leader)
    say(f"leadership was handed to node {node}")


async def ask(operator: Operator, *, addresses: tuple[str, ...]) -> dict[int, GroupStatus | None]:
    """The status of each member; None for those that do not respond. Raises PeerUnreachable if none responds."""
    first: list[GroupStatus] = []
    for address in addresses:
        first += [answer for answer in [await ask_one(operator, address)] if answer is not None]
    if not first:
        raise PeerUnreachable(f"no metadata node answers at {', '.join(addresses)}")
    latest = max((answer.members for answer in first), key=lambda members: members.index)
    seen: dict[int, GroupStatus | None] = {}

    async def note(node: int, address: str) -> None:
        seen[node] = await ask_one(operator, address)

    async with trio.open_nursery() as nursery:
        for member in latest.members:
            nursery.start_soon(note, member.node, member.client_address)
    seen.update({answer.node: answer for answer in first if answer.node in seen})
    return seen


async def ask_one(operator: Operator, address: str) -> GroupStatus | None:
    try:
        return (await operator.network.call(address, GET_GROUP, GetGroup(), timeout_ms=_ASK_MS)).body
    except PeerUnreachable, DeadlineExceeded:
        return None


_COLUMNS: Final = {
    "node": "mds",
    "state": "state",
    "term": "term",
    "base_index": "base",
    "last_index": "last",
    "commit_index": "commit",
    "applied_index": "applied",
    "lag": "lag",
    "lease_ms": "lease",
    "address": "address",
}


def describe(seen: Mapping[int, GroupStatus | None]) -> list[dict[str, Any]]:
    """One row for each member. ``state`` is leader, voter, learner, reader, "needs snapshot" or down; ``lag`` is in
    entries, None if unknown."""
    answers = [answer for answer in seen.values() if answer is not None]
    leaders = [answer for answer in answers if answer.leader == answer.node]
    leader = max(leaders, key=lambda answer: answer.term, default=None)
    members = max((answer.members for answer in answers), key=lambda members: members.index)
    lag: dict[int, int] = {}
    behind: set[int] = set()
    if leader is not None:
        lag = {int(f.node): leader.last_index - f.match_index for f in leader.followers} | {int(leader.node): 0}
        behind = {int(f.node) for f in leader.followers if f.needs_snapshot}
    rows = []
    for member in members.members:
        answer = seen.get(member.node)
        if answer is None:
            word = "down"
        elif leader is not None and member.node == leader.node:
            word = "leader"
        elif member.node in behind:
            word = "needs snapshot"
        else:
            word = members.role_of(member)
        row: dict[str, Any] = {"node": member.node, "address": member.client_address, "state": word}
        for name in ("term", "base_index", "last_index", "durable_index", "commit_index", "applied_index", "lease_ms"):
            row[name] = None if answer is None else getattr(answer, name)
        rows.append(row | {"lag": lag.get(member.node), "is_voter": member.is_voter})
    return rows
