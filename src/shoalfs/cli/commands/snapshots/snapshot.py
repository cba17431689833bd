"""`shoal snapshot`: creating, listing and removing snapshots, and the group of all its commands."""

import os
import time
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final

import msgspec
import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.commands.snapshots import schedule, self_help
from shoalfs.cli.commands.snapshots.operating import DIRECTORY_HELP, DirectoryArgument, Refusal, ask, find
from shoalfs.cli.options import ClusterOptions, YesOption, confirm, period_s
from shoalfs.cli.output import Format, OutputOption, print_json, print_line, print_rows
from shoalfs.cli.readable import date, duration, size
from shoalfs.host import snapshot_attribute, typed_paths, usable_mounts
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.snapshot_attribute import Request
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import OWN_SNAPSHOTS_MAX, Snapshot, UserRules
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

_COLUMNS: Final = {"name": "name", "directory": "directory", "taken_ns": "taken", "kept_bytes": "keeps"}
_OWN_COLUMNS: Final = {
    "name": "name",
    "directory": "directory",
    "taken_ns": "taken",
    "expires_ns": "expires",
    "charged_bytes": "old data",
}


def as_row(snapshot: Snapshot) -> dict[str, Any]:
    return {
        "name": snapshot.name,
        "directory": os.fsdecode(snapshot.path),
        "taken_ns": snapshot.created_ns,
        "kept_bytes": snapshot.kept_bytes,
        "schedule": snapshot.schedule,
        "for_backup": snapshot.is_for_backup,
        "mirror": snapshot.mirror,
        "owner": snapshot.owner,
    }


def as_json(rows: list[dict[str, Any]], held_bytes: int) -> dict[str, Any]:
    return {"snapshots": rows, "held_bytes": held_bytes}


def _users_directory(cluster: ClusterChoice, directory: str | None, error: Exception) -> str:
    """Return the directory through which a user asks, whom the cluster does not take for an operator. Otherwise raise
    ``error``, which the attempt as one has ended with."""
    if cluster.is_named:
        raise error
    if directory is not None:
        found = typed_paths.read_path(directory)
        if found.mount is not None and usable_mounts.may_answer(error, found.mount):
            return found.local
    elif usable_mounts.is_not_admitted(error):
        with suppress(UserError, FileNotFoundError):
            if not cluster.filesystem and usable_mounts.containing("."):
                return "."  # a restricted client may not ask at the top of its mount
        if mounts := cluster.mounts():
            return mounts[0].point
    raise error


def listed_row(snapshot: Snapshot, rules: UserRules) -> dict[str, Any]:
    charged_bytes = snapshot.charges[0].size_bytes if snapshot.charges else 0
    return as_row(snapshot) | {"expires_ns": rules.expires_ns(snapshot), "charged_bytes": charged_bytes}


@app.command()
def create(
    cluster: ClusterOptions,
    directory: DirectoryArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name that none of your snapshots has.")],
    output: OutputOption = Format.TABLE,
) -> None:
    """Take a snapshot of a directory and all below it, except scratch directories. It has every write that has returned
    on any mount, and is on disk when this returns. Users can take a few of directories that they own; these expire."""
    what, until = f"snapshot create: {directory} {name}", ""
    if not name.isascii():
        raise UserError(f"snapshot create: {name}: a name has only ASCII letters, digits and _ . + @ -")
    cluster = cluster.at(typed_paths.read_path(directory))
    try:
        reach, path = find(directory, cluster)
        made = ask(reach, what, lambda snapshots: snapshots.take(path, name))
        row, lacking = as_row(made), list(map(str, made.missing))
    except Exception as error:
        own = snapshot_attribute.ask(_users_directory(cluster, directory, error), what, Request(take=name))
        if (taken := next((one for one in own.snapshots if one.name == own.taken), None)) is None:
            raise UserError(f"{what}: it was removed at once: see `shoal snapshot list`") from None
        made, row = taken, listed_row(taken, own.rules)
        lacking = ["a client has stopped responding, or a quota or a pool is full"] * own.lacks_writes
        row, until = row | {"lacks_writes": own.lacks_writes}, f", until {date(row['expires_ns'])}"
    for writes in lacking:
        say(f"warning: snapshot {name} may lack writes: {writes}: take another when that is resolved")
    if output is Format.JSON:
        print_json(row | {"missing_writes": [msgspec.structs.asdict(one) for one in made.missing]})
    else:
        say(f"snapshot {name} is in {os.path.join(directory, '.snapshots', made.name)}{until}")


