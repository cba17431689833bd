"""What several commands ask the leader for, or have it change, with the rights of an operator."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio
from msgspec import Struct

from shoalfs.base.errors import ShoalError, UnknownMethod, UserError
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.host.connection import Operator
from shoalfs.mds.messages import GET_GAPS, MUTATE, STATUS, Gaps, GetStatus, MdsStatus, without_session
from shoalfs.mds.messages.roster import GET_ROSTER

_ASK_MS: Final = 2_000


async def ask_status(operator: Operator) -> MdsStatus:
    """The leader's status."""
    return (await operator.leader.call(STATUS, GetStatus())).body


async def ask_gaps(operator: Operator) -> Gaps:
    """The copies that may not exist."""
    return await ask_leader(GET_GAPS, operator)


async def ask_all[K, Q: Struct, A: Struct](
    operator: Operator, addresses: Mapping[K, str], method: Method[Q, A], request: Q
) -> dict[K, A]:
    """The replies of these servers, in their order. Those that fail or do not answer in time are left out."""
    replies: dict[K, A] = {}

    async def ask(key: K) -> None:
        with suppress(ShoalError):
            replies[key] = (await operator.network.call(addresses[key], method, request, timeout_ms=_ASK_MS)).body

    async with trio.open_nursery() as nursery:
        for key in addresses:
            nursery.start_soon(ask, key)
    return {key: replies[key] for key in addresses if key in replies}


async def mutate(operator: Operator, op: int, request: Message) -> None:
    """Apply one change as an administrator. Raises UserError with the reason if it is rejected."""
    (outcome,) = (await operator.leader.call(MUTATE, without_session(op, request))).body.outcomes
    if outcome.code:
        raise UserError(outcome.text or f"refused with code {outcome.code}")


async def ask_leader[A: Struct](method: Method[Nothing, A], operator: Operator) -> A:
    return (await operator.leader.call(method, Nothing())).body


async def machines_of(operator: Operator, status: MdsStatus) -> dict[int, str]:
    """The names of the metadata nodes' machines, by node; none in a cluster that machines do not join."""
    from shoalfs.mds.client.enrolment import host_of

    nodes = {node: host_of(address) for node, address in status.raft.members if address.startswith("tcp:")}
    try:
        members = (await operator.leader.call(GET_ROSTER, Nothing())).body.members.values() if nodes else ()
    except UnknownMethod:
        return {}
    names = {machine.address: machine.name for machine in members}
    return {node: names[host] for node, host in nodes.items() if host in names}
