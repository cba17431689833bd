"""Makes a version of a plain copy of its image, as a backup has it. Everything here raises OSError.

The copy could change while it is verified. So a clone of it is sealed first, then verified, and then takes its name.
"""

import errno
import os
import stat
from collections.abc import Callable
from contextlib import suppress

from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.datasets import catalog
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.image import Image, load_manifest
from shoalfs.datasets.writer import quota_explained, seal
from shoalfs.transfer.entries import is_copied


async def seal_copy(client: AsyncClient, version: Reference, advance: Callable[[int], None]) -> bool:
    """Verify a plain copy of an image, and replace it with a sealed one. Returns False if it is sealed already.

    After a failure the copy is as it was.
    """

    def damaged(path: bytes, error: OSError) -> None:
        raise OSError(errno.EIO, f"{version}: {os.fsdecode(path)}: {error.strerror}: restore it from another backup")

    async with await client.open(version.image_path, os.O_RDONLY | os.O_NOFOLLOW) as copy:
        if (await catalog.inode_of(copy)).is_sealed:
            return False
        with quota_explained(version):
            async with await client.open_unnamed(version.directory, 0o600) as clone:
                await clone.copy_range(copy, 0, 0, (await copy.status()).size_bytes)
                await clone.sync()
                await seal(clone)
                await Image(version, clone, await load_manifest(clone, version)).verify(advance, damaged)
                await _replace(client, version, clone)
    return True


async def _replace(client: AsyncClient, version: Reference, clone: AsyncFile) -> None:
    """The same users may read it as before, and it keeps its place in the order of versions."""
    path, hidden = version.image_path, f"{version.directory}/.seal-{version.digest}"
    old = await client.stat(path)
    with suppress(FileNotFoundError):  # an interrupted run has left it
        await client.unlink(hidden)
    await clone.link(hidden)
    try:
        for name in await client.list_xattrs(hidden):  # the directory's default access control list
            if is_copied(os.fsencode(name)):
                await client.remove_xattr(hidden, name)
        await client.chown(hidden, old.uid, old.gid)
        for name in sorted(await client.list_xattrs(path), reverse=True):  # access control lists last
            if is_copied(os.fsencode(name)):
                await client.set_xattr(hidden, name, await client.get_xattr(path, name))
        await client.chmod(hidden, stat.S_IMODE(old.mode) & 0o444)
        await client.utime(hidden, mtime_ns=old.mtime_ns)
        await client.rename(hidden, path)
    except OSError as error:
        with suppress(OSError):  # the next run removes it
            await client.unlink(hidden)
        if isinstance(error, PermissionError):
            raise OSError(error.errno, f"{version}: cannot replace its copy: run this as its owner or root") from None
        raise
    await clone.sync()  # on a mount that makes the rename durable
