"""Adds the files of a source to a new version. Everything here raises OSError."""

import errno
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import aclosing
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB, PATH_BYTES_MAX
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each, ungrouped
from shoalfs.client.mount_paths import client_path
from shoalfs.client.mounted.system_calls import in_thread
from shoalfs.client.mounted.write_back import write_back_below
from shoalfs.client.permissions import Permissions
from shoalfs.client.status import Status
from shoalfs.datasets import stamps
from shoalfs.datasets.entries import DIRECTORY_ROW
from shoalfs.datasets.image import LARGE_BYTES
from shoalfs.datasets.manifest import DIRECTORY, FILE, PROGRAM, SYMLINK
from shoalfs.datasets.stamps import Stamper
from shoalfs.datasets.walk import open_walk
from shoalfs.datasets.writer import Writer
from shoalfs.host import mount_attributes, mountinfo
from shoalfs.mds.messages import ACL_ACCESS, Inode
from shoalfs.transfer.archive import Archives
from shoalfs.transfer.entries import SMALL_BYTES, Entry, Source, Wanted
from shoalfs.transfer.local import LocalTree
from shoalfs.transfer.places import SCHEMES, Access, is_archive, open_bucket

_BATCH_FILES: Final = 1024
_BATCH_BYTES: Final = 8 * MIB  # the next batch reuses its memory, and is read while this one is stored


async def add(
    client: AsyncClient,
    writer: Writer,
    place: str,
    access: Access,
    advance: Callable[[int], None],
    *,
    follows: bool = False,
) -> None:
    """Add a directory, an archive or a bucket. ``advance`` is called with the number of entries added. ``follows``:
    add what the symlinks of a directory lead to."""
    if follows and ("://" in place or is_archive(place)):
        raise OSError(errno.EINVAL, "--dereference needs a directory: name it in a mount, or unpack it first", place)
    own = (await client.stat(writer.dataset.directory)).ino
    if place.startswith(SCHEMES):
        await _add_source(writer, open_bucket(place, access), stamps.of_object, advance)
    elif is_archive(place):
        await _add_source(writer, Archives([place]), stamps.none, advance)
    elif place.startswith("shoal://"):
        await LiveTree(client, client_path(place), writer, advance).add_all(own)
    else:
        await in_thread(partial(write_back_below, place))
        if not follows and (inside := await _path_in_cluster(client, place)):
            await LiveTree(client, inside, writer, advance).add_all(own)
            return
        stamp = stamps.none if follows else await in_thread(partial(stamps.for_directory, place))
        name, skipped = os.fsencode(os.path.basename(writer.dataset.directory)), (await _cluster_of(client), own)

        def wanted(directory: bytes) -> bool:
            return os.path.basename(directory) != name or _identity(f"{place}/{os.fsdecode(directory)}") != skipped

        await _add_source(writer, LocalTree(place, follows=follows), stamp, advance, wanted)


async def _add_source(
    writer: Writer, source: Source, stamp: Stamper, advance: Callable[[int], None], wanted: Wanted = lambda _: True
) -> None:
    async with aclosing(source.scan(wanted)) as pages:
        async for page in pages:
            entries = [entry for entry in page if not entry.is_dir or wanted(entry.path)]
            await _add_page(writer, source, entries, stamp)
            advance(len(entries))
    if (top := await source.describe_top()) is not None:
        _admit(writer, b"", top.mode)
        _admit_lists(writer, [(top.mode, top.xattrs.get(ACL_ACCESS))])


async def _add_page(writer: Writer, source: Source, page: list[Entry], stamp_of: Stamper) -> None:
    changed: list[tuple[Entry, int]] = []
    for directory, group in groupby(page, attrgetter("parent")):
        siblings = list(group)
        states = list(map(stamp_of, siblings))
        others = writer.entries.keep(directory, [one.name for one in siblings], [0] * len(states), states)
        changed += [(siblings[at], states[at]) for at in others]
        for mode in {siblings[at].mode for at in set(range(len(siblings))).difference(others)}:
            _admit(writer, directory, mode)
    files = [entry for entry, _ in changed if entry.is_file and not entry.link and not entry.problem]
    await source.load([entry for entry in files if entry.size_bytes <= SMALL_BYTES])
    await source.describe([entry for entry in files if entry.size_bytes > SMALL_BYTES])
    _admit_lists(writer, [(entry.mode, entry.xattrs.get(ACL_ACCESS)) for entry in page if entry.xattrs])
    for entry, stamp in changed:
        try:
            await _add_entry(writer, source, entry, stamp)
        except OSError as error:
            error.filename = error.filename or os.fsdecode(entry.path)
            raise


