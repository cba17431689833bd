"""`shoal sync`: copies what differs between two trees."""

import os
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.base.errors import UserError
from shoalfs.base.units import duration, size
from shoalfs.cli.options import ConfigOption, CredentialsOption, EndpointOption, MdsOption, RegionOption, StateOption
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.client.transfer import places
from shoalfs.client.transfer.entries import Entry
from shoalfs.client.transfer.report import Options, Report
from shoalfs.client.transfer.selection import Selection
from shoalfs.client.transfer.sync import sync as sync_trees
from shoalfs.process import umask
from shoalfs.process.config import ByteSize
from shoalfs.process.progress import BYTES, Meter, say

_VERBS: Final = {"copied": "copy", "updated": "update", "deleted": "delete"}
_SOURCE_HELP: Final = (
    "A directory, shoal://PATH, s3://BUCKET/PREFIX, gs:// or az://; or tar archives, with - for the standard input."
)
_CLUSTER_HELP: Final = "For shoal:// as SOURCE, another cluster: its name, a node's address, or a configuration file."


def sync(
    sources: Annotated[list[str], typer.Argument(metavar="SOURCE...", help=_SOURCE_HELP)],
    target: Annotated[str, typer.Argument(metavar="TARGET", help="A directory, shoal://PATH, or a bucket.")],
    include: Annotated[
        list[str] | None, typer.Option(metavar="PATTERN", help="Take only paths that match; may be repeated.")
    ] = None,
    exclude: Annotated[
        list[str] | None, typer.Option(metavar="PATTERN", help="Leave paths that match alone; may be repeated.")
    ] = None,
    delete: Annotated[bool, typer.Option("--delete", help="Remove from TARGET what SOURCE does not have.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List what would change, and change nothing.")] = False,
    verify: Annotated[bool, typer.Option("--verify", help="Compare contents too, and read each copy back.")] = False,
    owners: Annotated[bool, typer.Option("--owners", help="Keep owners, groups and set-id bits; needs root.")] = False,
    rate: Annotated[str, typer.Option(metavar="SIZE", help="Bytes per second, such as 200MiB; 0: no limit.")] = "0",
    jobs: Annotated[int, typer.Option(min=1, max=32, help="Large files, or batches of small ones, at a time.")] = 8,
    endpoint: EndpointOption = None,
    region: RegionOption = None,
    credentials_file: CredentialsOption = None,
    from_cluster: Annotated[str | None, typer.Option(metavar="CLUSTER", help=_CLUSTER_HELP)] = None,
    output: OutputOption = Format.TABLE,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Copy the files of SOURCE that TARGET lacks, or has with another size or time. Each file appears whole. After an
    interruption, run it again. Exit code 1 if any file has failed."""
    try:
        bytes_per_s = int(ByteSize.parse(rate))
    except ValueError as error:
        raise UserError(f"sync: --rate: {error}") from error
    to = from_ = places.Access(mds or None, config, state, endpoint or "", region or "", credentials_file or "")
    if from_cluster is not None:
        if not sources[0].startswith("shoal://"):
            raise UserError(f"sync: {sources[0]}: with --from-cluster, name the source as shoal://PATH")
        from_ = places.Access(config=from_cluster) if os.path.isfile(from_cluster) else places.Access(from_cluster)

    async def run(options: Options, report: Report) -> None:
        async with places.opened(sources, from_, target, to, options) as trees:
            await sync_trees(*trees, options, report)

    with umask.for_others():
        os.umask(mask := os.umask(0o077))
        selection = Selection(include or (), exclude or ())
        _reporting(run, Options(selection, delete, dry_run, verify, owners, bytes_per_s, jobs, mask), output)


def _reporting(run: Callable[[Options, Report], Awaitable[None]], options: Options, output: Format) -> None:
    meter, began_s = Meter("copying", BYTES), time.monotonic()

    def on_entry(action: str, entry: Entry) -> None:
        if entry.problem:
            say(f"failed: {os.fsdecode(entry.path)}: {entry.problem}")
        elif options.is_dry and action in _VERBS and output is not Format.JSON:
            print_line(f"{_VERBS[action]} {os.fsdecode(entry.path)}")

    report = Report(on_entry, meter.advance)
    counts = report.counts
    try:
        with meter:
            trio.run(run, options, report)
    except BaseException:
        if counts["copied"] and not options.is_dry:
            say(f"{counts['copied']} files were copied so far; the same command goes on from there")
        raise
    if output is Format.JSON:
        print_json(as_json(report))
    else:
        others = ", ".join(f"{counts[key]} {key}" for key in ("updated", "unchanged", "deleted", "failed"))
        end = "dry run" if options.is_dry else duration(round(1000 * (time.monotonic() - began_s)))
        say(f"{counts['copied']} files copied ({size(counts['copied_bytes'])}), {others}; {end}")
    if counts["failed"]:
        if options.deletes:
            say("--delete is completed only by a run without failures")
        raise typer.Exit(1)


def as_json(report: Report) -> dict[str, Any]:
    return {**report.counts, "failures": [{"path": path, "error": error} for path, error in report.failures]}
