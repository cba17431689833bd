"""`shoal snapshot versions`, `diff` and `restore`, which need no more rights than the files' permissions give."""

import errno
import os
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import trio
import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_json_list, print_line, print_rows
from shoalfs.cli.readable import duration, size
from shoalfs.host import typed_paths
from shoalfs.host.connection import ClusterChoice
from shoalfs.process import umask
from shoalfs.process.progress import BYTES, Meter, say

if TYPE_CHECKING:  # the operators' commands of this group do without the client, which is slow to load
    from shoalfs.client.client import AsyncClient


PathArgument = Annotated[
    str,
    typer.Argument(
        metavar="PATH",
        help=f"A path {typed_paths.HELP}. It need not exist now.",
    ),
]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="A snapshot, as `versions` shows it.")]

_CLUSTER: Final = typed_paths.SCHEME[:-1]
_COLUMNS: Final = {"snapshot": "snapshot", "taken_ns": "taken", "mtime_ns": "modified", "size_bytes": "size"}


class _Place(NamedTuple):
    """A path below ``top``, which is a mount point, or the scheme with one slash."""

    top: str
    path: str
    typed: typed_paths.TypedPath


def _place(text: str, *, may_be_bare: bool = True) -> _Place:
    """The last name is not followed: it may be a symlink that is to be restored. Raises UserError."""
    found = typed_paths.read_path(text, follow=False, may_be_bare=may_be_bare)
    return _Place(_CLUSTER if found.mount is None else found.mount.point, os.path.normpath(found.of_client), found)


def _run[T](place: _Place, cluster: ClusterChoice, work: Callable[[AsyncClient], Awaitable[T]]) -> T:
    from shoalfs.client.connect import connect_async

    cluster = cluster.at(place.typed)

    async def connected() -> T:
        target = cluster.mds if place.top == _CLUSTER else place.top
        async with connect_async(target, config=cluster.config, state=cluster.state, label="snapshot") as client:
            return await work(client)

    return trio.run(connected)


def _write_back(place: _Place) -> None:
    """Stores into shared mappings are changes, too."""
    from shoalfs.client.mounted.write_back import write_back_below

    if place.top != _CLUSTER:
        write_back_below(place.top)


def versions(
    cluster: ClusterOptions,
    path: PathArgument,
    everything: Annotated[bool, typer.Option("--all", help="Also list snapshots in which it has not changed.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the earlier versions of a file, each in the last snapshot that has it, with the path at which any program
    can read it. For a directory, list all its snapshots. Exit code 1 if there is none."""
    from shoalfs.history import versions as finding

    place = _place(path)

    async def work(client: AsyncClient) -> list[finding.Version]:
        found = await finding.versions(client, place.path)
        # A mount of a subdirectory does not show the list of all snapshots.
        return [one._replace(path=(place.top if one.client is client else _CLUSTER) + one.path) for one in found]

    found = _run(place, cluster, work)
    rows: list[dict[str, Any]] = [
        {"snapshot": one.snapshot, "taken_ns": one.taken_ns, "mtime_ns": one.status.mtime_ns}
        | {"size_bytes": None if one.status.is_dir else one.status.size_bytes, "path": one.path}
        for one, later in zip(found, [*found[1:], None], strict=False)
        if everything or later is None or one.status.is_dir or not finding.is_same(one.status, later.status)
    ]
    if rows or output is Format.JSON:
        print_rows(output, rows, _COLUMNS | {"path": "path"})
    if not rows:
        say(f"{path}: no snapshot that you may read has it")
        raise typer.Exit(1)


def diff(
    cluster: ClusterOptions,
    path: Annotated[str, typer.Argument(metavar="DIR", help=f"A directory {typed_paths.HELP}.")],
    name: NameArgument,
    other: Annotated[str | None, typer.Argument(metavar="[OTHER]", help="A snapshot; by default the present.")] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List what was added, removed and modified in a directory since a snapshot. A rename counts as a removal and an
    addition. Exit code 1 if a directory could not be read."""
    from shoalfs.history.comparison import side_of
    from shoalfs.history.differences import Difference, differences
    from shoalfs.history.versions import version_in

    place, kept = _place(path), list[Difference]()

    def show(one: Difference) -> None:
        if output is not Format.JSON:
            print_line(f"{one.change:<10} {one.path}")
        if output is Format.JSON or one.change == "unreadable":
            kept.append(one)

    async def work(client: AsyncClient) -> None:
        old = await version_in(client, place.path, name)
        if not old.status.is_dir:
            raise NotADirectoryError(errno.ENOTDIR, "not a directory: `shoal snapshot versions` is for files", path)
        new = None if other is None else await version_in(client, place.path, other)
        if new is None:
            await client.stat(place.path, follow_symlinks=False)
        later = await side_of(client, place.path) if new is None else await side_of(new.client, new.path)
        await differences(await side_of(old.client, old.path), later, show)

    if other is None:
        _write_back(place)
    _run(place, cluster, work)
    if output is Format.JSON:
        print_json_list(one._asdict() for one in kept)
    if any(one.change == "unreadable" for one in kept):
        raise typer.Exit(1)


def restore(
    cluster: ClusterOptions,
    path: PathArgument,
    name: NameArgument,
    to: Annotated[str | None, typer.Option(metavar="NEW", help="Restore to this path instead of PATH.")] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Replace files that exist and have changed.")] = False,
    delete: Annotated[bool, typer.Option("--delete", help="As --replace, and remove what was added since.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore a file or a directory from a snapshot, without moving its bytes. Only root restores other users as
    owners. After an interruption, run it again with --replace. Exit code 1 if any file has failed."""
    from shoalfs.cli.commands.sync import as_json
    from shoalfs.history.restore import restore as restore_tree
    from shoalfs.history.versions import version_in
    from shoalfs.transfer.report import Report

    if replace or delete:
        typed_paths.check_not_root("snapshot restore", path if to is None else to)
    place, began_s = _place(path), time.monotonic()
    # A path of this machine must not be taken for one in the cluster.
    is_local = to is not None and os.path.dirname(to) != "/" and os.path.isdir(os.path.dirname(to))
    target = place if to is None else _place(to, may_be_bare=not is_local)
    if target.top != place.top:
        raise UserError(f"snapshot restore: --to {to}: name a path in the same mount; `shoal sync` copies elsewhere")
    meter = Meter("restoring", BYTES)
    report = Report(on_bytes=meter.advance, on_warning=lambda text: say(f"warning: {text}"))

    async def work(client: AsyncClient) -> None:
        old = await version_in(client, place.path, name)
        await restore_tree(client, old, target.path, report, replaces=replace or delete, deletes=delete)

    _write_back(target)
    with umask.for_others(), meter:
        _run(place, cluster, work)
    counts = report.counts
    if output is Format.JSON:
        print_json(as_json(report))
    else:
        for failed, error in report.failures:
            say(f"failed: {failed}: {error}")
        others = ", ".join(f"{counts[key]} {key}" for key in ("updated", "unchanged", "deleted", "failed"))
        took = duration(round(1000 * (time.monotonic() - began_s)))
        say(f"{counts['copied']} files restored ({size(counts['copied_bytes'])}), {others}; {took}")
    if counts["failed"]:
        raise typer.Exit(1)
