"""`shoal dataset`: frozen versions of data sets."""

import dataclasses
import gc
import logging
import os
import stat
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import partial
from typing import Annotated, Any, Final, NoReturn

import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.commands import mount as mount_command
from shoalfs.cli.options import (
    CredentialsOption,
    EndpointOption,
    FileOptions,
    RegionOption,
    parsed,
    period_s,
)
from shoalfs.cli.output import Format, OutputOption, print_json, print_json_list, print_line, print_rows
from shoalfs.cli.readable import cell, size
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import connect_async, mount_of_environment
from shoalfs.client.mounted.inner_mounts import InnerMounts
from shoalfs.client.mounted.system_calls import closed_after, syncfs
from shoalfs.client.private_copies import permissions_of
from shoalfs.datasets import catalog, sources
from shoalfs.datasets.catalog import SHORT, Reference
from shoalfs.datasets.image import Image, open_image
from shoalfs.datasets.lag import LagRecords, Site
from shoalfs.datasets.manifest import Manifest, differences
from shoalfs.datasets.writer import Written, open_writer
from shoalfs.host import joined, mountinfo, mountpoint, shutdown_order, typed_paths
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.mount_options import parse_options
from shoalfs.host.typed_paths import TypedPath, first_mounted
from shoalfs.host.usable_mounts import MOUNT_ENV
from shoalfs.process import umask
from shoalfs.process.progress import BYTES, Meter, say
from shoalfs.transfer.places import Access

app = typer.Typer(rich_markup_mode=None)

VersionArgument = Annotated[str, typer.Argument(metavar="VERSION", help="NAME:TAG or NAME@DIGEST.")]
SourcesArgument = Annotated[
    list[str],
    typer.Argument(
        metavar="SOURCE...", help='Directories, tar archives ("-": standard input), or URLs as for `shoal sync`.'
    ),
]
MoveOption = Annotated[bool, typer.Option("--move", help="Take the tag from another version that has it.")]

_YOUNG_OBJECTS: Final = 10_000  # between two collections: those of a page of files are gone by then
_TITLES: Final = {
    "name": "name",
    "tags": "tags",
    "digest": "digest",
    "files": "files",
    "size_bytes": "size",
    "new_bytes": "new",
    "created_ns": "created",
}


def _read(text: str) -> tuple[Reference, TypedPath | None]:
    try:
        return catalog.read_name(text)
    except ValueError as error:
        raise UserError(f"dataset: {error}") from None


def _parse(text: str) -> Reference:
    """A name that is never one of this machine."""
    return _read(typed_paths.SCHEME + text if text.startswith("/") else text)[0]


def _run[T](cluster: ClusterChoice, work: Callable[[AsyncClient], Awaitable[T]], source: TypedPath | None = None) -> T:
    """``source``: a path in the mount whose filesystem is meant."""
    cluster, target = cluster.at(source), source.mount.mds if source and source.mount else None

    async def connected() -> T:
        async with connect_async(target, config=cluster.config, state=cluster.state, label="dataset") as client:
            return await work(client)

    writes = logging.getLogger("shoal.fs.file_data")
    if not writes.isEnabledFor(logging.INFO):  # each write that it warns of is retried, or fails the command
        writes.setLevel(logging.ERROR)
    with umask.for_others():
        return trio.run(connected)


def _with_image[T](version: str, cluster: ClusterChoice, work: Callable[[Image], Awaitable[T]]) -> T:
    reference, path = _read(version)

    async def opened(client: AsyncClient) -> T:
        async with open_image(client, reference, needs_seal=False) as image:
            return await work(image)

    return _run(cluster, opened, path)


async def _warn_of_links(image: Image) -> None:
    count, first = await image.broken_links()
    if count:
        remedy = "their data is not in it: create a version with --dereference"
        say(f"warning: {count} symlinks lead out of this version or nowhere, such as {os.fsdecode(first)}: {remedy}")


