"""Keeps the copy of a private directory private: the attributes of the target's own directory."""

import stat

from shoalfs.client.transfer.comparison import has_attributes
from shoalfs.client.transfer.entries import PLAIN_DIRECTORY, Entry, Filesystem, Target
from shoalfs.client.transfer.report import Options, Report
from shoalfs.mds.messages import ACL_ACCESS


async def protect_top(top: Entry, target: Target, options: Options, report: Report, *, is_new: bool) -> None:
    """Give the target's own directory the protection of ``top``, the source's. Raises OSError.

    A directory that existed is not changed, since others may depend on it.
    """
    options.restrict(top)
    old = await target.describe_top()
    if old is not None and isinstance(target, Filesystem) and not is_new:
        if old.mode & stat.S_IXOTH and not top.mode & stat.S_IXOTH:
            report.warn("other users may enter the target, but not the source: close it with chmod if it is private")
        return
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