@app.command("list")
def list_(
    cluster: ClusterOptions,
    directory: Annotated[str | None, typer.Argument(metavar="[DIR]", help=DIRECTORY_HELP)] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List all snapshots, or those that were taken of DIR or above it. Each "keeps" the data that was changed or
    removed after it, and that no later snapshot has. Users see all their own; `versions` shows those of others."""
    if directory is not None:
        cluster = cluster.at(typed_paths.read_path(directory))
    try:
        reach, path = (cluster.locate(), None) if directory is None else find(directory, cluster)
        listing = ask(reach, "snapshot list", SnapshotClient.all)
    except Exception as error:
        own = snapshot_attribute.ask(_users_directory(cluster, directory, error), "snapshot list", Request())
        rows = [listed_row(one, own.rules) for one in own.snapshots]
        if output is Format.JSON:
            print_json({"snapshots": rows, "limits": msgspec.structs.asdict(own.rules)})
        else:
            print_rows(output, rows, _OWN_COLUMNS)
            print_line(_limits_text(own.rules))
        return
    rows = [
        listed_row(one, listing.user_rules)
        for one in listing.snapshots
        if path is None or (path + b"/").startswith(one.path.rstrip(b"/") + b"/")
    ]
    if output is Format.JSON:
        print_json(as_json(rows, listing.held_bytes))
    else:
        print_rows(output, rows, _COLUMNS)
        held = f"{size(listing.held_bytes)} that no file uses any more, without copies and without the trash"
        print_line(f"all {len(listing.snapshots)} snapshots hold {held}")
        if sum(one.kept_bytes for one in listing.snapshots) > listing.held_bytes:
            say('"keeps" also counts old data that still has another use: in restored or cloned files, or in the trash')


@app.command()
def remove(
    cluster: ClusterOptions,
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Snapshots, as `list` shows them.")],
) -> None:
    """Remove snapshots, also from a full cluster. Programs that read them get errors. Users can remove their own."""

    def chosen(known: dict[str, Snapshot]) -> list[Snapshot]:
        if unknown := [name for name in names if name not in known]:
            raise Refusal(f"snapshot remove: {unknown[0]}: no such snapshot, so none is removed: see `list`")
        return [known[name] for name in names]

    async def work(snapshots: SnapshotClient) -> None:
        for one in chosen(everyones):
            await snapshots.remove(one)

    try:
        reach = cluster.locate()
        everyones = {one.name: one for one in ask(reach, "snapshot remove", SnapshotClient.all).snapshots}
    except Exception as error:
        as_user = partial(snapshot_attribute.ask, _users_directory(cluster, None, error), "snapshot remove")
        own = {name: one for one in as_user(Request()).snapshots for name in (one.name, one.name.rpartition("~")[0])}
        as_user(Request(remove=tuple({one.name for one in chosen(own)})))
        say(f"removed {', '.join(names)}")
    else:
        ask(reach, "snapshot remove", work)
        say(f"removed {', '.join(names)}: the space is freed in the background (`shoal gc status`)")


def _limits_text(rules: UserRules) -> str:
    life = duration(1000 * rules.life_s)
    return f"each user can have {rules.count} snapshots, for {life}" if rules.count else "users cannot take snapshots"


@app.command()
def limits(
    cluster: ClusterOptions,
    count: Annotated[
        int | None, typer.Option(min=0, max=OWN_SNAPSHOTS_MAX, metavar="N", help="Of each user; 0 turns it off.")
    ] = None,
    life: Annotated[str | None, typer.Option(metavar="TIME", help="When they expire, such as 14d.")] = None,
    yes: YesOption = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show or change how many snapshots users can take, and when these expire. A shorter life also holds for those
    that exist, so it asks before it removes any. For operators."""
    reach, what = cluster.locate(), "snapshot limits"
    listing = ask(reach, what, SnapshotClient.all)
    life_s = listing.user_rules.life_s if life is None else period_s(f"{what}: --life", life)
    rules = UserRules(listing.user_rules.count if count is None else count, life_s)
    if rules != listing.user_rules:
        now_ns = time.time_ns()
        if (expired := sum((rules.expires_ns(one) or now_ns) < now_ns for one in listing.snapshots)) and not yes:
            confirm(f"{what}: this removes {expired} snapshots of users at once")
        ask(reach, what, lambda snapshots: snapshots.set_user_rules(rules))
    if output is Format.JSON:
        print_json(msgspec.structs.asdict(rules))
    else:
        print_line(_limits_text(rules))


app.command()(self_help.versions)
app.command()(self_help.diff)
app.command()(self_help.restore)
app.add_typer(schedule.app, name="schedule", help="Have the cluster take and remove snapshots regularly.")