@app.command("create")
def create(
    cluster: FileOptions,
    version: Annotated[str, typer.Argument(metavar="NAME:TAG", help="The data set, and a tag for the new version.")],
    places: SourcesArgument,
    base: Annotated[
        str | None,
        typer.Option(
            "--from", metavar="VERSION", help="Share unchanged files with this version; default: your newest."
        ),
    ] = None,
    full: Annotated[bool, typer.Option("--full", help="Read every file, and share nothing with a version.")] = False,
    follows: Annotated[
        bool, typer.Option("--dereference", "-L", help="Store the files and directories that symlinks lead to.")
    ] = False,
    move: MoveOption = False,
    endpoint: EndpointOption = None,
    region: RegionOption = None,
    credentials_file: CredentialsOption = None,
) -> None:
    """Freeze files as a version that can never change, and print its NAME@DIGEST. Several sources are merged."""
    (reference, path), older = _read(version), None if base is None else _read(base)[0]
    if not reference.tag:
        raise UserError(f"dataset create: {version}: no tag: write {reference.name}:v1, for example")
    if full and base:
        raise UserError("dataset create: --full and --from exclude each other: leave one out")
    access = Access(endpoint=endpoint or "", region=region or "", credentials_file=credentials_file or "")
    for place in places:
        if "://" not in place:
            typed_paths.check_local(place)
        typed_paths.check_not_root("dataset create", place, or_mount_point=False)
    inner = InnerMounts(places)

    async def work(client: AsyncClient) -> Written:
        async with open_writer(client, reference, older, full=full) as writer:
            with Meter("freezing", "files") as meter:
                for place in places:
                    await sources.add(client, writer, place, access, meter.advance, follows=follows)
            inner.check()
            if not meter.done:
                raise UserError(f"dataset create: {places[0]}: no files there: check the source")
            if writer.has_symlinks and not writer.has_files:
                raise UserError(f"dataset create: {places[0]}: only symlinks there: add --dereference")
            written = await writer.finish()
        if writer.has_symlinks:
            async with open_image(client, written.version) as image:
                await _warn_of_links(image)
        await catalog.set_tag(client, written.version, reference.tag, move=move)
        return written

    is_named = cluster.is_named or cluster.filesystem or os.environ.get(MOUNT_ENV)
    gc.set_threshold(_YOUNG_OBJECTS)
    written = _run(cluster, work, path or (None if is_named else first_mounted(filter(os.path.isdir, places[:1]))))
    stored = f"{size(written.header.new_bytes)} new" if written.is_new else "this version existed already"
    say(f"{reference}: {written.header.files} files, {size(written.header.size_bytes)}; {stored}")
    if written.is_private:
        image = written.version._replace(directory=path.local).image_path if path else f".{written.version.image_path}"
        say(f"other users cannot read it; to let them, in a mount: chmod a+r {image}")
    print_line(f"{path.local}@{written.version.digest}" if path else str(written.version))


@app.command("list")
def list_versions(
    cluster: FileOptions,
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="A data set; default: all in /frozen.")] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List versions, the oldest first. "new" is what a version does not share with the one before."""
    dataset, path = _read(name) if name else (None, None)
    listed = _run(cluster, partial(catalog.versions, dataset=dataset) if dataset else catalog.all_versions, path)
    rows = [dataclasses.asdict(one) for one in listed]
    if output is Format.TABLE:
        rows = [row | {"tags": ", ".join(row["tags"]), "digest": f"@{row['digest'][:SHORT]}"} for row in rows]
    print_rows(output, rows, _TITLES | ({"problem": "problem"} if any(one.problem for one in listed) else {}))


@app.command("show")
def show(
    cluster: FileOptions,
    version: VersionArgument,
    files: Annotated[bool, typer.Option("--files", help="Print the SHA-256 and path of each file instead.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show a version's digest, tags and size."""
    reference, path = _read(version)

    async def describe(client: AsyncClient) -> dict[str, Any]:
        found = await catalog.resolve(client, reference)
        for one in await catalog.versions(client, found):
            if one.digest == found.digest:
                return dataclasses.asdict(one) | {"image": found.image_path}
        raise UserError(f"dataset show: {version}: its image was removed: see `shoal trash list`")

    if files:
        manifest = _with_image(version, cluster, _manifest)
        regular = (number for number in manifest.numbers if stat.S_ISREG(manifest.row(number).mode))
        _print_paths(output, "sha256", ((manifest.row(one).sha256.hex(), manifest.path(one)) for one in regular))
    elif output is Format.JSON:
        print_json(_run(cluster, describe, path))
    else:
        for key, value in _run(cluster, describe, path).items():
            if value != "":
                print_line(f"{_TITLES.get(key, key):8} {cell(key, ', '.join(value) if key == 'tags' else value)}")


async def _manifest(image: Image) -> Manifest:
    return image.manifest


def _print_paths(output: Format, key: str, rows: Iterable[tuple[str, bytes]]) -> None:
    if output is Format.JSON:
        print_json_list({key: value, "path": os.fsdecode(path)} for value, path in rows)
    else:
        for value, path in rows:
            print_line(f"{value:7}  {os.fsdecode(path)}")


