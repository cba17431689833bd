"""Writes the files of a version into a directory or a tar archive. Everything here raises OSError."""

import os
import stat
import tarfile
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from functools import partial
from itertools import chain
from typing import BinaryIO, Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB
from shoalfs.client.mounted.system_calls import in_thread
from shoalfs.datasets.image import Image
from shoalfs.datasets.manifest import BLOCK, DIRECTORY, SYMLINK, Manifest

_GROUP_BYTES: Final = 16 * MIB
_TAR_TYPES: Final = {DIRECTORY: tarfile.DIRTYPE, SYMLINK: tarfile.SYMTYPE}


def _by_name(manifest: Manifest) -> Iterator[list[int]]:
    """All entries, directory by directory, in groups that fit into memory."""
    group, size_bytes = [], 0
    for number in manifest.numbers:
        group.append(number)
        size_bytes += max(BLOCK, manifest.row(number).size_bytes)
        if size_bytes >= _GROUP_BYTES:
            yield group
            group, size_bytes = [], 0
    yield group


async def _members(
    image: Image, *, by_name: bool = False
) -> AsyncGenerator[tuple[tarfile.TarInfo, AsyncGenerator[Buffer]]]:
    """Yield the members of the archive with their bytes. Each directory comes before what is in it."""
    manifest, groups = image.manifest, await image.groups()  # which checks the manifest
    if by_name:
        groups = _by_name(manifest)
    directories = ([number] for number in manifest.numbers[1:] if manifest.row(number).mode == DIRECTORY)
    others = ([number for number in group if manifest.row(number).mode != DIRECTORY] for group in groups)
    for group in chain(directories, others):
        for number, pieces in await image.contents(group):
            row, member = manifest.row(number), tarfile.TarInfo(os.fsdecode(manifest.path(number)))
            member.mode, member.mtime = stat.S_IMODE(row.mode) | stat.S_IWUSR, manifest.header.created_s
            member.type = _TAR_TYPES.get(row.mode, tarfile.REGTYPE)
            if row.mode == SYMLINK:
                member.linkname = os.fsdecode(b"".join([piece async for piece in pieces]).partition(b"\0")[0])
            else:
                member.size = row.size_bytes
            async with aclosing(pieces):
                yield member, pieces


async def to_tar(image: Image, out: BinaryIO, advance: Callable[[int], None]) -> None:
    """Write a version as a tar archive, in the order of names: WebDataset needs the files of a sample together.

    Writes are made in a thread: a pipe may block for longer than the session lasts.
    """
    buffer = bytearray()
    async with aclosing(_members(image, by_name=True)) as members:
        async for member, pieces in members:
            buffer += member.tobuf(tarfile.PAX_FORMAT)
            async for piece in pieces:
                if len(buffer) >= MIB:  # the last piece of a file waits until the file is verified
                    await in_thread(partial(out.write, buffer))
                    buffer = bytearray()
                buffer += piece
                advance(len(piece))
            buffer += bytes(-member.size % tarfile.BLOCKSIZE)
    await in_thread(partial(out.write, buffer + bytes(2 * tarfile.BLOCKSIZE)))


async def to_directory(image: Image, directory: str, advance: Callable[[int], None], allowed: int = 0o777) -> None:
    """Write the files of a version into a directory.

    ``directory`` must be empty, and closed to other users. No mode gets more bits than ``allowed``.
    """
    async with aclosing(_members(image)) as members:
        async for member, pieces in members:
            path = os.path.join(directory, member.name)
            if member.isdir():
                await in_thread(partial(os.mkdir, path, allowed))
            elif member.issym():
                await in_thread(partial(os.symlink, member.linkname, path))
            else:
                async with await trio.open_file(
                    path, "xb", opener=partial(os.open, mode=member.mode & allowed)
                ) as file:
                    async for piece in pieces:
                        advance(await file.write(piece))
