"""Copies versions to another cluster. Everything here raises OSError.

Only contents that the target's newest version lacks are sent. What has arrived is also shared with a hidden file, from
which the next attempt goes on. That file is not trusted: each content in it is hashed again, at the target's site.
"""

import errno
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.client.private_copies import follow, permissions_at
from shoalfs.datasets import catalog
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.image import Image, hash_range, named, open_image
from shoalfs.datasets.manifest import BLOCK, BadImage, Row
from shoalfs.datasets.writer import Writer, open_writer
from shoalfs.host.mount_attributes import INODE

STEP_BYTES = 32 * MIB  # requested at once, which fills a long link, and kept for the next attempt
_PARTIAL: Final = ".partial"


class Mirrored(NamedTuple):
    """``lacks_owner``: the copy is private, and does not belong to the owner of its source."""

    version: Reference
    tags: tuple[str, ...]
    sent_bytes: int
    lacks_owner: bool


async def mirror(
    source: AsyncClient, target: AsyncClient, reference: Reference, advance: Callable[[int], None]
) -> AsyncGenerator[Mirrored]:
    """Copy one version, or all tagged ones of a data set, the oldest first. Yields each for which the target has
    changed. A tag moves when its version is complete. All versions that both have get the source's owner and
    readers."""
    if reference.tag or reference.digest:
        wanted = {(await catalog.resolve(source, reference)).digest: tuple(filter(None, [reference.tag]))}
    else:
        wanted = {one.digest: one.tags for one in await catalog.versions(source, reference) if one.tags}
    if not wanted:
        raise FileNotFoundError(errno.ENOENT, f"{reference}: the source has no tagged version: check the name")
    present, limits = {}, await catalog.limits_of(source, reference)
    if await target.exists(reference.directory):
        present = await catalog.tags(target, reference)
        await _follow_all(source, target, reference, limits)
    for digest, tags in wanted.items():
        version, sent_bytes, lacks_owner = reference.at(digest), 0, False
        if is_missing := not await target.exists(version.image_path):
            sent_bytes = await _copy(source, target, version, advance)
            lacks_owner = not await _follow(source, target, version, limits)
        moved = tuple(tag for tag in tags if present.get(tag) != digest)
        if moved:
            with named(version):  # another program may have put the file there
                catalog.sealed_inode(await target.get_xattr(version.image_path, INODE.decode()))
        for tag in moved:
            await catalog.set_tag(target, version, tag, move=True)
        if is_missing or moved:
            yield Mirrored(version, moved, sent_bytes, lacks_owner)


async def _follow_all(source: AsyncClient, target: AsyncClient, dataset: Reference, limits: list[Permissions]) -> None:
    for entry in await target.scandir(dataset.directory):
        if (digest := catalog.digest_in(entry.name)) and entry.status.is_file:
            with suppress(FileNotFoundError):  # only the target has it
                await _follow(source, target, dataset.at(digest), limits)


async def _follow(source: AsyncClient, target: AsyncClient, version: Reference, limits: list[Permissions]) -> bool:
    """Give a copy the readers that its source has within ``limits``. Returns False if its owner may be shut out."""
    sources = [await permissions_at(source, version.image_path), *limits]
    return await follow(target, version.image_path, sources) or not any(one.is_private for one in sources)


async def _copy(source: AsyncClient, target: AsyncClient, version: Reference, advance: Callable[[int], None]) -> int:
    path = f"{version.directory}/{_PARTIAL}"
    base = None
    if await target.exists(version.directory):  # earlier copies belong to the owner, who could also replace this one
        base = await catalog.newest_of(target, version, (await source.stat(version.image_path)).uid)
    async with (
        open_image(source, version) as image,
        open_writer(target, version, base) as writer,
        await target.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600) as partial,
    ):
        writer.is_private = True  # until it has its owner and group
        transfer = _Transfer(image, writer, partial, advance)
        await transfer.run()
        if (await writer.finish(image.manifest.header.created_s)).version != version:
            raise BadImage(f"{version}: its copy has another digest: run `shoal dataset verify` at the source")
        await partial.truncate(0)  # the trash would keep its chunks
    with suppress(FileNotFoundError):
        await target.unlink(path)
    return transfer.sent_bytes


class _Transfer:
    """Every attempt stores the same contents in the same order, so they are found where the last one put them."""

    def __init__(self, image: Image, writer: Writer, partial: AsyncFile, advance: Callable[[int], None]) -> None:
        self._image = image
        self._writer = writer
        self._partial = partial
        self._advance = advance
        self._is_resuming = True
        self._kept_bytes = writer.first_bytes  # up to here, the image and the hidden file are the same
        self.sent_bytes = 0

    async def run(self) -> None:
        manifest, writer = self._image.manifest, self._writer
        kept_bytes = (await self._partial.status()).size_bytes - writer.first_bytes
        await writer.file.copy_range(self._partial, writer.first_bytes, writer.first_bytes, kept_bytes)
        missing: list[int] = []
        missing_bytes = 0
        for group in await self._image.groups():
            await trio.lowlevel.checkpoint()
            for number in filter(None, group):
                row = manifest.row(number)._replace(stamp=0)
                if self._share(number):
                    continue
                if self._is_resuming and await self._has_arrived(row):
                    writer.add_present(manifest.path(number), row)
                else:
                    await self._stop_resuming()
                    missing.append(number)
                    missing_bytes += max(row.size_bytes, BLOCK)
            if missing_bytes >= STEP_BYTES:
                await self._send(missing)
                missing, missing_bytes = [], 0
        await self._stop_resuming()
        await self._send(missing)

    async def _stop_resuming(self) -> None:
        if self._is_resuming:
            self._is_resuming, self._kept_bytes = False, self._writer.written_bytes
            await self._writer.file.truncate(self._kept_bytes)

    async def _send(self, numbers: list[int]) -> None:
        manifest, writer = self._image.manifest, self._writer
        for number, pieces in await self._image.contents(numbers):
            if not self._share(number):  # an equal file may be among the same numbers
                await writer.add_stream(manifest.path(number), manifest.row(number).mode, self._counted(pieces))
        await writer.flush()
        kept = self._kept_bytes
        self._kept_bytes += await self._partial.copy_range(writer.file, kept, kept, writer.written_bytes - kept)

    def _share(self, number: int) -> bool:
        """Add the entry if the target has its content."""
        row = self._image.manifest.row(number)
        if (block := self._writer.entries.block_of(row.sha256)) is not None:
            self._writer.entries.add(self._image.manifest.path(number), row._replace(block=block, stamp=0))
        return block is not None

    async def _counted(self, pieces: AsyncGenerator[Buffer]) -> AsyncGenerator[Buffer]:
        async with aclosing(pieces):
            async for piece in pieces:
                self.sent_bytes += len(piece)
                self._advance(len(piece))
                yield piece

    async def _has_arrived(self, row: Row) -> bool:
        try:
            return await hash_range(self._writer.file, self._writer.written_bytes, row.size_bytes) == row.sha256
        except OSError as error:
            if error.errno != errno.EIO:  # it was never synced, so a power cut may have taken it
                raise
            return False
