"""`shoal snapshot`: creating, listing and removing snapshots, and the group of all its commands."""

import os
from typing import Annotated, Any, Final

import msgspec
import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.commands.snapshots import schedule, self_help
from shoalfs.cli.commands.snapshots.operating import DIRECTORY_HELP, DirectoryArgument, ask, find
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_line, print_rows
from shoalfs.cli.readable import size
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import Snapshot
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

_COLUMNS: Final = {"name": "name", "directory": "directory", "taken_ns": "taken", "kept_bytes": "keeps"}


def as_row(snapshot: Snapshot) -> dict[str, Any]:
    return {
        "name": snapshot.name,
        "directory": os.fsdecode(snapshot.path),
        "taken_ns": snapshot.created_ns,
        "kept_bytes": snapshot.kept_bytes,
        "schedule": snapshot.schedule,
        "for_backup": snapshot.is_for_backup,
    }


def as_json(rows: list[dict[str, Any]], held_bytes: int) -> dict[str, Any]:
    return {"snapshots": rows, "held_bytes": held_bytes}


@app.command()
def create(
    cluster: ClusterOptions,
    directory: DirectoryArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name that no snapshot of the cluster has.")],
    output: OutputOption = Format.TABLE,
) -> None:
    """Take a snapshot of a directory and all below it, except scratch directories. It has every write that has returned
    on any mount, and is on disk when this returns. For operators."""
    reach, path = find(directory, cluster)
    if not name.isascii():
        raise UserError(f"snapshot create: {name}: a name has only ASCII letters, digits and _ . + @ -")
    made = ask(reach, f"snapshot create: {directory} {name}", lambda snapshots: snapshots.take(path, name))
    for writes in made.missing:
        say(f"warning: snapshot {name} may lack writes: {writes}: take another when that is resolved")
    if output is Format.JSON:
        print_json(as_row(made) | {"missing_writes": [msgspec.structs.asdict(one) for one in made.missing]})
    else:
        say(f"snapshot {name} is in {os.path.join(directory, '.snapshots', name)}")


@app.command("list")
def list_(
    cluster: ClusterOptions,
    directory: Annotated[str | None, typer.Argument(metavar="[DIR]", help=DIRECTORY_HELP)] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List all snapshots, or those that were taken of DIR or above it. Each "keeps" the data that was changed or
    removed after it, and that no later snapshot has. For operators; others use `versions`."""
    reach, path = (cluster.locate(), None) if directory is None else find(directory, cluster)
    listing = ask(reach, "snapshot list", SnapshotClient.all)
    rows = [
        as_row(one)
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
    """Remove snapshots, also from a full cluster. Programs that read them get errors. For operators."""

    async def work(snapshots: SnapshotClient) -> None:
        known = {one.name: one for one in (await snapshots.all()).snapshots}
        if unknown := [name for name in names if name not in known]:
            raise UserError(f"snapshot remove: {unknown[0]}: no such snapshot, so none is removed: see `list`")
        for name in names:
            await snapshots.remove(known[name])

    ask(cluster.locate(), "snapshot remove", work)
    say(f"removed {', '.join(names)}: the space is freed in the background (`shoal gc status`)")


app.command()(self_help.versions)
app.command()(self_help.diff)
app.command()(self_help.restore)
app.add_typer(schedule.app, name="schedule", help="Have the cluster take and remove snapshots regularly.")
