"""`shoal mirror`: lists mirrors, takes one over, or forgets one. `shoal sync --every` keeps one current."""

import os
from typing import Annotated, Final, NoReturn

import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.base.units import size
from shoalfs.cli.options import ClusterOptions, parsed
from shoalfs.cli.output import Format, OutputOption, print_line, print_rows
from shoalfs.cli.readable import date
from shoalfs.client.connect import find_cluster
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.host import typed_paths
from shoalfs.host.connection import ClusterChoice, Operator, call
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.messages.mirrors import Mirror, MirrorListing, Role
from shoalfs.mirrors import copy, passes
from shoalfs.mirrors.site import Address, name_of, opened
from shoalfs.process.progress import say
from shoalfs.transfer.places import Access
from shoalfs.transfer.report import Options, Report

TAKEN_OVER: Final = 3  # the exit code of `shoal sync --every`
_TITLES: Final = {
    "path": "directory",
    "role": "role",
    "peer": "other site",
    "moment": "whole moment",
    "snapshot": "snapshot",
}

app = typer.Typer(rich_markup_mode=None)

DirectoryArgument = Annotated[str, typer.Argument(metavar="DIR", help="A directory in a mount, or shoal://PATH.")]


def keep_current(
    cluster: ClusterChoice,
    source: str,
    source_access: Access | None,
    target: str,
    every: str,
    max_lag: str | None,
    options: Options,
) -> NoReturn:
    """`shoal sync --every`. Raises UserError and typer.Exit."""
    every_s, max_lag_s = max(1, parsed("sync: --every", every, values.duration_s)), 0
    if max_lag is not None:
        max_lag_s = parsed("sync: --max-lag", max_lag, values.duration_s)
    copy_at = _address(cluster, target)
    if source_access is None:
        source_at = _address(ClusterChoice(), source) if "://" not in source else _address(cluster, source)
    else:
        try:
            found, _ = find_cluster(source_access.cluster, "", source_access.config, None)
        except ConnectionError as error:
            raise UserError(f"sync: --from-cluster: {error}") from error
        source_at = Address(found, name_of(found), typed_paths.read_path(source).path)

    def on_pass(record: Mirror, report: Report) -> None:
        counts = report.counts
        if counts["copied"] or counts["deleted"] or counts["updated"]:
            done = (
                f"{counts['copied']} files ({size(counts['sent_bytes'])} sent), {counts['updated']} directories moved"
            )
            say(f"{copy_at} has {source_at} as of {date(record.moment_ns)}: {done}, {counts['deleted']} deleted")

    settings = passes.Settings(every_s, max_lag_s, options, on_pass, lambda text: say(f"warning: {text}"), _name_unsent)
    try:
        trio.run(passes.keep_current, source_at, copy_at, settings)
    except passes.TakenOver:
        remedy = f"to replace the files of {source_at} by its own, swap the two; else see `shoal mirror forget --help`"
        say(f"{copy_at} has taken over, and refuses these passes: {remedy}")
    raise typer.Exit(TAKEN_OVER)


@app.command("list")
def list_(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the mirrors of which this cluster has the source or the copy."""
    listing = call(cluster.locate(), lambda operator: MirrorClient(operator.leader).all())
    print_rows(output, as_rows(listing), _TITLES)


def as_rows(listing: MirrorListing) -> list[dict[str, object]]:
    return [
        {
            "id": one.id,
            "path": os.fsdecode(one.path),
            "role": one.role.name.lower().replace("_", " "),
            "peer": f"{one.peer}:{os.fsdecode(one.peer_path)}",
            "moment": date(one.moment_ns),
            "moment_ns": one.moment_ns,
            "lag_s": one.lag_s(listing.now_ns),
            "snapshot": one.whole,
            "left_out": list(map(os.fsdecode, one.left_out)),
            "failure": one.failure,
        }
        for one in listing.mirrors
    ]


@app.command("take-over")
def take_over(
    cluster: ClusterOptions,
    directory: DirectoryArgument,
    keep: Annotated[bool, typer.Option("--keep", help="Keep what has arrived since the last whole moment.")] = False,
) -> None:
    """Return the copy of a mirror to its last whole moment, and make it writable. From then on this cluster refuses the
    passes of the old source. It needs nothing of the other cluster. After an interruption, run it again."""
    address = _address(cluster, directory)

    async def run() -> tuple[Mirror, list[bytes]]:
        async with opened(address, is_copy=True) as site:
            return await copy.take_over(site, Report(), _name_unsent, keeps=keep)

    record, kept = trio.run(run)
    for path in kept:
        print_line(f"kept: {os.fsdecode(path)}")
    if kept:
        say(
            "these directories have the files of the interrupted pass, and only root may enter them: move what you need"
        )
    source = f"{record.peer}:{os.fsdecode(record.peer_path)}"
    say(f"{address} is writable; its last whole moment of {source} was {date(record.moment_ns)}")


@app.command()
def forget(
    cluster: ClusterOptions,
    mirror: Annotated[
        str, typer.Argument(metavar="DIR", help="The directory, as `shoal mirror list` has it, or the id.")
    ],
) -> None:
    """Remove this cluster's record of a mirror, with its snapshots. No file changes. The mirror can then neither go on
    nor go back. Stop its copier first, and take a copy over."""
    path = typed_paths.read_path(mirror) if "/" in mirror else None

    async def work(operator: Operator) -> None:
        client = MirrorClient(operator.leader)
        found = [
            one
            for one in (await client.all()).mirrors
            if (os.fsdecode(one.path) == path.path if path else one.id == mirror)
        ]
        if not found:
            raise UserError(f"mirror forget: {mirror}: no such mirror: see `shoal mirror list`")
        if len(found) > 1:
            ids = ", ".join(f"{one.id} (with {one.peer})" for one in found)
            raise UserError(f"mirror forget: {mirror} is in several mirrors: name one of {ids}")
        if found[0].is_read_only and (found[0].whole or found[0].role is Role.TAKING_OVER):
            raise UserError(f"mirror forget: {mirror} is a copy: run `shoal mirror take-over` first")
        await client.forget(found[0])

    call(cluster.locate(path), work)


def _name_unsent(snapshot: str, what: str, path: bytes) -> None:
    print_line(f"never arrived, and stays in snapshot {snapshot}: {what}: {os.fsdecode(path)}")


def _address(cluster: ClusterChoice, text: str) -> Address:
    path = typed_paths.read_path(text, may_be_bare=False)
    reach = cluster.locate(path)
    machine = str(reach.machine.directory) if reach.machine and reach.filesystem else ""
    found = Cluster(reach.mds, reach.cluster_id, reach.carriers(), "", machine)
    return Address(found, name_of(found), path.path)
