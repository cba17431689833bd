"""Waits until targets are drained, and shows the progress."""

from collections.abc import Collection, Sequence
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.cli.filesystems.disks import on_disks, operator_of, without_successor
from shoalfs.cli.reports.diagnosis import stuck_groups
from shoalfs.host.connection import Operator, Reach
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.mds import messages as m
from shoalfs.mds.messages import Target
from shoalfs.process.progress import BYTES, Meter, say

_POLL_S: Final = 0.5


async def wait_drained(operator: Operator, targets: Collection[int], what: str) -> None:
    """Return when no placement group needs these targets. The progress is that of all copying in the cluster. Raises
    ShoalError, also if a group cannot leave or a target was resumed."""
    with Meter(f"draining {what} (continues after Ctrl-C)", BYTES) as meter:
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


async def drain_and_remove(
    operator: Operator, targets: Sequence[Target], what: str, further: Sequence[Reach] = (), filesystem: str = ""
) -> None:
    """Empty these targets and remove them, after those that the ``further`` filesystems have on their disks.

    Can be interrupted and repeated. Raises ShoalError, UserError.
    """
    for target in targets:
        if not target.leaves:
            await mutate(operator, m.Op.SET_TARGET_STATE, m.SetTargetState(target.id, m.TargetState.DRAINING))
    disks = without_successor(targets, (await ask_status(operator)).map.targets) if further else []
    for reach in further:
        async with operator_of(reach) as other:
            shared = on_disks(disks, (await ask_status(other)).map.targets)
            await drain_and_remove(other, shared, f"{what} of {reach.filesystem}", (), reach.filesystem)
    await wait_drained(operator, {target.id for target in targets}, what)
    for target in targets:
        await mutate(operator, m.Op.REMOVE_TARGET, m.RemoveTarget(target.id))
        say(f"target {target.id}{f' of {filesystem}' if filesystem else ''} is empty, and was removed")