@app.command("diff")
def diff(
    cluster: FileOptions,
    old: Annotated[str, typer.Argument(metavar="OLD", help="NAME:TAG or NAME@DIGEST.")],
    new: Annotated[str, typer.Argument(metavar="NEW", help="The version to compare it with.")],
    output: OutputOption = Format.TABLE,
) -> None:
    """List the paths that were added, removed or changed, with exit code 1 if there are any."""
    before, after = (_with_image(version, cluster, _manifest) for version in (old, new))
    _print_paths(output, "change", differences(before, after))
    if before.header.digest != after.header.digest:
        raise typer.Exit(1)


@app.command("tag")
def tag_version(
    cluster: FileOptions,
    version: VersionArgument,
    tag: Annotated[str, typer.Argument(metavar="TAG", help="The new tag, such as stable.")],
    move: MoveOption = False,
) -> None:
    """Give a version another tag. Programs that have opened or mounted a version keep it."""
    reference, path = _read(version)
    tagged = _parse(f"{reference.name}:{tag}")

    async def work(client: AsyncClient) -> None:
        found = await catalog.resolve(client, reference)
        await catalog.set_tag(client, found, tagged.tag, move=move)
        say(f"{tagged} is {found}")

    _run(cluster, work, path)


@app.command("verify")
def verify(cluster: FileOptions, version: VersionArgument) -> None:
    """Read a version, and compare every file with its SHA-256. Prints the damaged ones, with exit code 1."""
    count = 0

    def damaged(path: bytes, error: OSError) -> None:
        nonlocal count
        count += 1
        print_line(f"{os.fsdecode(path)}: {error.strerror}")

    async def work(image: Image) -> int:
        with Meter("verifying", BYTES, image.manifest.header.size_bytes) as meter:
            await image.verify(meter.advance, damaged)
        if not count:
            await _warn_of_links(image)
            if not (await catalog.inode_of(image.file)).is_sealed:
                say(f"{version} is a plain copy: run `shoal dataset seal {version}` before programs use it")
        return image.manifest.header.files

    files = _with_image(version, cluster, work)
    if count:
        raise ShoalError(
            f"{version}: {count} files are damaged: run `shoal fsck`, or remove it and create it with --full"
        )
    say(f"{version}: all {files} files are intact")


@app.command("seal")
def seal(
    cluster: FileOptions,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME...]", help="Data sets or single versions; default: all in /frozen."),
    ] = None,
) -> None:
    """Verify versions that were restored from a backup or copied as files, and make them usable again."""
    from shoalfs.datasets.sealing import seal_copy

    named: list[tuple[Reference | None, TypedPath | None]] = [*map(_read, names)] if names else [(None, None)]

    async def work(reference: Reference | None, client: AsyncClient) -> int:
        failed = 0
        for version in await _versions_of(client, reference):
            try:
                with Meter(f"verifying {version.name}@{version.digest[:SHORT]}", BYTES) as meter:
                    is_new = await seal_copy(client, version, meter.advance)
                print_line(f"{version}: {'verified and sealed' if is_new else 'was sealed already'}")
            except OSError as error:
                if error.errno is None:  # the cluster does not answer
                    raise
                say(f"failed: {version}: {error.strerror}" if error.filename else f"failed: {error.strerror}")
                failed += 1
        return failed

    if sum(_run(cluster, partial(work, reference), path) for reference, path in named):
        raise typer.Exit(1)


async def _versions_of(client: AsyncClient, reference: Reference | None) -> list[Reference]:
    if reference is not None and (reference.tag or reference.digest):
        return [await catalog.resolve(client, reference)]
    listed = await (catalog.all_versions(client) if reference is None else catalog.versions(client, reference))
    if not listed:
        raise UserError(f"dataset seal: {reference or catalog.HOME}: no versions there: name their directory")
    return [Reference(os.path.join(catalog.HOME, one.name), digest=one.digest) for one in listed]


