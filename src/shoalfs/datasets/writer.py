"""Writer: packs files into the image of a new version. Everything here raises OSError.

The image has no name until it is complete, synced and sealed, so a crash leaves an orphan that the leader removes.
Contents that the version before, the *base*, has stay at their blocks: the new image shares those ranges with it, and
appends the rest. Where the base has other files, the image has holes or zeros. Equal contents are stored once.
"""

import errno
import hashlib
import re
import stat
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager
from functools import partial
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.mounted.system_calls import in_thread
from shoalfs.datasets import catalog
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.entries import Entries, open_entries
from shoalfs.datasets.erofs import kernel_parts
from shoalfs.datasets.image import Image, hash_range, named, open_image
from shoalfs.datasets.manifest import BLOCK, BLOCKS_MAX, Header, Manifest, Row, blocks_of, pages_of
from shoalfs.datasets.order import GROUP_BLOCKS, GROUP_BYTES
from shoalfs.datasets.temporary import zeros
from shoalfs.mds.messages import SEAL_XATTR

_RUNS_MAX: Final = 4  # shared one by one in a group; each costs a command now, and a request in every epoch


class Written(NamedTuple):
    """The result of writing a version. Unless ``is_new``, the data set had this version already."""

    version: Reference
    header: Header
    is_new: bool
    is_private: bool


@asynccontextmanager
async def open_writer(
    client: AsyncClient, dataset: Reference, base: Reference | None = None, *, full: bool = False
) -> AsyncIterator[Writer]:
    """Yield a writer for a new version of a data set, which shares unchanged files with ``base``.

    By default that is the user's newest version of the data set. With ``full`` there is no base.
    """
    try:
        await client.makedirs(dataset.directory)
        probe = await client.open_unnamed(dataset.directory)
    except PermissionError as error:
        remedy = "use a directory of your own as the name, such as /home/me/images:v1"
        if dataset.name != dataset.directory and not await client.exists(dataset.directory):
            remedy += f", or have root allow short names: `install -d -m 1777 MOUNT{catalog.HOME}`"
        raise PermissionError(error.errno, f"{dataset.directory}: cannot write there: {remedy}") from None
    async with probe:
        owner = (await probe.status()).uid
    if base is None and not full:
        base = await catalog.newest_of(client, dataset, owner)  # not another user's: the hashes of a base are believed
    async with AsyncExitStack() as stack:
        stack.enter_context(quota_explained(dataset))
        entries = stack.enter_context(open_entries())
        image = None if base is None else await stack.enter_async_context(open_image(client, base))
        if image is not None and await _is_worth_sharing(image):
            with named(image.version):
                await in_thread(partial(entries.build_on, image.manifest))
        else:
            image = None
        file = await stack.enter_async_context(await client.open_unnamed(dataset.directory))
        yield Writer(client, dataset, file, entries, image)


@contextmanager
def quota_explained(dataset: Reference) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.EDQUOT or error.filename is None:  # without a name, it is that of TMPDIR
            raise
        remedy = "each version counts with all its bytes: remove one, or see `shoal quota list`"
        raise OSError(error.errno, f"{dataset.directory}: {error.strerror}: {remedy}") from None


async def _is_worth_sharing(base: Image) -> bool:
    """Whether to share the base's chunks: not if most of its bytes, or half of all block numbers, are in the place
    of removed files."""
    header, status = base.manifest.header, await base.file.status()
    data_bytes = status.used_bytes - (status.size_bytes - header.manifest_block * BLOCK)
    is_dense = data_bytes <= 2 * header.live_blocks * BLOCK + GROUP_BYTES
    return is_dense and header.manifest_block - header.live_blocks < BLOCKS_MAX // 2


def _used_blocks(manifest: Manifest, count: int) -> memoryview:
    """Return one byte for each of the first ``count`` blocks of the image: 1 if an entry uses it."""
    used = zeros(count)
    for rows in map(manifest.columns, pages_of(manifest.numbers)):
        for block, size_bytes in zip(rows.blocks, rows.sizes_bytes, strict=True):
            if block < count and size_bytes:
                end = min(block + blocks_of(size_bytes), count)
                used[block:end] = b"\1" * (end - block)
    return used


async def seal(file: AsyncFile) -> None:
    await file.set_xattr(SEAL_XATTR.decode(), b"")


