"""Image: an open version, for programs that use trio. Everything here raises OSError."""

import errno
import hashlib
import mmap
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import BLOCK_BYTES
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.mounted.system_calls import in_thread
from shoalfs.datasets import catalog
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.erofs import kernel_parts
from shoalfs.datasets.manifest import BLOCK, LEADS_NOWHERE, SYMLINK, BadImage, Header, Manifest, Row, pages_of
from shoalfs.datasets.order import GROUP_BYTES, Groups
from shoalfs.datasets.temporary import list_file
from shoalfs.fs.base.gather import all_of
from shoalfs.host.mount_attributes import INODE

LARGE_BYTES: Final = GROUP_BYTES  # larger files are streamed, smaller ones held in memory
_READS_AT_A_TIME: Final = 32


@contextmanager
def named(version: Reference) -> Iterator[None]:
    """A BadImage of the block names the version, and the remedy."""
    try:
        yield
    except catalog.NotSealed as error:
        raise BadImage(f"{version}: {error.strerror}") from None
    except BadImage as error:
        raise BadImage(f"{version}: {error.strerror}: restore it from a backup, or remove and create it") from None


async def load_manifest(file: AsyncFile, version: Reference, *, needs_seal: bool = True) -> Manifest:
    """Load and check an image's manifest.

    It lies in an unnamed local file, so the kernel decides how much is in memory, and forked workers share it.
    """
    with named(version):
        inode = catalog.sealed_inode(await file.get_xattr(INODE.decode())) if needs_seal else await file.status()
        header = Header.decode(bytes(await file.read_at(0, BLOCK)), inode.size_bytes)
        if header.digest.hex() != version.digest or header.manifest_bytes > inode.used_bytes:
            raise BadImage("the image is not the one that its name says")
        start = header.manifest_block * BLOCK
        with list_file() as local:
            async with aclosing(file.stream(start, start + header.manifest_bytes)) as pieces:
                async for piece in pieces:
                    local.write(piece)
            local.flush()
            return await in_thread(partial(Manifest, header, mmap.mmap(local.fileno(), 0, prot=mmap.PROT_READ)))


async def read_rows(file: AsyncFile, rows: Sequence[Row]) -> list[bytes | OSError]:
    """The bytes of each file, or its error. Neighbours in the image take one read."""
    results: list[bytes | OSError] = [b""] * len(rows)

    async def read(run: list[int]) -> None:
        start = rows[run[0]].block * BLOCK
        try:
            data = await file.read_at(start, max(_end(rows[one]) for one in run) - start)
        except OSError as error:
            for one in run:
                results[one] = error
            if len(run) > 1 and error.errno == errno.EIO:  # it may have only some of them
                await all_of([partial(read, [one]) for one in run], _READS_AT_A_TIME)
        else:
            for one in run:
                results[one] = bytes(data[rows[one].block * BLOCK - start : _end(rows[one]) - start])

    runs: list[list[int]] = []
    start = end = 0
    for offset, one in sorted((row.block * BLOCK, one) for one, row in enumerate(rows) if row.size_bytes):
        if not runs or offset > end + BLOCK_BYTES or offset // GROUP_BYTES != start // GROUP_BYTES:
            runs.append([])
            start = offset
        runs[-1].append(one)
        end = _end(rows[one])
    await all_of([partial(read, run) for run in runs], _READS_AT_A_TIME)
    return results


def _end(row: Row) -> int:
    return row.block * BLOCK + row.size_bytes


async def hash_range(file: AsyncFile, start: int, size_bytes: int) -> bytes:
    hasher = hashlib.sha256()
    async with aclosing(file.stream(start, start + size_bytes)) as pieces:
        async for piece in pieces:
            hasher.update(piece)
    return hasher.digest()