@app.command("export")
def export_version(
    cluster: FileOptions,
    version: VersionArgument,
    target: Annotated[
        str,
        typer.Argument(metavar="TARGET", help='A new directory, a new FILE.tar, or "-" for tar on standard output.'),
    ],
) -> None:
    """Copy the files of a version out, and verify them. TARGET appears when it is complete."""
    from shoalfs.datasets import export

    if "://" in target:
        raise UserError(f"dataset export: {target}: name a path of this machine, or pipe `-` into `shoal sync - URL`")
    typed_paths.check_local(target)
    if target != "-" and os.path.lexists(target):
        raise UserError(f"dataset export: {target}: exists: name a new directory or archive")
    if not os.path.isdir(os.path.dirname(os.path.abspath(target))):
        raise UserError(f"dataset export: {target}: the directory above it is missing: create that first")

    reference, path = _read(version)

    async def work(staged: str, client: AsyncClient) -> None:
        async with open_image(client, reference, needs_seal=False) as image:
            try:
                is_public = await catalog.is_public(client, image.version)
            except PermissionError:  # the directories above a mounted subdirectory are unknown
                is_public = not (await permissions_of(image.file)).is_private
            await write(staged, image, 0o777 if is_public else 0o700)  # a umask does not apply below a default ACL

    async def write(staged: str, image: Image, allowed: int) -> None:
        with Meter("exporting", BYTES, image.manifest.header.size_bytes) as meter:
            if not staged:
                await export.to_tar(image, sys.stdout.buffer, meter.advance)
            elif target.endswith(".tar"):
                async with await trio.open_file(staged, "xb", opener=partial(os.open, mode=allowed & 0o666)) as archive:
                    await export.to_tar(image, archive.wrapped, meter.advance)
            else:
                await trio.Path(staged).mkdir(allowed)
                await export.to_directory(image, staged, meter.advance, allowed)

    if target == "-":
        _run(cluster, partial(work, ""), path)
        return
    with tempfile.TemporaryDirectory(prefix=".export-", dir=os.path.dirname(os.path.abspath(target))) as hidden:
        _run(cluster, partial(work, f"{hidden}/new"), path)
        _sync(f"{hidden}/new")
        os.rename(f"{hidden}/new", target)
        _sync(hidden)


def _sync(path: str) -> None:
    with closed_after(os.open(path, os.O_RDONLY)) as opened:
        os.fsync(opened)
        syncfs(opened)  # the files in a directory


@app.command("remove")
def remove(cluster: FileOptions, version: VersionArgument) -> None:
    """Remove a tag, and its version unless that has another; or, by digest, a version with all its tags."""
    reference, path = _read(version)
    is_gone = _run(cluster, partial(catalog.remove, reference=reference), path)
    say(f"removed {version}" if is_gone else f"removed the tag {version}; the version has other tags")


@app.command("mount")
def mount(
    context: typer.Context,
    cluster: FileOptions,
    version: VersionArgument,
    mnt: Annotated[str, typer.Argument(metavar="MNT", help="An empty directory outside of any shoalfs mount.")],
    source: Annotated[
        str | None, typer.Option("--source", metavar="SOURCE", help="The cluster, as for `shoal mount`.")
    ] = None,
    options: Annotated[
        str, typer.Option("-o", metavar="OPTIONS", help="Mount options, such as cache=DIR,cache_size=SIZE.")
    ] = "",
    preload: Annotated[
        bool, typer.Option("--preload", help="First read it all into the page cache, in order.")
    ] = False,
    o_direct: Annotated[
        bool, typer.Option("--o-direct", help="Let programs use O_DIRECT, even if the files are small on average.")
    ] = False,
    wait_s: mount_command.WaitOption = 30.0,
    mkdir: Annotated[bool, typer.Option("--mkdir", help="Create MNT if it is missing.")] = False,
) -> None:
    """Mount a version read-only; the kernel answers lookups and opens itself. Needs root. umount(8) ends it."""
    from shoalfs.datasets import mounting

    reference, path = (_parse(version), None) if source or cluster.config else _read(version)  # as from fstab
    point = mountpoint.absolute(mnt)
    if os.geteuid():
        raise UserError("dataset mount: only root can mount EROFS: use shoalfs.open_dataset, or ask an operator")
    if (above := mountinfo.mount_of(point, mountinfo.mounts())) is not None and above.is_shoal:
        raise UserError(f"dataset mount: {point}: in a shoalfs mount, which would detach it: name another directory")
    # The cluster is mounted there until the image is open. Detached, that mount lasts as long as the image is in use.
    if source and cluster.filesystem:
        raise UserError(f"dataset mount: {source} already names a filesystem: leave out --filesystem")
    options, cluster = f"{options},ro,subdir=".lstrip(","), cluster if source else cluster.at(path)
    source = ",".join(path.mount.mds) if path and path.mount else source
    mount_command.mount(
        context, [*filter(None, [source]), point], True, wait_s, options, cluster.config, cluster.state, mkdir
    )
    try:
        mounted = mountinfo.mounted_at(point, mountinfo.mounts())
        assert mounted is not None
        found, image = mounting.open_checked(mounted, reference, for_all=mounting.is_open_to_all(point))
    finally:
        mountpoint.unmount(point, lazy=True)
    with closed_after(image):
        if preload:
            with Meter("preloading", BYTES, os.fstat(image).st_blocks * 512) as meter:
                mounting.preload(image, meter.advance)
        mounting.mount_image(image, found, point, mounted, direct=not preload, o_direct=o_direct)
        if not preload and parse_options(options).keys().isdisjoint({"mount.cache_bytes", "mount.memory"}):
            mounting.load_neighbours(image, point)
    shutdown_order.register(point)
    say(f"{point} is {found}")


