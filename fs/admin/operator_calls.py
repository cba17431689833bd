"""What several commands ask the leader for, or have it change, with the rights of an operator."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from shoalfs.fs.admin.connection import Operator
from shoalfs.fs.admin.diagnosis import stuck_groups
from shoalfs.transport.base.errors import ShoalError, UserError
from shoalfs.transport.process.progress import BYTES, Meter

if TYPE_CHECKING:
    from shoalfs.mds.messages import MdsStatus
    from shoalfs.transport.base.method import Message

_POLL_S: Final = 0.5


async def ask_status(operator: Operator) -> "MdsStatus":
    """The leader's status."""
    from shoalfs.mds.messages import STATUS, GetStatus

    return (await operator.leader.call(STATUS, GetStatus())).body


async def mutate(operator: Operator, op: int, request: "Message") -> None:
    """Apply one change as an administrator. Raises UserError with the reason if it is rejected."""
    import msgspec

    from shoalfs.mds.messages import MUTATE, Command, Mutate
    from shoalfs.transport.base.ids import SessionId

    command = Command(0, 0, op, msgspec.Raw(msgspec.msgpack.encode(request)))
    (outcome,) = (await operator.leader.call(MUTATE, Mutate(SessionId(0), (command,)))).body.outcomes
    if outcome.code:
        raise UserError(outcome.text or f"refused with code {outcome.code}")


async def wait_drained(operator: Operator, targets: Collection[int], what: str) -> None:
    """Return when no placement group needs these targets. The progress is that of all copying in the cluster. Raises
    ShoalError, also if a group cannot leave or a target was resumed."""
    import trio

    with Meter(f"draining {what} (goes on after Ctrl-C)", BYTES) as meter:
        before_bytes: int | None = None
        while True:
            status = await ask_status(operator)
            held = {target for group in status.map.groups for target in group.holders if target in targets}
            if not held:
                return
            if stuck := stuck_groups(status, targets):
                raise ShoalError(f"{stuck[0]}; then repeat the command")
            if resumed := [target.id for target in status.map.targets if target.id in held and not target.leaves]:
                raise ShoalError(f"target {resumed[0]} was resumed meanwhile: repeat the command to drain it")
            repair = status.repair
            copied_bytes = 0 if before_bytes is None else max(0, repair.copied_bytes - before_bytes)  # a new leader
            before_bytes = repair.copied_bytes
            meter.total = meter.done + copied_bytes + repair.missing_bytes + repair.uncompared_bytes
            meter.advance(copied_bytes)
            await trio.sleep(_POLL_S)
