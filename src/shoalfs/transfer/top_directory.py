"""Keeps the copy of a private directory private: the permissions of the target's own directory.

The files in a private directory are often readable by all, so the directory alone protects them.
"""

import stat
from collections.abc import Sequence
from contextlib import aclosing

from shoalfs.base.errors import UserError
from shoalfs.client.permissions import Permissions
from shoalfs.mds.messages import ACL_ACCESS
from shoalfs.transfer.comparison import has_attributes
from shoalfs.transfer.entries import PLAIN_DIRECTORY, Entry, Target
from shoalfs.transfer.report import Options, Report


async def must_close(top: Entry, target: Target, text: str, above: Sequence[Permissions]) -> bool:
    """Whether a target that exists has to be closed, because it admits users whom ``top``, the source, shuts out.

    ``above``: the directories that lead to it. Raises OSError, and UserError if others may depend on it as it is:
    if it has files, is a root, or has the sticky bit.
    """
    # In this order, because another part of the same copy closes the target first, and then fills it.
    has_files = await _has_files(target)
    old, source = await target.describe_top(), top.permissions
    assert old is not None
    if any(one.is_within(source) for one in (old.permissions, *(one.for_contents() for one in above))):
        return False
    if has_files or not above or old.mode & stat.S_ISVTX:
        raise too_open(text)
    return True


async def _has_files(target: Target) -> bool:
    async with aclosing(target.scan(lambda _: False)) as pages:
        async for page in pages:
            if page:
                return True
    return False


def too_open(text: str) -> UserError:
    remedy = "name a new directory in it, or close it with chmod; to share the files with them, add --share"
    return UserError(f"sync: {text}: users may enter it who may not enter the source: {remedy}")


async def protect_top(top: Entry, target: Target, options: Options, report: Report, *, is_new: bool) -> None:
    """Give the target's own directory the protection of ``top``, the source's. Raises OSError.

    A filesystem's directory must be new, or as good as new.
    """
    options.restrict(top)
    old = await target.describe_top()
    new = Entry(b"", top.mode | stat.S_IRWXU, 0, (old or top).mtime_ns, top.owner, group=top.group)
    if old is not None and not is_new:  # a bucket's record is replaced whole
        new.owner, new.xattrs = new.owner or old.owner, dict(old.xattrs)
        new.xattrs.pop(ACL_ACCESS, None)
    if ACL_ACCESS in top.xattrs:
        new.xattrs[ACL_ACCESS] = top.xattrs[ACL_ACCESS]
    elif top.owner is None:
        # Users who may read the source keep what the umask gives them, so a group's directory stays writable.
        closed = sum(bits for bits in (stat.S_IRWXG, stat.S_IRWXO) if ~top.mode & bits & 0o055)
        new.mode = (old.mode if old else PLAIN_DIRECTORY) & (top.mode | ~closed)
        if old is not None and ACL_ACCESS in old.xattrs and is_new:  # inherited, and the mode has its mask
            if closed:
                new.mode &= top.mode | ~stat.S_IRWXG
            else:
                new.xattrs[ACL_ACCESS] = old.xattrs[ACL_ACCESS]
    if top.warning:
        report.gather(top.warning, b".")
    if not has_attributes(old or Entry(b"", PLAIN_DIRECTORY), new):
        await target.set_attributes(new)
