"""`shoal tier`, `shoal warmup`, `shoal pin`: where the bytes of files are, and where they belong."""

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any

import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.commands.tiers import policy as policy_cli
from shoalfs.cli.commands.tiers.shared import RateOption, WaitOption, print_result
from shoalfs.cli.options import FileOptions, parsed
from shoalfs.cli.output import Format, OutputOption, print_line, print_name, print_rows
from shoalfs.cli.readable import size
from shoalfs.client.tiers import Tiers
from shoalfs.host import cache_warmup, mountinfo, typed_paths, usable_mounts
from shoalfs.host.mount_attributes import places_below
from shoalfs.host.path_list import read_paths
from shoalfs.process.progress import BYTES, Meter, say
from shoalfs.tiers.cluster import ConnectedCluster, with_cluster
from shoalfs.tiers.movement import Movement, MoveResult, places, warm_pool
from shoalfs.tiers.records import Pin, Records
from shoalfs.tiers.throttle import Throttle
from shoalfs.tiers.tree import SkippedLinks, files_below

app = typer.Typer(help="Move file data between pools, and show where it is.", rich_markup_mode=None)
app.add_typer(policy_cli.app, name="policy")
app.command("run")(policy_cli.run)

PathArgument = Annotated[str, typer.Argument(metavar="PATH", help=f"A file or directory {typed_paths.HELP}.")]
PathsArgument = Annotated[
    list[str] | None, typer.Argument(metavar="PATH...", help=f"Files or directories {typed_paths.HELP}.")
]


# --- moving by hand --------------------------------------------------------------------------------------------------


class MeteredThrottle(Throttle):
    """Shows the progress of a move: counts in ``meter`` the bytes that it admits.

    ``moved_bytes``: those that were copied and linked.
    """

    def __init__(self, bytes_per_s: int, records: Records | None, total_bytes: int) -> None:
        super().__init__(bytes_per_s, records)
        self.meter = Meter("moving", BYTES, total_bytes, trio.current_time)
        self.moved_bytes = 0
        self._last_notice = ""

    def linked(self, size_bytes: int) -> None:
        """Bytes that were copied but not linked do not count."""
        self.moved_bytes += size_bytes
        self.meter.done = self.moved_bytes
        if size_bytes:
            self._last_notice = ""

    def waiting(self, error: OSError) -> None:
        """The move waits for the end of an outage."""
        self._notify(f"waiting to try again: {error.strerror}")

    def _admit(self, size_bytes: int) -> float:
        self.meter.advance(0)  # this chunk is not copied yet
        self.meter.done += size_bytes
        return super()._admit(size_bytes)

    def _notify(self, line: str) -> None:
        if line != self._last_notice:
            self._last_notice = line
            say(line)


@app.command("move")
def move(
    choice: FileOptions,
    path: PathArgument,
    pool: Annotated[str, typer.Argument(metavar="POOL", help="Name of the pool, from `shoal pool list`.")],
    recursive: Annotated[bool, typer.Option("--recursive", "-r", help="Move all files below a directory.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show how much data would move.")] = False,
    rate: RateOption = "0",
    wait: WaitOption = "10m",
) -> None:
    """Move the data of a file to another pool. The file can stay in use. Later writes also go to that pool, unless it
    is an object store. The move can be interrupted at any time; run the same command to resume it."""
    is_local = typed_paths.read_path(path).mount is not None
    if not recursive and (os.path.isdir(path) if is_local else with_cluster([path], choice, _is_directory)):
        raise UserError(f"tier move: {path} is a directory: use --recursive for all files below it")
    _report_mounts([path])
    work = partial(
        _move,
        pool=pool,
        bytes_per_s=parsed("--rate", rate, values.bytes_per_s),
        retry_s=parsed("--wait", wait, values.duration_s),
    )
    if dry_run:
        print_result(with_cluster([path], choice, partial(_count, pool=pool))[0], "would move")
    else:
        print_result(with_cluster([path], choice, work), "moved")


@app.command("pause")
def pause(choice: FileOptions, path: policy_cli.PathArgument = None) -> None:
    """Pause all policies and `tier move` commands in the cluster. `shoal warmup` is not paused."""
    with_cluster(policy_cli.named(path), choice, lambda cluster: Records(cluster.client).pause(is_paused=True))
    say("moves are paused until `shoal tier resume`")


@app.command("resume")
def resume(choice: FileOptions, path: policy_cli.PathArgument = None) -> None:
    """Resume moves after `shoal tier pause`."""
    with_cluster(policy_cli.named(path), choice, lambda cluster: Records(cluster.client).pause(is_paused=False))
    say("moves are resumed")


