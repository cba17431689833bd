"""CREATE: create a regular file, or find the one that has the name, as open(2) with O_CREAT.

A session that creates files locally (docs/internals/steps.md) commits them here, with their contents and the
attributes that were set since. Everything is checked before the first write: a file that is refused because of its
chunks does not exist. `mds/ops/namespace/create_run.py` must give the same result.
"""

import errno
import stat

import msgspec

from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, INLINE_BYTES_MAX, TIME_NS_MAX, TIME_NS_MIN
from shoalfs.mds.messages import CommitInline, Create, Created, Inode, NewAttributes, Patch, SetAttr
from shoalfs.mds.messages.inheritance import group_in
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES, is_plain_mode, may_own
from shoalfs.mds.model import dentry, quota
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.data.chunk_checks import ChunkChecks
from shoalfs.mds.ops.data.commit_extents import check_first, link_first
from shoalfs.mds.ops.data.commit_inline import commit_inline
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.ops.namespace.setattr import setattr_
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.replay import Rules
from shoalfs.mds.store.txn import ReadTxn, Txn


def create(txn: Txn, context: Context, request: Create) -> Created:
    """Create the file and its name, or return the file that has the name already.

    This does not check the permission to open an existing file: the OPEN that follows does.
    """
    who = request.who
    check_request(request)
    parent = dentry.search(txn, who, request.parent)
    dentry.check_name(request.name)
    if request.name in dentry.DOTS:
        raise PosixError(errno.EEXIST if request.exclusive else errno.EISDIR)
    found = dentry.find(txn, parent, request.name)
    if found is not None and request.ino == found.ino:
        child = inodes.load(txn, found.ino)
        if _is_empty(child):
            check_first(ChunkChecks(txn, context.session), child.pool, request.extents, request.receipts)
        context = _admitted(txn, context, request, parent, child)
        return Created(_complete(txn, context, request, child), created=True)
    if found is not None:
        if request.exclusive or request.ino:
            raise PosixError(errno.EEXIST)
        if found.kind == stat.S_IFDIR:
            raise PosixError(errno.EISDIR)
        return Created(inodes.load(txn, found.ino), created=False)
    dentry.check_insert(who, parent, subdirectory=False)
    check_contents(txn, context, request, parent)
    context = _admitted(txn, context, request, parent, None)
    mode = stat.S_IFREG | request.mode & make_entry.PERMISSION_BITS
    child = make_entry.make(txn, context, who, parent, request.name, mode, umask=request.umask, ino=request.ino)
    before, given = (parent.mtime_ns, parent.ctime_ns), request.attributes or NO_ATTRIBUTES
    mtime_ns, ctime_ns = directory_times(given.directory_ns, given.claimed_ns, before, context.now_ns, context)
    if not mtime_ns == ctime_ns == context.now_ns:
        inodes.store(txn, msgspec.structs.replace(inodes.load(txn, parent.ino), mtime_ns=mtime_ns, ctime_ns=ctime_ns))
    return Created(_complete(txn, context, request, child), created=True)


def directory_times(
    directory_ns: int | None, claimed_ns: int | None, before: tuple[int, int], now_ns: int, context: Context
) -> tuple[int, int]:
    """Return the mtime and ctime that a new name gives a directory whose times were ``before``.

    The first two arguments are as in :class:`NewAttributes`. A later change may have been committed first.
    """
    rules = context.rules
    if directory_ns is not None and rules.directory_times:
        if directory_ns <= before[1]:
            return before
        return (directory_ns, directory_ns) if directory_ns < now_ns else (now_ns, now_ns)
    if claimed_ns is not None and rules.claim_times:
        at_ns = min(max(claimed_ns, 0), now_ns)
        if rules.shown_times:
            return (at_ns, at_ns) if at_ns > before[1] else times_after_late_step(before, at_ns, rules)
        ctime_ns = max(now_ns, before[1]) if rules.late_mtimes else now_ns
        return inodes.mtime_after(*before, at_ns), ctime_ns
    return now_ns, now_ns


def times_after_late_step(before: tuple[int, int], at_ns: int, rules: Rules) -> tuple[int, int]:
    """Return the mtime and ctime of a directory after a step that is older than its ctime.

    That ctime may be of a change that was only committed later, or of the end of its sharing. So the step can still be
    the last change.
    """
    return (inodes.mtime_after(*before, at_ns), before[1]) if rules.late_mtimes else before


