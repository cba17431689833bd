"""What several commands ask the leader for, or have it change, with the rights of an operator."""

from shoalfs.base.errors import UnknownMethod, UserError
from shoalfs.base.method import Message, Nothing
from shoalfs.host.connection import Operator
from shoalfs.mds.messages import MUTATE, STATUS, GetStatus, MdsStatus, without_session
from shoalfs.mds.messages.roster import GET_ROSTER


async def ask_status(operator: Operator) -> MdsStatus:
    """The leader's status."""
    return (await operator.leader.call(STATUS, GetStatus())).body


async def mutate(operator: Operator, op: int, request: Message) -> None:
    """Apply one change as an administrator. Raises UserError with the reason if it is rejected."""
    (outcome,) = (await operator.leader.call(MUTATE, without_session(op, request))).body.outcomes
    if outcome.code:
        raise UserError(outcome.text or f"refused with code {outcome.code}")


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
