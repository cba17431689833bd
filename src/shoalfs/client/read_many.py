"""Reads many files together, or fetches them before they are read.

Looking the names up brings the bytes of the smallest files. For the others one more request brings the extents, and
their chunks come many at a time. What cannot be had in this way is opened and read as usual: large files, those that
others are writing, and those that this client has written and not committed.
"""

from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING, Final

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, GET_MANY_CHUNK_BYTES_MAX, READ_CACHE_BYTES_DEFAULT
from shoalfs.client.errors import as_os_error
from shoalfs.client.file import as_bytes
from shoalfs.client.find_many import AT_A_TIME, find_many
from shoalfs.client.many import read_alone
from shoalfs.client.paths import Path
from shoalfs.client.shared import Shared
from shoalfs.client.status import FileStatus
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission

if TYPE_CHECKING:
    from shoalfs.client.client import AsyncClient

type Content = bytes | m.Extent
"""All bytes of a file, or the one extent that has them."""

type _Located = tuple[m.Inode, Content | None]
"""A file as it is under its lease. Without a content it must be opened."""

_PATHS_TOGETHER: Final = 4 * FETCH_BATCH_MAX  # so few that what was looked up is still cached when it is used


async def read_many(client: AsyncClient, paths: Sequence[Path]) -> list[bytes | OSError]:
    """See :meth:`AsyncClient.read_many`."""
    results: list[bytes | OSError] = []
    for some in batched(paths, _PATHS_TOGETHER, strict=False):
        results += await _read(client, some)
    return results


async def _read(client: AsyncClient, paths: Sequence[Path]) -> list[bytes | OSError]:
    found = await find_many(client.shared, client.user, paths, follow=True, with_data=True)
    contents = await _bytes_of(client.shared, await _locate(client, found))
    meter = client.shared.meter
    await meter.use(read_bytes=sum([meter.unpaid(ino, len(data)) for ino, data in contents.items()]))
    results = [
        contents.get(one.ino) if isinstance(one, m.Inode) else as_os_error(one, path)
        for one, path in zip(found, paths, strict=True)
    ]
    left = [partial(read_alone, client, path) for path, data in zip(paths, results, strict=True) if data is None]
    alone = iter(await all_of(left, AT_A_TIME))
    return [next(alone) if data is None else data for data in results]


async def prefetch(client: AsyncClient, paths: Sequence[Path]) -> int:
    """See :meth:`AsyncClient.prefetch`."""
    shared = client.shared
    found = await find_many(shared, client.user, paths, follow=True, with_data=True)
    files = [file for file in await _locate(client, found) if file[0].size_bytes <= READ_CACHE_BYTES_DEFAULT]
    for inode, content in files:
        shared.meter.note_prepaid(inode.ino, inode.size_bytes * (2 if content is None else 1))  # it is read below, too
        if (file := shared.fetched.get(inode)) is not None:
            shared.fetched.put(inode.ino, file)  # one that was here already is now the last to go
    await shared.meter.use(read_bytes=(size_bytes := sum(inode.size_bytes for inode, _ in files)))
    await shared.files.fetch_many([content for _, content in files if isinstance(content, m.Extent)])
    path_of = {one.ino: path for one, path in zip(found, paths, strict=True) if isinstance(one, m.Inode)}
    large = [partial(read_alone, client, path_of[inode.ino]) for inode, content in files if content is None]
    await all_of(large, AT_A_TIME)
    return size_bytes


async def _locate(client: AsyncClient, found: Sequence[m.Inode | ShoalError]) -> list[_Located]:
    """The distinct regular files among these that the user may read and that no client is writing."""
    return [file for file in await learn(client.shared, found) if _admit(client, file[0])]


async def learn(shared: Shared, found: Sequence[m.Inode | ShoalError]) -> list[_Located]:
    """As :func:`_locate`, without the permission check. Opening these files needs no request afterwards."""
    files: list[_Located] = []
    unknown: list[InodeId] = []
    for ino in {one.ino: None for one in found if isinstance(one, m.Inode) and one.is_file}:
        if _is_written_here(shared, ino):
            continue
        if (known := _known(shared, ino)) is not None:
            files.append(known)
        else:
            unknown.append(ino)
    while unknown:
        fetched = await shared.metadata.fetch_files(tuple(unknown[:FETCH_BATCH_MAX]))
        for file in fetched:
            if (inode := file.inode) is not None and not shared.files.is_dirty(inode.ino):
                shared.fetched.put(inode.ino, file)
                files.append((inode, _content(inode, file)))
        del unknown[: max(1, len(fetched))]
    return files


def _known(shared: Shared, ino: InodeId) -> _Located | None:
    """The file, if the location of its bytes is cached."""
    inode = shared.metadata.known(ino)
    if inode is None:
        return None
    if (fetched := shared.fetched.get(inode)) is not None:
        return inode, _content(inode, fetched)
    file = shared.files.find(ino)
    if file is None or not file.is_complete(inode):
        return None
    if (inline := file.inline) is not None:
        return inode, inline
    extents = file.known_extents
    return (inode, _only_extent(inode, extents)) if extents else None


async def _bytes_of(shared: Shared, files: Sequence[_Located]) -> dict[InodeId, bytes]:
    """The bytes of those files that have a content, except where the first target does not give the chunk."""
    contents: dict[InodeId, bytes] = {}
    waiting: dict[ChunkId, list[m.Inode]] = {}  # clones share chunks
    wanted: list[m.Extent] = []
    for inode, content in files:
        if (cached := _cached(shared, content)) is not None:
            contents[inode.ino] = cached
        elif isinstance(content, m.Extent):
            waiting.setdefault(content.chunk, []).append(inode)
            wanted.append(content)

    def came(chunk: ChunkId, data: memoryview) -> None:
        for inode in waiting[chunk]:
            contents[inode.ino] = as_bytes(data[: inode.size_bytes])

    if wanted:
        await shared.files.fetch_many(wanted, came)
    return contents


def held(client: AsyncClient, status: FileStatus) -> bytes | None:
    """See :meth:`AsyncClient.held`."""
    shared, ino = client.shared, InodeId(status.ino)
    known = None if _is_written_here(shared, ino) else _known(shared, ino)
    if known is None or known[0].data_version != status.data_version or not _admit(client, known[0]):
        return None
    return _cached(shared, known[1])


def _cached(shared: Shared, content: Content | None) -> bytes | None:
    if not isinstance(content, m.Extent):
        return content
    view = shared.files.cached(content)
    return None if view is None else as_bytes(view)


def _is_written_here(shared: Shared, ino: InodeId) -> bool:
    return ino in shared.pending or shared.files.is_dirty(ino)


def _admit(client: AsyncClient, inode: m.Inode) -> bool:
    """Whether the user may read the file; then it counts as read."""
    try:
        permission.check(client.user, inode, permission.READ)
    except PosixError:
        return False  # opening the file raises the error
    if (access_times := client.shared.vfs.attributes.access_times) is not None:
        access_times.read(inode)
    return True


def _content(inode: m.Inode, file: FetchedFile) -> Content | None:
    return file.data if len(file.data) == inode.size_bytes else _only_extent(inode, file.extents)


def _only_extent(inode: m.Inode, extents: Sequence[m.Extent]) -> m.Extent | None:
    """The extent of a file that is the beginning of one small chunk."""
    if len(extents) != 1:
        return None
    (extent,) = extents
    is_all = not extent.offset_bytes and extent.length_bytes == inode.size_bytes and not extent.chunk_offset_bytes
    return extent if is_all and not extent.fragments and extent.chunk_bytes <= GET_MANY_CHUNK_BYTES_MAX else None