@app.command("find")
def find(
    choice: FileOptions,
    path: PathArgument,
    pool: Annotated[
        str | None, typer.Option(metavar="NAME", help="Print the files that have data in this pool instead.")
    ] = None,
    null: Annotated[
        bool, typer.Option("--print0", "-0", help="Print exact names, each terminated by NUL, for xargs -0.")
    ] = False,
) -> None:
    """Print the paths of cold files, as find(1) would: those that `shoal warmup` would bring back."""
    _report_mounts([path])
    with_cluster([path], choice, partial(_find, named=path, pool=pool, show=print_name if null else print_line))


@app.command("where")
def where(choice: FileOptions, path: PathArgument, output: OutputOption = Format.TABLE) -> None:
    """Show how much of a file, or of all files below a directory, is in which pool."""
    choice = choice.at(typed_paths.read_path(path))
    _report_mounts([path])
    try:
        rows = with_cluster([path], choice, _where)
    except Exception as error:
        mount = typed_paths.read_path(path).mount
        if choice.is_named or mount is None or not usable_mounts.may_answer(error, mount):
            raise
        links = SkippedLinks()
        rows = as_rows(places_below(path, links.add))
        _report_links(links)
    print_rows(output, rows, {"pool": "pool", "files": "files", "size_bytes": "size"})


def warmup(
    choice: FileOptions,
    paths: PathsArgument = None,
    listed: Annotated[
        str | None,
        typer.Option(
            "--from", metavar="FILE", help='Read the paths from this file, one per line; "-": standard input.'
        ),
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Only show how much data is still cold, with exit code 1 if any is.")
    ] = False,
    cache: Annotated[
        bool, typer.Option("--cache", help="Fill the mount's cache on this machine's disk instead.")
    ] = False,
    rate: RateOption = "0",
    wait: WaitOption = "10m",
) -> None:
    """Bring data back from cold pools before a job needs it. Each file moves to its own pool, or to its directory's
    pool if that is faster. Symlinks are followed. This counts as a read of the files."""
    named = [*(paths or ()), *(() if listed is None else read_paths(listed))]
    if not named:
        raise UserError("warmup: name a PATH, or a list of them with --from")
    if cache:
        if check or parsed("--rate", rate, values.bytes_per_s):
            raise UserError("warmup: --cache takes neither --check nor --rate: see `shoal cache status`")
        _warm_cache(named)
        return
    _report_mounts(named)
    work = partial(
        _move,
        pool=None,
        bytes_per_s=parsed("--rate", rate, values.bytes_per_s),
        retry_s=parsed("--wait", wait, values.duration_s),
    )
    if not check:
        print_result(with_cluster(named, choice, work), "brought back")
        return
    cold, all_bytes = with_cluster(named, choice, partial(_count, pool=None))
    print_result(cold, "is cold:")
    warm_bytes = max(0, all_bytes - cold.size_bytes)
    print_line(
        f"is warm: {size(warm_bytes)} of {size(all_bytes)} ({100 * warm_bytes // all_bytes if all_bytes else 100} %)"
    )
    if cold.files:
        raise typer.Exit(1)


def _warm_cache(paths: list[str]) -> None:
    done = cache_warmup.CacheWarmup()
    with Meter("reading", BYTES) as meter:
        done.run(paths, meter.advance)
    if done.left_out:
        say(f"left out {done.left_out} names that lead to no file of a cluster, such as {done.first_left_out}")
    if done.inline_bytes:
        say(f"{size(done.inline_bytes)} are stored in the metadata, and are never cached: freeze such small files")
    if done.missing_bytes:
        remedy = "see `shoal cache status DIR`, and raise cache_size or run `shoal cache clear DIR`"
        raise ShoalError(f"warmup: the cache did not take {size(done.missing_bytes)} of {size(meter.done)}: {remedy}")
    unchecked = (
        f"{size(done.unchecked_bytes)} cannot be checked: `shoal cache status DIR` shows what the cache has kept"
    )
    print_line(f"read {size(meter.done)}; {unchecked if done.unchecked_bytes else 'the cache has all their chunks'}")


def pin(choice: FileOptions, paths: PathsArgument = None) -> None:
    """Pin files, or everything in a directory, so that no policy moves them. Without a path, list what is pinned.
    To hold a job to one version of a data set, open it as NAME@DIGEST instead."""
    if not paths:
        for kept in with_cluster([], choice, lambda cluster: Records(cluster.client).pins()):
            print_line(kept.path)
        return
    with_cluster(paths, choice, partial(_pin, is_kept=True))