def check_request(request: Create) -> None:
    """Check that a request is valid by itself, and that the file's creator may set its attributes.

    :func:`setattr_` will then not refuse them. Raises BadMessage, PosixError.
    """
    asked, who = request.attributes, request.who
    if request.data and request.extents:
        raise BadMessage("a file has its bytes in the inode or in chunks")
    if not request.ino and (request.data or request.extents):
        raise BadMessage("a file that is made with bytes has a number")
    inodes.check_credentials(who)
    if asked is None:
        return
    if not request.ino or not is_plain_mode(asked.mode):
        raise BadMessage("attributes of a new file: of one with a number, and no set-id bits")
    for number in (asked.uid, asked.gid):
        if number is not None and not inodes.is_id(number):
            raise PosixError(errno.EINVAL)
    for time_ns in (asked.atime_ns, asked.mtime_ns, asked.ctime_ns):
        if time_ns is not None and not TIME_NS_MIN <= time_ns <= TIME_NS_MAX:
            raise PosixError(errno.EINVAL)
    if not may_own(who, asked):
        raise PosixError(errno.EPERM)


def check_contents(txn: ReadTxn, context: Context, request: Create, parent: Inode) -> None:
    """Check before the first write that the number is free and reserved for the session, that the bytes fit, and that
    the chunks exist."""
    if not request.ino:
        return
    make_entry.check_number(txn, context, request.ino)
    if len(request.data) > min(parent.inline_bytes_max, INLINE_BYTES_MAX):
        raise LayoutConflict("the file is too large for the metadata")
    check_first(ChunkChecks(txn, context.session), inodes.pool_below(txn, parent), request.extents, request.receipts)


def _admitted(txn: Txn, context: Context, request: Create, parent: Inode, child: Inode | None) -> Context:
    """Check the quotas for a file that was created locally, with its bytes and its last owner. ``child``: the file, if
    it exists already. Returns the context for making it. Raises EDQUOT."""
    if not request.ino or not quota.applies(txn, context):
        return context
    who, given = request.who, request.attributes or NO_ATTRIBUTES
    file = child or quota.new_file(parent, who.uid, group_in(parent, who))
    size_bytes = len(request.data) + sum(extent.length_bytes for extent in request.extents)
    after = msgspec.structs.replace(
        file,
        uid=file.uid if given.uid is None else given.uid,
        gid=file.gid if given.gid is None else given.gid,
        used_bytes=size_bytes if child is None or _is_empty(child) else child.used_bytes,
    )
    quota.check(txn, context, (child, after), is_promised=True)
    return quota.checked(context)


def _is_empty(child: Inode) -> bool:
    """Whether the file never had any contents."""
    return child.data_version == 1


def _complete(txn: Txn, context: Context, request: Create, child: Inode) -> Inode:
    """Give a new file the contents, the size and the attributes that came with its request."""
    is_first, child = _is_empty(child), filled(txn, context, request, child)
    given = request.attributes
    if given is None:
        return child
    if is_first and child.size_bytes < (given.size_bytes or 0) <= FILE_SIZE_BYTES_MAX and context.rules.create_sizes:
        child = inodes.content_changed(child, context.now_ns, size_bytes=given.size_bytes)
        inodes.store(txn, child)
    if given.mtime_ns is not None and _are_times(given) and request.who.uid in (0, child.uid):
        # The usual case for files that a mount created. The code below does the same, and takes three times as long.
        atime_ns = child.atime_ns if given.atime_ns is None else given.atime_ns
        ctime_ns = context.now_ns if given.ctime_ns is None else min(given.ctime_ns, context.now_ns)
        return inodes.store_changed(txn, child, ctime_ns, atime_ns=atime_ns, mtime_ns=given.mtime_ns)
    asked = msgspec.structs.asdict(given)
    ctime_ns = asked.pop("ctime_ns")
    del asked["directory_ns"], asked["is_closed"], asked["claimed_ns"], asked["size_bytes"]
    if any(value is not None for value in asked.values()):
        child = setattr_(txn, context, SetAttr(request.who, child.ino, **asked)).inode
    if ctime_ns is not None:
        child = msgspec.structs.replace(child, ctime_ns=min(ctime_ns, context.now_ns))
        inodes.store(txn, child)
    return child


def _are_times(given: NewAttributes) -> bool:
    return given.mode is None and given.uid is None and given.gid is None


def filled(txn: Txn, context: Context, request: Create, child: Inode) -> Inode:
    """Store the request's contents in the file, unless it has some already. Returns the file."""
    if not _is_empty(child):
        return child
    if request.extents:
        return link_first(txn, context, child, request.extents)
    if request.data:
        return commit_inline(txn, context, CommitInline(child.ino, (Patch(0, request.data),))).inode
    return child
