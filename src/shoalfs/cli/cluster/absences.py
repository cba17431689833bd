"""`--back-in`: tells the leader when a chunkserver will be back, so that its data is not re-replicated meanwhile."""

from collections.abc import Sequence

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.base.limits import BACK_IN_MS_MAX
from shoalfs.cli.options import parsed
from shoalfs.cli.readable import duration
from shoalfs.host.connection import Operator
from shoalfs.mds import messages as m
from shoalfs.process.progress import say


def back_in_ms(text: str) -> int:
    """Parse the option's value. Raises UserError."""
    if (found_ms := parsed("--back-in", text, values.duration_ms)) > BACK_IN_MS_MAX:
        most = f"{BACK_IN_MS_MAX // 86_400_000}d"
        raise UserError(f"--back-in {text}: expected at most {most}: for longer, run `shoal node drain`")
    return found_ms


def concerned(targets: Sequence[m.Target], within_ms: int) -> list[m.Target]:
    """Those of a server's targets that an announcement is for. A disk that is down while its server runs has failed,
    and its replacement must not wait."""
    kept = [target for target in targets if target.state is not m.TargetState.OUT]
    serving = [target for target in kept if target.state is not m.TargetState.DOWN]
    return [target for target in kept if target in serving or not serving or (target.back_by_ns and not within_ms)]


async def announce(
    operator: Operator, node: str, targets: Sequence[m.Target], within_ms: int, *, is_quiet: bool = False
) -> None:
    """Announce that these targets of ``node`` are back within that time; 0 withdraws it.

    Raises UserError, ShoalError.
    """
    for target in targets:
        request = m.without_session(m.Op.EXPECT_TARGET, m.ExpectTarget(target.id, within_ms))
        (outcome,) = (await operator.leader.ask(m.MUTATE, request)).outcomes
        if outcome.code:
            raise UserError(f"--back-in: {outcome.text}")
    if is_quiet:
        return
    if within_ms:
        say(f"{node} is expected back in {duration(within_ms)}: its data is not re-replicated before then")
    else:
        say(f"{node} is no longer expected back")