async def _add_entry(writer: Writer, source: Source, entry: Entry, stamp: int) -> None:
    if entry.problem:
        raise OSError(errno.EINVAL, entry.problem)
    mode = _admit(writer, entry.path, entry.mode)
    if mode == DIRECTORY:
        writer.entries.add(entry.path, DIRECTORY_ROW)
    elif mode == SYMLINK:
        if not 0 < len(entry.link) <= PATH_BYTES_MAX:
            raise OSError(errno.EINVAL, "refused: the target of the symlink is empty or too long")
        await writer.add(entry.path, mode, entry.link, stamp)
    elif entry.is_hardlink:
        if (row := writer.entries.get(entry.link)) is None or row.mode == DIRECTORY:
            raise OSError(errno.ENOENT, "refused: a hard link to no earlier file")
        writer.entries.add(entry.path, row._replace(stamp=0))
    elif entry.data is not None:
        await writer.add(entry.path, mode, entry.data, stamp)
    else:
        await writer.add_stream(entry.path, mode, source.read(entry), stamp)


async def _cluster_of(client: AsyncClient) -> str:
    return (await client.filesystem_id()).partition("-")[0]


def _identity(path: str) -> tuple[str, int] | None:
    """The cluster and the inode, of a path in a mount."""
    mount = mountinfo.mount_of(os.path.realpath(path), mountinfo.mounts())
    if mount is None or not mount.is_shoal:
        return None
    found = mount_attributes.read(path, mount_attributes.INODE, mount_attributes.Described)
    return found.cluster_id.hex(), found.inode.ino


async def _path_in_cluster(client: AsyncClient, place: str) -> str | None:
    """The client's path for a local directory, if the client has there all that the kernel shows."""
    path, mounts = await in_thread(partial(os.path.realpath, place)), mountinfo.mounts()
    mount, identity = mountinfo.mount_of(path, mounts), await in_thread(partial(_identity, path))
    if mount is None or identity is None or mountinfo.mounts_below(path, mounts):
        return None
    if await client.filesystem_id() != f"{identity[0]}-{ROOT_INODE}":
        return None
    inside = mountinfo.path_inside(path, mount)  # wrong if the mount's subdir was renamed
    return inside if await client.exists(inside) and (await client.stat(inside)).ino == identity[1] else None


def _admit(writer: Writer, path: bytes, mode: int) -> int:
    """The mode in the image. All who may read an image may read all its files, so one private file makes it private."""
    if stat.S_ISLNK(mode):
        writer.has_symlinks = True
        return SYMLINK
    needed = 0o055 if stat.S_ISDIR(mode) else 0o044
    writer.is_private |= mode & needed != needed
    if stat.S_ISDIR(mode):
        return DIRECTORY
    if not stat.S_ISREG(mode):
        raise OSError(errno.EINVAL, "a data set has no devices, sockets or pipes: remove it", os.fsdecode(path))
    writer.has_files = True
    return PROGRAM if mode & stat.S_IXUSR else FILE


def _admit_lists(writer: Writer, lists: Iterable[tuple[int, bytes | None]]) -> None:
    """Modes with their access control lists, which can close a file to single users."""
    writer.is_private |= any(Permissions(mode, access_list=one).is_private for mode, one in set(lists) if one)


def _state(status: Status) -> tuple[int, int, int, int]:
    return status.ino, status.data_version, status.size_bytes, status.mtime_ns


