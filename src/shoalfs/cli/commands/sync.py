"""`shoal sync` copies what differs between two trees; `shoal clone` copies a tree without moving its bytes."""

import os
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.base.units import duration, size
from shoalfs.cli.commands.mirror import keep_current
from shoalfs.cli.options import (
    ClusterOptions,
    CredentialsOption,
    EndpointOption,
    RegionOption,
    parsed,
)
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.client.connect import connect_async
from shoalfs.client.mounted.write_back import write_back_below
from shoalfs.host import mountinfo, typed_paths
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.path_list import read_paths_below
from shoalfs.process import umask
from shoalfs.process.progress import BYTES, Meter, say
from shoalfs.transfer import places
from shoalfs.transfer.clone import clone as clone_tree
from shoalfs.transfer.entries import Entry
from shoalfs.transfer.report import Options, Report
from shoalfs.transfer.selection import Part, Selection
from shoalfs.transfer.sync import sync as sync_trees

_VERBS: Final = {"copied": "copy", "updated": "update", "deleted": "delete"}
_SOURCE_HELP: Final = (
    "A directory, shoal://PATH, s3://BUCKET/PREFIX, gs:// or az://; or tar archives, with - for the standard input."
)
_INCLUDE_HELP: Final = "Take only paths that match; may be repeated."
_EXCLUDE_HELP: Final = "Leave paths that match alone; may be repeated."
_DEREFERENCE_HELP: Final = "Copy what symlinks lead to, in place of the symlinks."
_SHARE_HELP: Final = "Let users into TARGET although the directory SOURCE is closed to them."
_LIST_HELP: Final = 'Take only these paths of SOURCE, one per line or ended by NUL; "-": standard input.'
_PART_HELP: Final = "Copy only part K of N, such as 2/4, while other machines or processes copy the others."
_CLUSTER_HELP: Final = "For shoal:// as SOURCE, another cluster: its name, a node's address, or a configuration file."
_EVERY_HELP: Final = "Keep running: TARGET is a read-only mirror of SOURCE, with a pass this often, such as 1m."
_MAX_LAG_HELP: Final = "With --every: the lag beyond which both sites warn; by default five periods, and at least 15m."


