"""Clones a directory within one cluster: a sync whose files share their chunks, under a hidden name until it is whole.

The hidden directory is named after source and copy, so a repeated run goes on with what an interrupted one has left.
It holds the tree and the file that is locked meanwhile, and is closed to other users.
"""

import errno
import os
import stat
from contextlib import suppress
from dataclasses import replace

from xxhash import xxh3_64_hexdigest

from shoalfs.client.client import AsyncClient
from shoalfs.transfer.places import place_of
from shoalfs.transfer.report import Options, Report
from shoalfs.transfer.sync import sync


async def clone(client: AsyncClient, source: str, copy: str, options: Options, report: Report) -> None:
    """Clone the directory ``source`` as ``copy``, which appears unless the report has failures. Raises OSError."""
    top = await client.stat(f"{source}/")
    above, name = os.path.split(copy)
    hidden = os.path.join(above, f".shoal-clone-{xxh3_64_hexdigest(os.fsencode(name), top.ino)}")
    tree, lock_path = f"{hidden}/tree", f"{hidden}/lock"
    await client.stat(f"{above}/")
    await _check_free(client, copy)
    old, new = await place_of(client, source), await place_of(client, tree)
    if new.overlaps(old.names):
        raise OSError(errno.EINVAL, "it would be inside of the source: choose another place", copy)
    await _make_private(client, hidden)
    async with await client.open(lock_path, os.O_RDWR | os.O_CREAT) as lock, lock.locked():
        await _check_free(client, copy)
        is_resumed = await client.exists(tree)
        await client.makedirs(tree)
        await sync(old.tree, new.tree, replace(options, deletes=is_resumed), report)
        if report.counts["failed"]:
            return
        # A directory moves to another parent only while its owner may write to it.
        entry = await old.tree.describe_top()
        assert entry is not None
        options.restrict(entry)
        if entry.warning:
            report.warn(f".: {entry.warning}")
        mode, entry.mode = entry.mode, entry.mode | stat.S_IWUSR
        await new.tree.set_attributes(entry)
        await client.rename(tree, copy, replace=False)
        if entry.mode != mode:
            await client.chmod(copy, stat.S_IMODE(mode))
        await client.unlink(lock_path)
        await client.rmdir(hidden)
        await lock.sync()  # on a mount that makes all earlier changes of names durable


async def _check_free(client: AsyncClient, copy: str) -> None:
    with suppress(FileNotFoundError):
        await client.stat(copy, follow_symlinks=False)
        raise FileExistsError(errno.EEXIST, "it exists: choose a new name, or update it with `shoal sync`", copy)


async def _make_private(client: AsyncClient, path: str) -> None:
    try:
        await client.mkdir(path, 0o700)
    except FileExistsError:
        found = await client.stat(path, follow_symlinks=False)
        if not found.is_dir or found.uid != client.user.uid or found.mode & 0o077:
            raise PermissionError(errno.EACCES, "not an unfinished clone of yours: remove it", path) from None
