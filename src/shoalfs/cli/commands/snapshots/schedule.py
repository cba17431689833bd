"""`shoal snapshot schedule`: which snapshots the leader takes by itself, and how many of them it keeps."""

import os
import re
from functools import partial
from typing import Annotated, Any, Final

import typer
from msgspec.structs import replace

from shoalfs.base.errors import UserError
from shoalfs.cli.commands.snapshots.operating import DirectoryArgument, Refusal, ask, find
from shoalfs.cli.options import ClusterOptions, YesOption, confirm, period_s
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.cli.readable import duration, period
from shoalfs.host import typed_paths
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import SNAPSHOTS_MAX, Schedule, ScheduleStatus, SnapshotState
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

_PERIODS_S: Final = {"hourly": 3_600, "daily": 86_400, "weekly": 7 * 86_400}
_COLUMNS: Final = {"name": "name", "directory": "directory", "every": "every", "keep": "keep", "due_ns": "next"}


def _keep_option(what: str) -> Any:
    return typer.Option(min=1, max=SNAPSHOTS_MAX - 1, metavar="N", help=f"Take one {what}, and keep the last N.")


@app.command("set")
def set_(
    cluster: ClusterOptions,
    directory: DirectoryArgument,
    hourly: Annotated[int | None, _keep_option("every hour")] = None,
    daily: Annotated[int | None, _keep_option("every day, at 00:00 UTC")] = None,
    weekly: Annotated[int | None, _keep_option("every Thursday, at 00:00 UTC")] = None,
    every: Annotated[str | None, typer.Option(metavar="TIME", help="Another period, such as 15m or 6h.")] = None,
    keep: Annotated[int | None, _keep_option("in each period of --every")] = None,
    prefix: Annotated[
        str | None, typer.Option(metavar="TEXT", help="The beginning of the names; by default the directory's name.")
    ] = None,
    yes: YesOption = False,
) -> None:
    """Add schedules to a directory, or change them; its others stay. Each takes its first snapshot at once. With a
    lower N than before, the surplus snapshots are removed, so it asks first."""
    counts = {"hourly": hourly, "daily": daily, "weekly": weekly}
    wanted = {name: (_PERIODS_S[name], count) for name, count in counts.items() if count is not None}
    if every is not None and keep is not None:
        wanted["every-" + "".join(every.split())] = period_s("snapshot schedule set: --every", every), keep
    if not wanted or (every is None) != (keep is None):
        raise UserError("snapshot schedule set: give --hourly N, --daily N, --weekly N, or --every TIME with --keep N")
    reach, path = find(directory, cluster)
    if prefix is None:
        prefix = re.sub(r"[^A-Za-z0-9_]+", "-", os.fsdecode(os.path.basename(path))).strip("-")[:64]
    if not prefix.isascii():
        raise UserError(f"snapshot schedule set: --prefix {prefix}: it has only ASCII letters, digits and _ . + @ -")
    named = {f"{prefix}-{name}" if prefix else name: how for name, how in wanted.items()}
    what, keeps = f"snapshot schedule set: {directory}", {name: count for name, (_, count) in named.items()}
    if surplus := ask(reach, what, partial(_surplus, path=path, keeps=keeps)):
        typed_paths.check_not_root("snapshot schedule set", directory)
        if not yes:
            confirm(f"{what}: this removes {len(surplus)} snapshots at once, the newest of them {surplus[-1]}")

    async def work(snapshots: SnapshotClient) -> None:
        root = await snapshots.directory(path)
        for name, (every_s, count) in named.items():
            await snapshots.set_schedule(Schedule(name, root, path, every_s, count))
            say(f"schedule {name}: a snapshot of {directory} every {period(1000 * every_s)}, the last {count} stay")

    ask(reach, what, work)


async def _surplus(snapshots: SnapshotClient, *, path: bytes, keeps: dict[str, int]) -> list[str]:
    """The snapshots that lower numbers would remove, the oldest first. A removed schedule may have left some, too."""
    root, before = await snapshots.directory(path), {one.schedule.name: one for one in await snapshots.schedules()}
    taken = [one for one in (await snapshots.all()).snapshots if one.root == root and one.state is SnapshotState.READY]
    surplus = [
        old
        for name, keep in keeps.items()
        if name not in before or keep < before[name].schedule.keep
        for old in [one for one in taken if one.schedule == name][:-keep]
    ]
    return [one.name for one in sorted(surplus, key=lambda one: one.generation)]


def as_row(status: ScheduleStatus) -> dict[str, Any]:
    one = status.schedule
    return {
        "name": one.name,
        "directory": os.fsdecode(one.path),
        "period_s": one.period_s,
        "every": duration(1000 * one.period_s),
        "keep": one.keep,
        "due_ns": status.due_ns,
        "missed": status.is_missed,
        "failure": status.failure,
    }


@app.command("list")
def list_(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the schedules, and when their next snapshots are due."""
    found = ask(cluster.locate(), "snapshot schedule list", SnapshotClient.schedules)
    print_rows(output, [as_row(one) for one in found], _COLUMNS | {"missed": "missed", "failure": "failure"})


@app.command()
def remove(
    cluster: ClusterOptions,
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Schedules, as `list` shows them.")],
) -> None:
    """Remove schedules. Their snapshots stay until you remove them."""

    async def work(snapshots: SnapshotClient) -> None:
        known = {one.schedule.name: one.schedule for one in await snapshots.schedules()}
        if unknown := [name for name in names if name not in known]:
            raise Refusal(f"snapshot schedule remove: {unknown[0]}: no such schedule: see `list`")
        for name in names:
            await snapshots.set_schedule(replace(known[name], keep=0))

    ask(cluster.locate(), "snapshot schedule remove", work)
    say(f"removed {', '.join(names)}; the snapshots stay")