def unpin(
    choice: FileOptions,
    paths: Annotated[list[str], typer.Argument(metavar="PATH...", help="Pinned files or directories.")],
) -> None:
    """Unpin files or directories, so that policies can move them again."""
    with_cluster(paths, choice, partial(_pin, is_kept=False))


async def _is_directory(cluster: ConnectedCluster) -> bool:
    return (await cluster.client.stat(cluster.paths[0])).is_dir


def _movement(cluster: ConnectedCluster, pool: str | None) -> Movement:
    client = cluster.client
    return Movement(client, cluster.paths, None if pool is None else Tiers(client.shared, client.user).pool(pool))


async def _count(cluster: ConnectedCluster, pool: str | None) -> tuple[MoveResult, int]:
    """What would move, and the bytes of all files."""
    movement, done = _movement(cluster, pool), MoveResult()
    async for path, outcome in movement.elsewhere():
        done.note(path, outcome)
    _report_broken_links(movement)
    return done, movement.all_bytes


async def _move(cluster: ConnectedCluster, pool: str | None, *, bytes_per_s: int, retry_s: int) -> MoveResult:
    movement = _movement(cluster, pool)
    total_bytes = 0
    with Meter("scanning", "files") as scanned:
        async for _, outcome in movement.elsewhere():
            total_bytes += outcome if isinstance(outcome, int) else 0
            scanned.advance(1)
    throttle = MeteredThrottle(bytes_per_s, None if pool is None else Records(cluster.client), total_bytes)
    with throttle.meter:
        done = await movement.move(throttle, retry_s, throttle.waiting)
    done.size_bytes = throttle.moved_bytes  # with the parts of files that moved before a failure
    _report_broken_links(movement)
    return done


def _report_mounts(paths: Sequence[str]) -> None:
    mounts = mountinfo.mounts()
    for path in filter(os.path.isdir, paths):
        local = typed_paths.read_path(path).local
        for mount in mountinfo.mounts_below(local, mounts) if local else ():
            say(f"left out {mount.point}: another filesystem is mounted there")


def _report_links(links: SkippedLinks) -> None:
    if links.count:
        say(f"left out {links.count} symlinks, such as {os.fsdecode(links.first)}: name what they lead to")


def _report_broken_links(movement: Movement) -> None:
    _report_links(movement.skipped_links)
    if links := movement.broken_links:
        say(f"left out {len(links)} symlinks that lead to no file of this cluster, such as {os.fsdecode(links[0])}")


async def _find(cluster: ConnectedCluster, named: str, pool: str | None, show: Callable[[str], None]) -> None:
    client, top = cluster.client, cluster.paths[0]
    if pool not in (None, "metadata"):
        Tiers(client.shared, client.user).pool(pool or "")  # it has to exist
    links = SkippedLinks()
    async for path, inode, directory in files_below(client, top, links.add):
        found = set(await places(client, inode))
        warm = warm_pool(client.shared.metadata.map.pools, inode, directory)
        if found - {"metadata", warm.name} if pool is None else pool in found:
            show(named if path == top else os.path.join(named, os.fsdecode(path[len(top) :].lstrip(b"/"))))
    _report_links(links)


async def _where(cluster: ConnectedCluster) -> list[dict[str, Any]]:
    found: dict[str, tuple[int, int]] = {}
    links = SkippedLinks()
    async for _, inode, _ in files_below(cluster.client, cluster.paths[0], links.add):
        for pool, size_bytes in (await places(cluster.client, inode)).items():
            files_before, bytes_before = found.get(pool, (0, 0))
            found[pool] = files_before + 1, bytes_before + size_bytes
    _report_links(links)
    return as_rows(found)


def as_rows(found: Mapping[str, tuple[int, int]]) -> list[dict[str, Any]]:
    """One row for each pool, of its files and their bytes there."""
    return [{"pool": pool, "files": files, "size_bytes": total} for pool, (files, total) in sorted(found.items())]


async def _pin(cluster: ConnectedCluster, *, is_kept: bool) -> None:
    records = Records(cluster.client)
    for path in cluster.paths:
        record = Pin((await cluster.client.stat(path)).ino, path.decode(errors="replace"))
        if is_kept:
            await records.put(record)
        elif record.ino in {pin.ino for pin in await records.pins()}:
            await records.drop(record)
        else:
            raise UserError(f"unpin: {os.fsdecode(path)}: was not pinned: see `shoal pin`")