class Writer:
    """One task at a time may use it. ``is_private``: only the owner may read the image."""

    def __init__(
        self, client: AsyncClient, dataset: Reference, file: AsyncFile, entries: Entries, base: Image | None
    ) -> None:
        self.file = file
        self.entries = entries
        self.is_private = False
        self.has_files = self.has_symlinks = False  # as the sources have listed them
        self._client = client
        self.dataset = dataset
        self._base = base
        base_groups = 0 if base is None else -(-base.manifest.header.manifest_block // GROUP_BLOCKS)
        self.first_bytes = base_groups * GROUP_BYTES or BLOCK  # where new contents begin
        self.written_bytes = self.first_bytes  # where the buffer begins
        self._buffer = bytearray()

    @property
    def _end_bytes(self) -> int:
        return self.written_bytes + len(self._buffer)

    async def add(self, path: bytes, mode: int, data: Buffer, stamp: int = 0) -> None:
        sha256 = hashlib.sha256(data).digest()
        block = self.entries.block_of(sha256)
        if block is None:
            block = self._end_bytes // BLOCK
            self.entries.stored(sha256, block)
            await self._append(data)
            self._pad()
        self.entries.add(path, Row(mode, len(data), sha256, block, stamp))

    async def add_stream(self, path: bytes, mode: int, pieces: AsyncGenerator[Buffer], stamp: int = 0) -> None:
        start, hasher = self._end_bytes, hashlib.sha256()
        async with aclosing(pieces):
            async for piece in pieces:
                hasher.update(piece)
                await self._append(piece)
        await self._keep(path, Row(mode, self._end_bytes - start, hasher.digest(), start // BLOCK, stamp))

    async def add_clone(self, path: bytes, mode: int, source: AsyncFile, size_bytes: int, stamp: int) -> None:
        """Share the chunks of a file of the same client."""
        await self.flush()
        start = self.written_bytes
        copied = await self.file.copy_range(source, 0, start, size_bytes)
        self.written_bytes += copied
        await self._keep(path, Row(mode, copied, await hash_range(self.file, start, copied), start // BLOCK, stamp))

    def add_present(self, path: bytes, row: Row) -> None:
        """Add an entry whose content the caller has put at ``written_bytes``. Only before any other content."""
        assert not self._buffer
        self.entries.stored(row.sha256, self.written_bytes // BLOCK)
        self.entries.add(path, row._replace(block=self.written_bytes // BLOCK))
        self.written_bytes += blocks_of(row.size_bytes) * BLOCK

    async def _keep(self, path: bytes, row: Row) -> None:
        """Add the entry of what was appended last, and take that back if it is stored already."""
        block, start = self.entries.block_of(row.sha256), row.block * BLOCK
        if block is None:
            self.entries.stored(row.sha256, row.block)
            self._pad()
        else:
            if start < self.written_bytes:
                await self.file.truncate(start)
                self.written_bytes = start
            del self._buffer[start - self.written_bytes :]
        self.entries.add(path, row if block is None else row._replace(block=block))

    def _pad(self) -> None:
        self._buffer += bytes(-self._end_bytes % BLOCK)

    async def _append(self, data: Buffer) -> None:
        """Writes end where chunks do, so that a group of files is one chunk."""
        self._buffer += data
        if self._end_bytes > BLOCKS_MAX * BLOCK:
            raise OSError(errno.EFBIG, "an image holds at most 16 TiB: divide the files among several data sets")
        await self._flush(len(self._buffer) - self._end_bytes % GROUP_BYTES)

    async def flush(self) -> None:
        await self._flush(len(self._buffer))

    async def _flush(self, size_bytes: int) -> None:
        if size_bytes > 0:
            await self.file.write_at(self.written_bytes, memoryview(self._buffer)[:size_bytes])
            self._buffer = self._buffer[size_bytes:]
            self.written_bytes += size_bytes

    async def finish(self, created_s: int | None = None) -> Written:
        """Write the index, and give the image its name."""
        end, created_s = self._end_bytes, int(time.time()) if created_s is None else created_s
        header, data = await in_thread(partial(self.entries.manifest, end // BLOCK, end - self.first_bytes, created_s))
        version = self.dataset.at(header.digest.hex())
        with data:
            is_new = not await self._client.exists(version.image_path)
            if is_new:
                for start in range(0, len(data), GROUP_BYTES):
                    await self._append(data[start : start + GROUP_BYTES])
                self._pad()
                manifest = await in_thread(partial(Manifest, header, data))
                await self._write_index(manifest)
                await self._share_base(manifest)
                is_new = await self._publish(version)
        if not is_new:
            async with open_image(self._client, version) as present:
                header = present.manifest.header
        return Written(version, header, is_new, not (await self._client.stat(version.image_path)).mode & stat.S_IROTH)

    async def _write_index(self, manifest: Manifest) -> None:
        parts = kernel_parts(manifest)
        while (part := await in_thread(partial(next, parts)))[0]:
            assert part[0] == self._end_bytes
            await self._append(part[1])
        await self.flush()
        await self.file.write_at(*part)

    async def _share_base(self, manifest: Manifest) -> None:
        """Take over the contents that the version has in common with the base, and none of the bytes between them."""
        if self._base is None:
            return
        base = self._base.file
        used = await in_thread(partial(_used_blocks, manifest, self._base.manifest.header.manifest_block))
        found = (range(run.start() * BLOCK, run.end() * BLOCK) for run in re.finditer(b"\1+", used))
        for _, in_group in groupby(found, lambda run: run.start // GROUP_BYTES):
            runs = list(in_group)
            if len(runs) > _RUNS_MAX:
                await self._take_with_zeros(base, runs[:-1])
                del runs[:-1]  # the last may reach into further groups
            for run in runs:
                await self.file.copy_range(base, run.start, run.start, len(run))

    async def _take_with_zeros(self, base: AsyncFile, runs: Sequence[range]) -> None:
        """Take many short runs as one extent, with zeros between them. It is shared if the base has those already."""
        start, size_bytes = runs[0].start, runs[-1].stop - runs[0].start
        old = await base.read_at(start, size_bytes)
        new = bytearray(old)
        for before, after in pairwise(runs):
            new[before.stop - start : after.start - start] = bytes(after.start - before.stop)
        if new == old:
            await self.file.copy_range(base, start, start, size_bytes)
        else:
            await self.file.write_at(start, new)

    async def _publish(self, version: Reference) -> bool:
        """Sync and seal the image, and give it its name.

        Returns False if another writer was quicker with that version.
        """
        await self.file.sync()
        await self.file.chmod((await self.file.status()).mode & (0o400 if self.is_private else 0o444))
        await seal(self.file)
        try:
            await self.file.link(version.image_path)
        except FileExistsError:
            return False
        return True