@app.command("mirror")
def mirror_versions(
    cluster: FileOptions,
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="Data sets with all their tags, or single versions.")
    ],
    source: Annotated[
        str,
        typer.Option(
            "--from", metavar="CLUSTER", help="The cluster that has them: its name, configuration file or address."
        ),
    ],
    every: Annotated[
        str | None,
        typer.Option("--every", metavar="TIME", help="Keep running, with this polling interval, such as 1m."),
    ] = None,
    max_lag: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="With --every: the lag beyond which both sites warn; by default five periods, and at least 15m.",
        ),
    ] = None,
) -> None:
    """Copy versions from another cluster to this one. Only files that differ are sent, an interrupted copy goes on, and
    a tag moves when its version is complete. Nothing is removed. With --every and an operator's role, `shoal status`
    shows the lag at both clusters."""
    from shoalfs.datasets.mirror import mirror

    references, pause_s = (
        [_read(name)[0] for name in names],
        None if every is None else max(1, parsed("--every", every, values.duration_s)),
    )
    if max_lag is not None and every is None:
        raise UserError("dataset mirror: --max-lag is for a mirror that keeps running: add --every")
    max_lag_s = 0 if max_lag is None else period_s("--max-lag", max_lag)
    name = source.removesuffix(":")  # a cluster's, even if the working directory has a directory of that name
    config = source if os.path.isfile(source) else joined.config_named(name) if joined.is_name(name) else None

    async def work(reference: Reference, target: AsyncClient) -> None:
        async with connect_async(None if config else name, config=config, label="mirror") as client:
            if await client.filesystem_id() == await target.filesystem_id():
                raise UserError(f"dataset mirror: {source} is also the target: name the target with --config")
            with Meter(f"mirroring {reference}", BYTES) as meter:
                async with aclosing(mirror(client, target, reference, meter.advance)) as changes:
                    async for found, tags, sent_bytes, lacks_owner in changes:
                        print_line(f"{found}: {size(sent_bytes)} sent; tags: {', '.join(tags) or 'none'}")
                        if lacks_owner:
                            remedy = "run this as root, and give their quota room"
                            say(f"warning: {found}: its owner may be unable to read this copy: {remedy}")

    if pause_s is None:
        for reference in references:
            _run(cluster, partial(work, reference))
        return
    records = _lag_records(cluster.at(), None if config else name, config, references, pause_s, max_lag_s)
    _keep_mirroring(references, lambda reference: _run(cluster, partial(work, reference)), records, pause_s)


def _lag_records(
    target: ClusterChoice,
    source: str | None,
    config: str | None,
    references: list[Reference],
    every_s: int,
    max_lag_s: int,
) -> dict[Reference, LagRecords]:
    def warn(text: str) -> None:
        say(f"warning: {text}")

    try:
        place = None if target.state else mount_of_environment(target.config)
        sites = Site.find(source, config, None), Site.find(place, target.config, target.state)
    except ConnectionError as error:
        warn(f"no status shows this mirror's lag: {error}")
        return {}
    if not set(sites[0].cluster.nodes).isdisjoint(sites[1].cluster.nodes):  # the first pass refuses that
        return {}
    return {one: LagRecords(*sites, one, every_s, max_lag_s, warn) for one in references}


def _keep_mirroring(
    references: list[Reference],
    run_pass: Callable[[Reference], None],
    records: dict[Reference, LagRecords],
    pause_s: int,
) -> NoReturn:
    for one in records.values():
        trio.run(one.note)
    while True:
        for reference in references:
            moment_ns, failure = time.time_ns(), ""
            try:
                run_pass(reference)
            except OSError as error:
                moment_ns, failure = 0, str(error)
                say(f"{reference}: {error}: trying again in {pause_s} s")
            if reference in records:
                trio.run(records[reference].note, moment_ns, failure)
        time.sleep(pause_s)