def sync(
    cluster: ClusterOptions,
    sources: Annotated[list[str], typer.Argument(metavar="SOURCE...", help=_SOURCE_HELP)],
    target: Annotated[str, typer.Argument(metavar="TARGET", help="A directory, shoal://PATH, or a bucket.")],
    include: Annotated[list[str] | None, typer.Option(metavar="PATTERN", help=_INCLUDE_HELP)] = None,
    exclude: Annotated[list[str] | None, typer.Option(metavar="PATTERN", help=_EXCLUDE_HELP)] = None,
    delete: Annotated[bool, typer.Option("--delete", help="Remove from TARGET what SOURCE does not have.")] = False,
    update: Annotated[bool, typer.Option("--update", "-u", help="Keep files that are newer in TARGET.")] = False,
    files_from: Annotated[str | None, typer.Option(metavar="FILE", help=_LIST_HELP)] = None,
    part: Annotated[str | None, typer.Option(metavar="K/N", help=_PART_HELP)] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List what would change, and change nothing.")] = False,
    verify: Annotated[bool, typer.Option("--verify", help="Compare contents too, and read each copy back.")] = False,
    owners: Annotated[bool, typer.Option("--owners", help="Keep owners, groups and set-id bits; needs root.")] = False,
    dereference: Annotated[bool, typer.Option("--dereference", "-L", help=_DEREFERENCE_HELP)] = False,
    share: Annotated[bool, typer.Option("--share", help=_SHARE_HELP)] = False,
    rate: Annotated[str, typer.Option(metavar="SIZE", help="Bytes per second, such as 200MiB; 0: no limit.")] = "0",
    jobs: Annotated[int, typer.Option(min=1, max=32, help="Large files, or batches of small ones, at a time.")] = 8,
    endpoint: EndpointOption = None,
    region: RegionOption = None,
    credentials_file: CredentialsOption = None,
    from_cluster: Annotated[str | None, typer.Option(metavar="CLUSTER", help=_CLUSTER_HELP)] = None,
    every: Annotated[str | None, typer.Option(metavar="TIME", help=_EVERY_HELP)] = None,
    max_lag: Annotated[str | None, typer.Option(metavar="TIME", help=_MAX_LAG_HELP)] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Copy the files of SOURCE that TARGET lacks, or has in another version. Each file appears whole. After an
    interruption, run it again. Exit code 1 if any file has failed."""
    bytes_per_s = parsed("sync: --rate", rate, values.bytes_per_s)
    cluster = _chosen(cluster, [target, *(sources if from_cluster is None else ())])
    to = places.Access(cluster.mds, cluster.config, cluster.state, endpoint or "", region or "", credentials_file or "")
    if files_from == "-" and "-" in sources:
        raise UserError("sync: the standard input cannot have both the list and the archive: put the list in a file")
    other = None if from_cluster is None else _access_to(from_cluster, sources[0])
    if every is not None or max_lag is not None:
        if not every or any((include, exclude, update, files_from, part, dry_run, verify, dereference, sources[1:])):
            raise UserError(
                "sync: a mirror has --every, one SOURCE, and at most --max-lag, --rate, --jobs, --share, --delete"
            )
        options = Options(deletes=delete, bytes_per_s=bytes_per_s, jobs=jobs, opens=share)
        keep_current(cluster, sources[0], other, target, every, max_lag, options)
    listed = None if files_from is None else read_paths_below(files_from, sources[0])

    async def run(options: Options, report: Report) -> None:
        if listed is not None and not listed:
            report.warn(f"--files-from {files_from} names no path, so nothing is copied")
        async with places.opened(sources, other or to, target, to, options, report) as trees:
            await sync_trees(*trees, options, report)

    with umask.for_others():
        os.umask(mask := os.umask(0o077))
        tops = [os.path.basename(os.path.abspath(one)) for one in (sources[0], target)]
        selection = Selection(include or (), exclude or (), tops, listed)
        options = Options(selection, delete, dry_run, verify, owners, bytes_per_s, jobs, mask)
        own = None if part is None else parsed("sync: --part", part, Part.parse)
        options = replace(options, follows=dereference, opens=share, updates=update, part=own)
        _reporting(run, options, output)


def _access_to(cluster: str, source: str) -> places.Access:
    if not source.startswith("shoal://"):
        raise UserError(f"sync: {source}: with --from-cluster, name the source as shoal://PATH")
    return places.Access(config=cluster) if os.path.isfile(cluster) else places.Access(cluster)


def _chosen(cluster: ClusterChoice, places: Sequence[str]) -> ClusterChoice:
    """A copy may lead from one filesystem to another. The options are for shoal://, else for the first of ``places``
    that is in a mount."""
    urls = (typed_paths.read_path(text) for text in places if text.startswith(typed_paths.SCHEME))
    path = next(urls, None) or typed_paths.first_mounted(places)
    return cluster if path is None else cluster.at(path)


def clone(
    cluster: ClusterOptions,
    source: Annotated[str, typer.Argument(metavar="DIR", help="A directory in a mount, or shoal://PATH.")],
    copy: Annotated[str, typer.Argument(metavar="COPY", help="A new name in the same cluster.")],
    exclude: Annotated[
        list[str] | None, typer.Option(metavar="PATTERN", help="Leave out paths that match; may be repeated.")
    ] = None,
    owners: Annotated[bool, typer.Option("--owners", help="Keep owners, groups and set-id bits; needs root.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Copy a directory without moving its bytes: the files share their chunks until they are changed. COPY appears when
    it is whole. After an interruption, run it again. Exit code 1 if any file has failed."""
    old = typed_paths.read_path(source, may_be_bare=False)
    new = typed_paths.read_path(copy if "://" in copy else copy.rstrip("/") or copy, follow=False, may_be_bare=False)
    if old.mount != new.mount or (old.mount is not None and old.mount.is_read_only):
        remedy = "name both in one writable mount of shoalfs, or both as shoal://PATH; `shoal sync` copies elsewhere"
        raise UserError(f"clone: {source}, {copy}: {remedy}")
    cluster = cluster.at(old)
    if old.mount is None:
        connecting = connect_async(cluster.mds, config=cluster.config, state=cluster.state, label="clone")
    else:
        if below := mountinfo.mounts_below(old.local, mountinfo.mounts()):
            remedy = "copy with `shoal sync`, or name both as shoal://PATH to clone only the files of the cluster"
            raise UserError(f"clone: {below[0].point}: another filesystem is mounted there: {remedy}")
        write_back_below(source)
        connecting = connect_async(old.mount.point, label="clone")

    async def run(options: Options, report: Report) -> None:
        async with connecting as client:
            places.record_no_reads(client)
            await clone_tree(client, old.of_client, new.of_client, options, report)

    with umask.for_others():
        _reporting(run, Options(Selection((), exclude or ()), keeps_owners=owners, shares=True), output)


def _reporting(run: Callable[[Options, Report], Awaitable[None]], options: Options, output: Format) -> None:
    meter, began_s = Meter("copying", BYTES), time.monotonic()

    def on_entry(action: str, entry: Entry) -> None:
        if entry.problem:
            say(f"{action}: {os.fsdecode(entry.path)}: {entry.problem}")
        elif options.is_dry and action in _VERBS and output is not Format.JSON:
            print_line(f"{_VERBS[action]} {os.fsdecode(entry.path)}")

    report = Report(on_entry, meter.advance, on_warning=lambda text: say(f"warning: {text}"))
    report.on_files, report.on_total = meter.count_files, meter.expect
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
        keys = ("updated", "unchanged", "deleted", *(["skipped"] if counts["skipped"] else []), "failed")
        others = ", ".join(f"{counts[key]} {key}" for key in keys)
        end = "dry run" if options.is_dry else duration(round(1000 * (time.monotonic() - began_s)))
        say(f"{counts['copied']} files copied ({size(counts['copied_bytes'])}), {others}; {end}")
    if counts["failed"]:
        if options.shares:
            say("the copy appears after a run without failures; until then it is in .shoal-clone-* beside its place")
        raise typer.Exit(1)


def as_json(report: Report) -> dict[str, Any]:
    failures = [{"path": path, "error": error} for path, error in report.failures]
    skips = [{"path": path, "reason": reason} for path, reason in report.skips]
    return {**report.counts, "failures": failures, "skips": skips, "warnings": report.warnings}
