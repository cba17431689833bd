"""The manifest of a checkpoint: a file in it that lists the others (docs/internals/formats.md).

Most copies drop extended attributes, and any copy can be interrupted. The manifest identifies the copy of a checkpoint,
and shows whether all of it has arrived. All functions raise OSError.
"""

import errno
import os
import zlib
from contextlib import suppress
from functools import partial
from typing import Annotated, Final, Literal

import msgspec

from shoalfs.base.limits import KIB, MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each
from shoalfs.client.file import AsyncFile
from shoalfs.client.paths import ancestors
from shoalfs.client.private_copies import confine, permissions_at
from shoalfs.client.status import FileStatus

MANIFEST: Final = ".publish-manifest"
MANIFEST_BYTES_MAX: Final = 256 * MIB
MARK: Final = "user.shoal.published"  # the attribute of a checkpoint's directory

_NEW_MANIFEST: Final = ".publish-new-manifest"
_TAIL_BYTES: Final = 4 * KIB


class ListedFile(msgspec.Struct, array_like=True, frozen=True):
    """One file of a checkpoint, as its manifest lists it.

    ``tail_crc`` detects a copy that set the size first, and was interrupted. ``ino`` saves reading the original.
    """

    size_bytes: int
    ino: int
    tail_crc: int


class Manifest(msgspec.Struct, array_like=True, frozen=True):
    version: Literal[1]
    number: Annotated[int, msgspec.Meta(gt=0, lt=1 << 62)]
    name: bytes
    staged_name: bytes
    files: dict[bytes, ListedFile]
    symlinks: list[bytes]


class IncompleteCheckpoint(OSError):
    """A checkpoint lacks files. The errno is ENODATA: programs take FileNotFoundError for a run without checkpoints."""


def incomplete(path: str, problem: str) -> IncompleteCheckpoint:
    remedy = "finish copying it, or remove it; if it is complete, `shoal publish` it under a new name"
    return IncompleteCheckpoint(errno.ENODATA, f"{problem}: {remedy}", path)


async def list_tree(client: AsyncClient, top: str) -> dict[bytes, FileStatus]:
    """Everything below ``top`` except the manifest, by relative path."""
    left, found = [b""], {}
    while left:
        directory = left.pop()
        for name, status in await client.scandir(os.path.join(os.fsencode(top), directory)):
            found[path := os.path.join(directory, name)] = status
            if status.is_dir:
                left.append(path)
    for own in (MANIFEST, _NEW_MANIFEST):
        found.pop(own.encode(), None)
    return found


async def describe(file: AsyncFile) -> ListedFile:
    status = await file.status()
    tail = await file.read_at(max(0, status.size_bytes - _TAIL_BYTES), _TAIL_BYTES)
    return ListedFile(status.size_bytes, status.ino, zlib.crc32(tail))


async def write_manifest(client: AsyncClient, top: str, manifest: Manifest) -> None:
    """It names all files, so it is closed to the users who may not list one of their directories. It takes
    the place of an earlier one in one step."""
    path, data = os.path.join(top, _NEW_MANIFEST), msgspec.msgpack.encode(manifest)
    if len(data) > MANIFEST_BYTES_MAX:
        raise OSError(errno.EFBIG, "too many files for a checkpoint: pack them into archives", top)
    with suppress(FileNotFoundError):
        await client.unlink(path)
    parents = {os.path.dirname(name) for name in (*manifest.files, *manifest.symlinks)}
    directories = {one for parent in parents if parent for one in (parent, *ancestors(parent))}
    found = await do_each(
        partial(permissions_at, client), [os.fsencode(top) + b"/" + one for one in sorted(directories)]
    )
    limits = [limit for one in dict.fromkeys(found) if one.is_private for limit in (one, one.for_contents())]
    async with await client.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if limits else 0o666) as file:
        await confine(file, client.user, limits, 0o666 & ~client.effective_umask())
        await file.write_at(0, data)
        await file.sync()
    await client.rename(path, os.path.join(top, MANIFEST))


async def read_manifest(client: AsyncClient, top: str) -> Manifest | None:
    """Read a checkpoint's manifest. Returns None if it is missing or damaged."""
    try:
        return decode_manifest(await client.read(os.path.join(top, MANIFEST), 0, MANIFEST_BYTES_MAX))
    except FileNotFoundError:
        await client.stat(top)  # raises if the whole checkpoint was removed
    return None


def decode_manifest(data: bytes) -> Manifest | None:
    """Returns None if it is damaged."""
    with suppress(msgspec.DecodeError):
        return msgspec.msgpack.decode(data, type=Manifest)
    return None


async def check_complete(client: AsyncClient, top: str) -> None:
    """Raise IncompleteCheckpoint unless all that the manifest lists is there. Further files are allowed."""
    manifest = await read_manifest(client, top)
    if manifest is None:
        raise incomplete(top, f"the checkpoint's {MANIFEST} is missing or damaged")
    found = await list_tree(client, top)

    async def check(path: bytes) -> None:
        name, listed = os.fsdecode(path), manifest.files.get(path)
        if path not in found:
            raise incomplete(top, f"the checkpoint lacks {name!r}")
        if listed is None or (found[path].ino, found[path].size_bytes) == (listed.ino, listed.size_bytes):
            return
        async with await client.open(os.path.join(top, name)) as file:
            now = await describe(file)
        if now.size_bytes != listed.size_bytes:
            raise incomplete(top, f"the checkpoint's {name!r} has {now.size_bytes} of {listed.size_bytes} bytes")
        if now.tail_crc != listed.tail_crc:
            raise incomplete(top, f"the checkpoint's {name!r} has other bytes than were published")

    await do_each(check, [*manifest.files, *manifest.symlinks])
