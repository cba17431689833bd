"""What the arguments of `shoal sync` mean: opens the source and the target that they name."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import UserError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import connect_async
from shoalfs.client.errors import os_errors
from shoalfs.client.mounted.client import MountClient, local_path
from shoalfs.client.mounted.inner_mounts import InnerMounts
from shoalfs.client.mounted.system_calls import in_thread
from shoalfs.client.mounted.write_back import write_back_below
from shoalfs.client.permissions import Permissions
from shoalfs.client.private_copies import local_permissions
from shoalfs.host import mountinfo, typed_paths
from shoalfs.mds.messages import Inode
from shoalfs.transfer.archive import Archives
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.entries import Entry, Filesystem, Source, Target
from shoalfs.transfer.local import LocalTree
from shoalfs.transfer.report import Options, Report
from shoalfs.transfer.top_directory import must_close, protect_top, too_open

SCHEMES: Final = ("s3://", "gs://", "az://")


@dataclass(frozen=True)
class Access:
    """How to reach the cluster of ``shoal://``, as for :func:`shoalfs.connect`, and buckets."""

    cluster: str | Sequence[str] | None = None
    config: str | None = None
    state: str | None = None
    endpoint: str = ""
    region: str = ""
    credentials_file: str = ""


class Place(NamedTuple):
    """An opened source or target.

    ``names`` are the same for two ways to one directory, and longer for one below it. In a cluster, ``client`` reaches
    it at ``path``.
    """

    tree: Target
    names: set[str]
    path: str = ""
    client: AsyncClient | None = None

    def overlaps(self, names: set[str]) -> bool:
        return any(one.startswith(other) or other.startswith(one) for one in names for other in self.names)


@asynccontextmanager
async def opened(
    sources: Sequence[str], source_access: Access, target: str, target_access: Access, options: Options, report: Report
) -> AsyncIterator[tuple[Source, Target]]:
    """Creates the target's directory. Raises UserError and OSError."""
    if target == "-" or is_archive(target):
        raise UserError(f"sync: {target}: the target must be a directory or a bucket")
    _check_typed(sources, target, deletes=options.deletes)
    inner = InnerMounts([*sources, target])
    async with AsyncExitStack() as stack:
        source: Source
        if all(map(is_archive, sources)):
            if options.part is not None:
                raise UserError(f"sync: {sources[0]}: --part cannot divide an archive: give each run other archives")
            source, names = (
                Archives(sources),
                {_local_name(path) for path in sources if path != "-" and options.deletes},
            )
        elif len(sources) == 1:
            source, names, path, client = await _open(stack, sources[0], source_access)
            if path:
                await client.stat(f"{path}/") if client else os.stat(path)
        else:
            other = next(text for text in sources if not is_archive(text))
            raise UserError(f"sync: {other}: not a file: name one directory or bucket, or only tar archives")
        place = await _open(stack, target, target_access)
        if place.overlaps(names):
            raise UserError(f"sync: {target}: it is in the source, or the source is in it: choose another target")
        if options.follows and not isinstance(source, Filesystem):
            raise UserError(f"sync: {sources[0]}: --dereference needs a directory: copy it into one first")
        # The source first, so that one that fails leaves no open directory.
        await _prepare(place, target, await source.describe_top(), options, report)
        if options.follows and isinstance(source, Filesystem):
            if "://" not in sources[0]:  # only the kernel can follow a symlink out of a mount
                source = LocalTree(sources[0])
            is_local = isinstance(source, LocalTree) and "://" not in target
            await source.follow_symlinks(LocalTree(target) if is_local else place.tree)
        inner.check()
        yield source, place.tree
    inner.check()


def _check_typed(sources: Sequence[str], target: str, *, deletes: bool) -> None:
    """Refuse the slips that would copy or delete in another place than the user means. Raises UserError."""
    for text in (*sources, target):
        if "://" not in text:
            typed_paths.check_local(text, is_target=text is target)
        if text is target or "://" not in text:
            typed_paths.check_not_root("sync", text, or_mount_point=deletes and text is target)
    if deletes and target.startswith(SCHEMES) and target.endswith("/") and target.rstrip("/").count("/") == 2:
        remedy = f"if you mean all of it, write {target.rstrip('/')}"
        raise UserError(f"sync: {target} is a whole bucket, as an empty variable would leave it; {remedy}")


async def _prepare(place: Place, text: str, top: Entry | None, options: Options, report: Report) -> None:
    """Create the target's directory, and see to it that it is as private as ``top``, the source's."""
    tree, path, client = place.tree, place.path, place.client
    is_private, is_filesystem = top is not None and top.permissions.is_private, isinstance(tree, Filesystem)
    existed = is_filesystem and await (client.exists(path) if client else trio.Path(path).exists())
    if is_filesystem and not options.is_dry:
        await client.makedirs(path) if client else os.makedirs(path, exist_ok=True)
    if top is None or (options.opens if is_private else existed):
        return
    if existed and not await must_close(top, tree, text, await _above(place)):
        return
    try:
        if not options.is_dry:
            await protect_top(top, tree, options, report, is_new=is_filesystem)
    except PermissionError as error:
        if not existed:
            raise
        raise too_open(text) from error