class LiveTree:
    """A directory of the cluster that has the data set. Large files share their chunks with the image."""

    def __init__(self, client: AsyncClient, top: str, writer: Writer, advance: Callable[[int], None]) -> None:
        self._client = client
        self._top = os.fsencode(top).rstrip(b"/") + b"/"
        self._writer = writer
        self._advance = advance
        self._batch: list[tuple[bytes, int, Status]] = []
        self._batch_bytes = 0
        self._cluster = ""

    async def add_all(self, skipped: int) -> None:
        """Add the whole tree to the version, except the inode ``skipped``: the data set's own directory."""
        self._cluster = await _cluster_of(self._client)
        _admit(self._writer, b"", (top := await self._client.stat(self._top)).mode)
        await self._admit_lists(b"", {b".": top})
        async with ungrouped(open_walk(self._client, self._top, caches=not self._writer.entries.has_base)) as walk:
            while listed := await walk.next_page():
                directory, page = listed
                found = {name: status for name, status in page if status.ino != skipped}
                for path, status in self._keep_unchanged(directory, found):
                    if status.is_dir:
                        walk.add(path + b"/")
                    await self._add(path, status)
                await self._admit_lists(directory, found)
                self._advance(len(found))
        await self._add_batch()

    async def _admit_lists(self, directory: bytes, found: dict[bytes, Status]) -> None:
        """An inode has its list. A listing through a mount does not, so there each file is asked."""

        async def ask(name: bytes) -> None:
            try:
                one = await self._client.get_xattr(self._top + directory + name, ACL_ACCESS.decode())
            except OSError as error:
                if error.errno != errno.ENODATA:
                    raise
            else:
                _admit_lists(self._writer, [(found[name].mode, one)])

        if not self._writer.is_private:
            _admit_lists(self._writer, [(one.mode, one.acl) for one in found.values() if isinstance(one, Inode)])
            await do_each(ask, [name for name, one in found.items() if not (isinstance(one, Inode) or one.is_symlink)])

    def _keep_unchanged(self, directory: bytes, found: dict[bytes, Status]) -> list[tuple[bytes, Status]]:
        """Take unchanged files over from the base. Returns the others, with all directories, which have no stamps."""
        paths, statuses = [directory + name for name in found], list(found.values())
        modes = [status.mode for status in statuses]
        admitted = {mode: _admit(self._writer, paths[modes.index(mode)], mode) for mode in set(modes)}
        states = stamps.of_inodes(self._cluster, paths, statuses)
        others = self._writer.entries.keep(directory[:-1], list(found), [admitted[mode] for mode in modes], states)
        return [(paths[at], statuses[at]) for at in others]

    async def _add(self, path: bytes, status: Status) -> None:
        writer, mode = self._writer, _admit(self._writer, path, status.mode)
        if mode == DIRECTORY:
            writer.entries.add(path, DIRECTORY_ROW)
        elif mode == SYMLINK:
            await writer.add(path, mode, await self._client.readlink(self._top + path), self._stamp(path, status))
        elif status.size_bytes > LARGE_BYTES:
            async with await self._client.open(self._top + path, os.O_RDONLY | os.O_NOFOLLOW) as file:
                await writer.add_clone(path, mode, file, status.size_bytes, self._stamp(path, status))
                self._check_same(path, status, await file.status())
        else:
            self._batch.append((path, mode, status))
            self._batch_bytes += status.size_bytes
            if len(self._batch) == _BATCH_FILES or self._batch_bytes >= _BATCH_BYTES:
                await self._add_batch()

    async def _add_batch(self) -> None:
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        paths = [self._top + path for path, _, _ in batch]
        contents = await self._client.read_many(paths)
        afterwards = await self._client.stat_many(paths, follow_symlinks=False)
        for (path, mode, status), data, after in zip(batch, contents, afterwards, strict=True):
            if isinstance(data, OSError):
                raise data
            self._check_same(path, status, after)
            await self._writer.add(path, mode, data, self._stamp(path, status))

    def _stamp(self, path: bytes, status: Status) -> int:
        return stamps.of_inodes(self._cluster, [path], [status])[0]

    def _check_same(self, path: bytes, before: Status, after: Status | OSError) -> None:
        if isinstance(after, OSError):
            raise after
        if _state(before) != _state(after):
            raise OSError(errno.EBUSY, "a file changed while it was read: stop its writer", self._top + path)
