"""`shoal gc`: controls the deletion of chunks that no file uses, and the limit for deleting many at once."""

from functools import partial
from typing import Annotated, Any

import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.limits import BRAKE_PERCENT_DEFAULT, DELETION_DELAY_MS, REQUEST_TIMEOUT_MS_MAX, TRASH_YIELDS_PERCENT
from shoalfs.chunkserver.client.bucket_messages import SURVEY_BUCKET, SurveyBucket
from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.host.connection import Operator, Reach, call
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.mds.messages import NOW, OBJECT_STORE, MdsStatus, Op, Target, TargetState, Upkeep
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)


@app.command()
def status(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """Show how many chunks wait for deletion, and whether that is delayed or suspended. Exit code 1 if suspended."""
    found = describe(asked := call(cluster.locate(), ask_status))
    if output is Format.JSON:
        print_json(found)
    else:
        delay = f"delayed by {DELETION_DELAY_MS // 3_600_000} hours, or until a pool is {TRASH_YIELDS_PERCENT} % full"
        how = "suspended" if found["held"] else delay if found["delayed"] else ""
        print_line(f"deletion is {how}: {found['reason']}" if how else "deletion is running")
        print_line(f"{found['garbage_chunks']} chunks are waiting for deletion")
        if asked.kept_for_dump:
            print_line(_kept_for_dump(asked.kept_for_dump))
        print_line(f"mass-deletion limit: {found['brake_percent']} % of all chunks")
        if found["held"]:
            print_line("to delete them: `shoal gc release`")
        elif found["delayed"]:
            print_line("to delete them sooner: `shoal gc release`; to keep them: `shoal gc hold`")
    if found["held"]:
        raise typer.Exit(1)


@app.command()
def hold(
    cluster: ClusterOptions,
    reason: Annotated[str, typer.Option(help="Reason, which `shoal status` shows.")] = "requested by an operator",
) -> None:
    """Suspend the deletion of chunks until `release`, in all filesystems unless --filesystem names one. Files can still
    be removed, but their space is not freed."""
    reason = " ".join(reason.split())  # one line wherever it is shown

    def suspend(reach: Reach, name: str) -> None:
        is_common = bool(name) and not safeguards.is_narrowed(cluster)
        before = call(reach, ask_status).upkeep if is_common else Upkeep()
        if before.deletions_held and not safeguards.is_common_hold(before):
            say(f"{name}: deletion stays suspended until `shoal gc release`: {before.held_reason}")
            return
        request = Upkeep(deletions_held=True, held_reason=safeguards.COMMON_HOLD * is_common + reason)
        call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, request))
        held.append(name)

    held: list[str] = []
    try:
        safeguards.for_each(cluster, suspend)
    finally:
        if held:
            say(f"{safeguards.prefix(', '.join(held))}no chunk is deleted until `shoal gc release`")


@app.command()
def release(cluster: ClusterOptions) -> None:
    """Resume the deletion of chunks. Chunks that are already waiting no longer count towards the mass-deletion limit.
    Without --filesystem, the other filesystems resume too if one `hold` has suspended all, but not after a restore."""
    request = Upkeep(deletions_held=False, deletions_released_ns=NOW)
    call(own := cluster.locate(), lambda operator: mutate(operator, Op.SET_UPKEEP, request))
    say("deletion of unreferenced chunks is resumed")

    def resume(reach: Reach, name: str) -> None:
        if reach.filesystem == own.filesystem or not (before := call(reach, ask_status).upkeep).deletions_held:
            return
        if safeguards.is_common_hold(before):
            call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, Upkeep(deletions_held=False)))
            say(f"{name}: deletion is resumed, too")
        else:
            say(f"{name}: deletion stays suspended until `shoal gc release`: {before.held_reason}")

    safeguards.for_each(cluster, resume)


@app.command()
def now(
    cluster: ClusterOptions,
    forget_dump: Annotated[
        bool, typer.Option("--forget-dump", help="Also delete what the last `shoal dump` needs to restore files.")
    ] = False,
) -> None:
    """Delete unreferenced chunks now, without the grace period, and orphan objects in object stores. Files in the trash
    are not affected, nor are the chunks that compaction or a move has replaced since a recent dump."""
    reach = cluster.locate()
    found = call(reach, ask_status)
    if found.upkeep.deletions_held:
        raise UserError(f"deletion is suspended: {found.upkeep.held_reason}: to resume it, run `shoal gc release`")
    request = Upkeep(deletions_due_ns=NOW, dumped_ns=0 if forget_dump else None)
    call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, request))
    kept = call(reach, ask_status).kept_for_dump if found.kept_for_dump else 0
    say(f"{max(0, found.garbage_chunks - kept)} chunks are being deleted")
    if kept:
        say(_kept_for_dump(kept))
    for target in found.map.targets:
        if target.media == OBJECT_STORE and target.state is not TargetState.OUT:
            say(f"target {target.id}: {call(reach, partial(_clear_bucket, target))}")


def _kept_for_dump(count: int) -> str:
    return (
        f"up to {count} replaced chunks stay for a day after a dump or an upgrade: "
        "once the upgrade is finished, `shoal gc now --forget-dump` deletes them"
    )


async def _clear_bucket(target: Target, operator: Operator) -> str:
    """Have a target remove the orphans in its bucket, and return the outcome.

    An unreachable store is no error: its chunkserver removes the orphans later.
    """
    request = SurveyBucket(target.id, clears=True)
    try:
        reply = await operator.network.call(target.address, SURVEY_BUCKET, request, timeout_ms=REQUEST_TIMEOUT_MS_MAX)
    except ShoalError as error:
        return f"orphan objects will be removed later: {error}"
    left = f", {len(reply.body.orphans)} remain: see `shoal fsck`" if reply.body.orphans else ""
    return f"{reply.body.removed} orphan objects were removed{left}"


@app.command()
def brake(
    cluster: ClusterOptions,
    percent: Annotated[int, typer.Argument(min=1, max=100, help="Percentage of all chunks; 100: no limit.")],
) -> None:
    """Set the mass-deletion limit. If a larger share of all chunks, by number or by size, waits for deletion, they are
    kept for a day, unless space is short."""
    request = Upkeep(brake_percent=percent)
    call(cluster.locate(), lambda operator: mutate(operator, Op.SET_UPKEEP, request))
    say(f"mass-deletion limit: {percent} % of all chunks")


def describe(found: MdsStatus) -> dict[str, Any]:
    """The values that `shoal gc status` shows."""
    upkeep = found.upkeep
    return {
        "held": bool(upkeep.deletions_held),
        "reason": upkeep.held_reason or found.deletions_delayed,
        "delayed": bool(found.deletions_delayed) and not upkeep.deletions_held,
        "garbage_chunks": found.garbage_chunks,
        "brake_percent": BRAKE_PERCENT_DEFAULT if upkeep.brake_percent is None else upkeep.brake_percent,
        "released_ns": upkeep.deletions_released_ns or 0,
    }