async def _above(place: Place) -> list[Permissions]:
    """The permissions of the directories above one that exists; none if it is the root of a cluster or of a mount."""
    if place.client is None:
        return await in_thread(partial(_above_local, place.path))
    return (await permissions_above(place.client, place.path))[1:]


async def permissions_above(client: AsyncClient, path: str) -> list[Permissions]:
    """Those of a directory, and then those of the directories above it, up to the root of the cluster."""
    return [Permissions(one.mode, one.uid, one.gid, one.acl) for one in await _upwards(client, path)]


def _above_local(path: str) -> list[Permissions]:
    """Those above its mount point do not count, because the filesystem may be mounted elsewhere too."""
    real = Path(path).resolve()
    mount = mountinfo.mount_of(str(real), mountinfo.mounts())
    return [local_permissions(one) for one in real.parents if one.is_relative_to(mount.point if mount else "/")]


async def _upwards(client: AsyncClient, path: str) -> list[Inode]:
    """A directory, and those above it up to the root of the cluster."""
    getattr_, ino = client.shared.vfs.attributes.getattr, InodeId((await client.stat(path)).ino)
    with os_errors(path):
        inodes = [await getattr_(ino)]
        while inodes[-1].ino != ROOT_INODE:
            inodes.append(await getattr_(inodes[-1].parent))
    return inodes


def is_archive(text: str) -> bool:
    return text == "-" or (os.path.exists(text) and not os.path.isdir(text))


def _local_name(path: str) -> str:
    return os.path.join(os.path.realpath(path), "")


def _mounted_name(path: str) -> str:
    """The name by which a path in shoalfs is compared with others.

    A snapshot never changes, so it overlaps no directory that a copy can write to.
    """
    return (
        f"snapshot:{_local_name(path)}" if os.path.isdir(path) and is_shown(os.stat(path).st_ino) else _local_name(path)
    )


def open_bucket(text: str, access: Access) -> Target:
    from shoalfs.transfer.bucket import BucketTree  # only buckets need an HTTP client

    endpoint = access.endpoint
    if text.startswith("s3:"):
        endpoint = endpoint or os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")
    return BucketTree(text, endpoint=endpoint, region=access.region, credentials_file=access.credentials_file)


async def _open(stack: AsyncExitStack, text: str, access: Access) -> Place:
    if text.startswith(SCHEMES):
        return Place(open_bucket(text, access), {f"{text.rstrip('/')}/"})
    names = set[str]()
    if text.startswith("shoal://"):
        path = typed_paths.read_path(text).path
        connecting = connect_async(access.cluster, config=access.config, state=access.state, label="sync")
    elif "://" in text or not text:
        raise UserError(f"sync: {text.partition(':')[0]!r}: expected a path, or shoal://, s3://, gs:// or az://")
    else:
        names = {real := _local_name(text)}
        await in_thread(partial(write_back_below, real))
        mount = mountinfo.mount_of(real, mounts := mountinfo.mounts())
        if mount is not None and mount.is_shoal:
            names = {_mounted_name(real)}
        if mount is None or not mount.is_shoal or mount.is_read_only or mountinfo.mounts_below(real, mounts):
            return Place(LocalTree(text), names, text)
        path = real.removeprefix(mount.point)
        connecting = connect_async(mount.point, label="sync")
    record_no_reads(client := await stack.enter_async_context(connecting))
    place = await place_of(client, path)
    return place._replace(names=names | place.names)


def record_no_reads(client: AsyncClient) -> None:
    """For a client that only copies: its reads keep the access times. Through a mount, LocalTree sees to that."""
    if not isinstance(client, MountClient) and (times := client.shared.vfs.attributes.access_times) is not None:
        times.keeps_times = True


async def place_of(client: AsyncClient, path: str) -> Place:
    """A directory of the client, which need not exist."""
    if isinstance(client, MountClient):
        path = local_path(client, path)
        return Place(LocalTree(path), {_mounted_name(path)}, path)
    return Place(ClusterTree(client, path), {await _cluster_name(client, path)}, path, client)


async def _cluster_name(client: AsyncClient, path: str) -> str:
    """The cluster, the numbers of the directories from its root as far as they exist, and then the other names."""
    if not await client.exists(path):
        above, name = os.path.split(path.rstrip("/"))
        return f"{await _cluster_name(client, above)}+{name}/"
    if is_shown(ino := InodeId((await client.stat(path)).ino)):
        return f"snapshot:{ino}/"
    numbers = [f"{one.ino}/" for one in reversed(await _upwards(client, path))]
    return client.shared.metadata.map.cluster_id.hex() + "".join(numbers)