@dataclass(frozen=True, slots=True)
class Image:
    version: Reference
    file: AsyncFile
    manifest: Manifest

    async def check_index(self) -> None:
        """Raise BadImage unless all that the kernel would parse is what the writer makes of this manifest."""
        with named(self.version):
            parts = kernel_parts(self.manifest)
            while part := await in_thread(partial(next, parts, None)):
                if bytes(await self.file.read_at(part[0], len(part[1]))) != part[1]:
                    raise BadImage("the index of the image does not match its list of files")

    async def groups(self) -> Iterator[Sequence[int]]:
        """All entries, in the order in which they are quickest to read."""
        with named(self.version):
            await in_thread(self.manifest.check)
            return (await in_thread(partial(Groups, map(self.manifest.row, self.manifest.numbers)))).in_image_order()

    async def contents(self, numbers: Sequence[int]) -> list[tuple[int, AsyncGenerator[Buffer]]]:
        """Each entry with its bytes, which end with an error unless they have their SHA-256. Those of all but large
        files are in memory when this returns."""
        small = {number: row for number in numbers if (row := self.manifest.row(number)).size_bytes <= LARGE_BYTES}
        found = dict(zip(small, await read_rows(self.file, list(small.values())), strict=True))
        return [(number, self._verified(number, found.get(number))) for number in numbers]

    async def _verified(self, number: int, data: bytes | OSError | None) -> AsyncGenerator[Buffer]:
        row, hasher = self.manifest.row(number), hashlib.sha256()
        if isinstance(data, OSError):
            raise data
        if data is None:
            async with aclosing(self.file.stream(row.block * BLOCK, _end(row))) as pieces:
                async for piece in pieces:
                    hasher.update(piece)
                    yield piece
        else:
            hasher.update(data)
            yield data
        if hasher.digest() != row.sha256:
            path = f"{self.version}/{os.fsdecode(self.manifest.path(number))}"
            raise OSError(errno.EIO, "the bytes do not match their SHA-256", path)

    async def broken_links(self) -> tuple[int, bytes]:
        """How many symlinks lead to nothing in this version, and the path of the first."""
        manifest, count, first = self.manifest, 0, b""
        for page in pages_of(manifest.numbers):
            modes = zip(page, manifest.columns(page).modes, strict=True)
            if links := {manifest.path(number): manifest.row(number) for number, mode in modes if mode == SYMLINK}:
                targets = dict(zip(links.values(), await read_rows(self.file, list(links.values())), strict=True))
                broken = await in_thread(partial(self._broken_among, list(links), targets))
                count, first = count + len(broken), first or b"".join(broken[:1])
        return count, first

    def _broken_among(self, links: list[bytes], targets: dict[Row, bytes | OSError]) -> list[bytes]:
        def target_of(row: Row) -> bytes:
            if row not in targets:
                (targets[row],) = trio.from_thread.run(read_rows, self.file, [row])
            if isinstance(target := targets[row], OSError):
                raise target
            return target

        broken = []
        for path in links:
            try:
                self.manifest.resolve(path, target_of)
            except OSError as error:
                if error.errno not in LEADS_NOWHERE:
                    raise
                broken.append(path)
        return broken

    async def verify(self, advance: Callable[[int], None], damaged: Callable[[bytes, OSError], None]) -> None:
        """Read everything. ``damaged`` gets each file that is wrong or cannot be read."""
        await self.check_index()
        for group in await self.groups():
            for number, pieces in await self.contents(group):
                try:
                    async for piece in pieces:
                        advance(len(piece))
                except OSError as error:
                    if error.errno != errno.EIO:
                        raise
                    damaged(self.manifest.path(number), error)


@asynccontextmanager
async def open_image(client: AsyncClient, reference: Reference, *, needs_seal: bool = True) -> AsyncIterator[Image]:
    """Open a version, and yield its image.

    Without ``needs_seal`` a plain copy will do, for a caller that verifies all that it reads.
    """
    version = await catalog.resolve(client, reference)
    async with await client.open(version.image_path) as file:
        yield Image(version, file, await load_manifest(file, version, needs_seal=needs_seal))
