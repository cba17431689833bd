"""Restores a file or a directory from a snapshot, as copies that share its chunks.

It is a sync with the user's own rights. Each file appears whole; a directory fills file by file.
"""

import errno
import os
import secrets
import stat
from contextlib import suppress
from dataclasses import replace

from shoalfs.client.client import AsyncClient
from shoalfs.client.status import FileStatus
from shoalfs.client.transfer.clone import copy_attributes
from shoalfs.client.transfer.entries import Entry, Filesystem, is_copied
from shoalfs.client.transfer.places import place_of
from shoalfs.client.transfer.report import Options, Report
from shoalfs.client.transfer.selection import Selection
from shoalfs.client.transfer.sync import sync


class _WithoutSpecialFiles(Selection):
    def __init__(self, report: Report) -> None:
        super().__init__()
        self._report = report

    def excludes(self, entry: Entry) -> bool:
        is_special = not (entry.is_file or entry.is_dir or entry.is_symlink or entry.problem)
        if is_special:
            self._report.gather("devices, fifos and sockets are left as they are", entry.path)
        return is_special


async def restore(
    client: AsyncClient, source: str, target: str, report: Report, *, replaces: bool = False, deletes: bool = False
) -> None:
    """``source``: a path in a snapshot. ``replaces``: ``target`` may exist. ``deletes``: remove from it what the
    snapshot lacks. Only root restores owners. Failures of single files are in the report. Raises OSError."""
    old = await client.stat(source, follow_symlinks=False)
    with suppress(FileNotFoundError):
        there = await client.stat(target, follow_symlinks=False)
        if not replaces:
            raise FileExistsError(errno.EEXIST, "it exists: add --replace, or restore beside it with --to", target)
        if there.is_dir != old.is_dir:
            raise FileExistsError(errno.EEXIST, "only one of the two is a directory: remove it, or use --to", target)
    await client.makedirs(os.path.dirname(target))
    options = Options(_WithoutSpecialFiles(report), keeps_owners=client.user.uid == 0, shares=True, restores=True)
    if old.is_dir:
        await _restore_directory(client, source, old, target, replace(options, deletes=deletes), report)
    else:
        await _restore_file(client, source, old, target, options, report)


async def _restore_directory(
    client: AsyncClient, source: str, old: FileStatus, target: str, options: Options, report: Report
) -> None:
    with suppress(FileExistsError):
        await client.mkdir(target, 0o700)
    is_own = client.user.uid in (0, (await client.stat(target)).uid)
    await sync((await place_of(client, source)).tree, (await place_of(client, target)).tree, options, report)
    if is_own:
        options.restrict(top := Entry(b"", old.mode, mtime_ns=old.mtime_ns, owner=(old.uid, old.gid)))
        await copy_attributes(client, source, target, top)


async def _restore_file(
    client: AsyncClient, source: str, old: FileStatus, target: str, options: Options, report: Report
) -> None:
    """Trees copy a file under its own name, so it is made in a directory beside the target."""
    above, name = os.path.split(source)
    entry = Entry(os.fsencode(name), old.mode, mtime_ns=old.mtime_ns, owner=(old.uid, old.gid))
    if old.is_symlink:
        entry.link = await client.readlink(source)
    elif stat.S_ISREG(old.mode):
        names = filter(is_copied, map(os.fsencode, await client.list_xattrs(source)))
        entry.xattrs = {one: await client.get_xattr(source, os.fsdecode(one)) for one in names}
    else:
        raise OSError(errno.EOPNOTSUPP, "devices, fifos and sockets are not restored: make it again", target)
    options.restrict(entry)
    hidden = os.path.join(os.path.dirname(target), f".shoal-restore-{secrets.token_hex(8)}")
    await client.mkdir(hidden, 0o700)
    try:
        tree = (await place_of(client, hidden)).tree
        assert isinstance(tree, Filesystem)
        if old.is_symlink:
            await tree.put_small([entry], set())
        else:
            await tree.put_clone((await place_of(client, above)).tree, entry)
        if entry.problem or entry.warning:
            raise OSError(errno.EIO, entry.problem or "the snapshot was removed meanwhile", target)
        await client.rename(f"{hidden}/{name}", target)
        await tree.flush()
    finally:
        await client.remove_tree(hidden)
    report.note("copied", entry)
