"""The reads of the metadata service: functions of a consistent view and a request. Pure.

The caller has checked leases, leadership and session. Replies are bounded: a page ends before it would exceed
LISTING_BYTES_MAX or the method's payload limit, and the client requests the next one.
"""

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId, chunk_pg
from shoalfs.base.limits import (
    CONTENT_EXTENTS_MAX,
    FETCH_BATCH_MAX,
    FETCH_EXTENTS_MAX,
    FILE_SIZE_BYTES_MAX,
    LISTING_BYTES_MAX,
    PATH_BYTES_MAX,
    READDIR_ENTRIES_MAX,
)
from shoalfs.base.method import Nothing
from shoalfs.base.snapshot_numbers import DIRECTORY_XATTR, VIEWS_MAX, WAY_OF_ALL, is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.model import dentry, extents, inline, layout, mirrors, permission, xattr
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history.view import WithSnapshots
from shoalfs.mds.query import listings
from shoalfs.mds.query import usage as usages
from shoalfs.mds.query.stored_replies import (
    StoredFetched,
    StoredFetchedMany,
    StoredFound,
    StoredFoundMany,
    StoredListing,
)
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

LOOKUP_BATCH_MAX: Final = 1_000

_ITEM_BYTES = 32  # of an encoded inode in a list, besides its name
_EXTENT_BYTES = 80
_EXTENTS_MAX = LISTING_BYTES_MAX // _EXTENT_BYTES
_POOL_USERS_PAGE: Final = 10_000  # inodes in one page: some tens of milliseconds
_WHERE: Final = b"system.shoal.where"  # for all users to read; not listed, so that no program copies it


# --- names --------------------------------------------------------------------------------------------------


def lookup(txn: ReadTxn, request: m.Lookup) -> m.Entry:
    """Return the inode of a name. Raises ESTALE, ENOTDIR, EACCES, ENAMETOOLONG, EINVAL, ENOENT."""
    return m.Entry(_find(txn, request.who, request.parent, request.name))


def find(txn: ReadTxn, directory: m.Inode, name: bytes) -> m.Inode | None:
    """As :func:`lookup`, in a directory that the caller may search, and not for "." or "..". None: no such name."""
    dentry.check_name(name)
    entry = dentry.find(txn, directory, name)
    return None if entry is None else inodes.load(txn, entry.ino)


def _find(txn: ReadTxn, who: m.Credentials, parent: InodeId, name: bytes) -> m.Inode:
    return inodes.load(txn, _number(txn, dentry.search(txn, who, parent), name))


def _number(txn: ReadTxn, directory: m.Inode, name: bytes) -> InodeId:
    """The number of the inode to which a name leads."""
    dentry.check_name(name)
    if name == b".":
        return directory.ino
    if name == b"..":
        return directory.parent
    return dentry.require(txn, directory, name).ino


def lookup_many(txn: ReadTxn, request: m.LookupMany) -> tuple[StoredFoundMany, bytes]:
    """As many of the names as fit the reply, at least one. A name that cannot be found has its own errno."""
    if len(request.items) > LOOKUP_BATCH_MAX:
        raise BadMessage(f"at most {LOOKUP_BATCH_MAX} names are looked up at a time")
    found: list[StoredFound] = []
    payload: list[bytes] = []
    payload_bytes = size_bytes = 0
    searched: dict[InodeId, m.Inode] = {}
    for parent, name in request.items:
        item, data = _found(txn, request, searched, parent, name)
        payload_bytes += len(data)
        size_bytes += len(bytes(item.inode or b"")) + _ITEM_BYTES
        if found and (payload_bytes > m.LOOKUP_MANY.reply_payload_bytes_max or size_bytes > LISTING_BYTES_MAX):
            break
        found.append(item)
        payload.append(data)
    return StoredFoundMany(tuple(found)), b"".join(payload)


def _found(
    txn: ReadTxn, request: m.LookupMany, searched: dict[InodeId, m.Inode], parent: InodeId, name: bytes
) -> tuple[StoredFound, bytes]:
    """Look up one name of a LookupMany. Returns the result, and the file's inline bytes if they are wanted.

    ``searched`` has the directories of this request in which ``who`` may look up names.
    """
    try:
        directory = searched.get(parent)
        if directory is None:
            directory = searched[parent] = dentry.search(txn, request.who, parent)
        ino = _number(txn, directory, name)
        stored = _stored_inode(txn, ino)
        data = b""
        if request.want_data and _is_inline(records.INODE.decode(keys.inode(ino), stored)):
            data = inline.load(txn, ino)
    except ShoalError as error:
        return StoredFound(error.errno), b""
    return StoredFound(0, msgspec.Raw(stored), len(data)), data


def stored_inodes(txn: BulkTxn, inos: Iterable[InodeId]) -> tuple[msgspec.Raw, ...]:
    """The records of those inodes that can be read."""
    return tuple(map(msgspec.Raw, filter(None, txn.get_many(keys.inodes(inos)))))


def _stored_inode(txn: ReadTxn, ino: InodeId) -> bytes:
    """The inode's record as stored. Raises ESTALE, DamagedRecord."""
    stored = txn.get(keys.inode(ino))
    if stored is None:
        raise PosixError(errno.ESTALE)
    return stored


def names_of(path: bytes) -> Iterable[bytes]:
    if len(path) > PATH_BYTES_MAX:
        raise PosixError(errno.ENAMETOOLONG)
    return filter(None, path.split(b"/"))


def resolve(txn: ReadTxn, request: m.ResolvePath) -> m.Entry:
    """Follow a path from the root as user root, without following symlinks. Raises ENOENT, ENOTDIR, ENAMETOOLONG."""
    inode = inodes.load(txn, ROOT_INODE)
    for name in names_of(request.path):
        inode = _find(txn, m.ROOT_CREDENTIALS, inode.ino, name)
    return m.Entry(inode)


def readdir(txn: BulkTxn, request: m.ReadDir) -> StoredListing:
    """Return a page of a listing, with attributes. Raises ESTALE, ENOTDIR, EACCES."""
    return listings.with_attributes(txn, _listable(txn, request), request)


def readdir_many(
    txn: BulkTxn, request: m.ReadDirMany, is_unsettled: Callable[[InodeId], bool]
) -> Iterator[tuple[m.ReadDir, StoredListing | None]]:
    """As many as fit one reply, each with its own request."""
    room_bytes = LISTING_BYTES_MAX
    for ino in request.inos[: m.LISTED_TOGETHER_MAX]:
        one, listing = m.ReadDir(request.who, ino, 0, READDIR_ENTRIES_MAX, request.session), None
        if not is_unsettled(ino):
            with suppress(PosixError, DamagedRecord):  # READDIR reports it
                listing = readdir(txn, one)
                room_bytes -= listings.size_bytes(listing)
        if room_bytes < 0:
            return
        yield one, listing


def read_names(txn: BulkTxn, request: m.ReadDir) -> tuple[StoredListing, bytes]:
    """Return a page of a listing, without attributes. Raises as :func:`readdir`."""
    return listings.names_only(txn, _listable(txn, request), request)


def _listable(txn: ReadTxn, request: m.ReadDir) -> m.Inode:
    directory = inodes.load(txn, request.ino)
    if not directory.is_dir:
        raise PosixError(errno.ENOTDIR)
    permission.check(request.who, directory, permission.READ)
    if not (0 <= request.cookie < keys.U64_MAX and 0 <= request.end_cookie <= keys.U64_MAX):
        raise PosixError(errno.EINVAL)
    return directory


# --- inodes -------------------------------------------------------------------------------------------------


def getattr_(txn: ReadTxn, request: m.GetAttr) -> m.Entry:
    return m.Entry(inodes.load(txn, request.ino))


def readlink(txn: ReadTxn, request: m.ReadLink) -> m.LinkTarget:
    """Return the target of a symlink. Raises EINVAL if the inode is not a symlink."""
    inode = inodes.load(txn, request.ino)
    if not inode.is_symlink:
        raise PosixError(errno.EINVAL)
    return m.LinkTarget(inline.load(txn, inode.ino))


def access(txn: ReadTxn, request: m.Access) -> Nothing:
    permission.check(request.who, inodes.load(txn, request.ino), request.mask & 0o7)
    return Nothing()


def open_(txn: ReadTxn, request: m.Open) -> tuple[m.Opened, bytes]:
    """The inode, and its inline bytes. Raises ESTALE, EACCES, and EISDIR for a directory that is opened for writing.

    Does not check execute permission: execve(2) does that before it opens the file.
    """
    inode = inodes.load(txn, request.ino)
    if inode.is_dir and request.write:
        raise PosixError(errno.EISDIR)
    if request.write and is_shown(inode.ino):
        raise PosixError(errno.EROFS)
    if request.write:
        mirrors.check_writable(txn, inode.ino, request.session)
    if request.check:
        mask = permission.READ * request.read | permission.WRITE * request.write
        permission.check(request.who, inode, mask)
    return m.Opened(inode), _inline_bytes(txn, inode)


def fetch_files(txn: BulkTxn, request: m.FetchFiles) -> tuple[StoredFetchedMany, list[bytes]]:
    """As many of the files as fit the reply, at least one. The client checks permissions with the attributes that come
    with the bytes, as for everything that it caches. Files with a name are marked for the caller to lease."""
    if len(request.inos) > FETCH_BATCH_MAX:
        raise BadMessage(f"at most {FETCH_BATCH_MAX} files are fetched at a time")
    found: list[StoredFetched] = []
    payload: list[bytes] = []
    payload_bytes = size_bytes = 0
    rows = txn.get_many(keys.inodes(request.inos))
    files = records.INODE.decode_intact(rows)
    only_extents = extents.only_ones(txn, filter(None, files))
    for stored, inode in zip(rows, files, strict=True):
        if stored is None or inode is None:
            item, data = StoredFetched(), b""  # the client gets the error when it opens the file
        elif (only := only_extents.get(inode.ino)) is not None and not only.is_inline:
            item, data = StoredFetched(msgspec.Raw(stored), 0, (only,), inode.nlink > 0), b""
        else:
            item, data = _fetched(txn, stored, inode, extents_max(len(request.inos)))
        payload_bytes += len(data)
        size_bytes += len(stored or b"") + len(item.extents) * _EXTENT_BYTES + _ITEM_BYTES
        if found and (payload_bytes > m.FETCH_FILES.reply_payload_bytes_max or size_bytes > LISTING_BYTES_MAX):
            break
        found.append(item)
        if data:
            payload.append(data)
    return StoredFetchedMany(tuple(found)), payload


def _fetched(txn: ReadTxn, stored: bytes, inode: m.Inode, count_max: int) -> tuple[StoredFetched, bytes]:
    if (content := content_of(txn, inode, count_max)) is None:
        return StoredFetched(), b""
    return StoredFetched(msgspec.Raw(stored), len(content.data), content.extents, inode.nlink > 0), content.data


def extents_max(files: int) -> int:
    """How many extents each file of a request may bring. One that comes alone is about to be read. Many are a guess,
    which would cost too much for large files."""
    return CONTENT_EXTENTS_MAX if files == 1 else FETCH_EXTENTS_MAX


def content_of(txn: ReadTxn, inode: m.Inode, count_max: int = CONTENT_EXTENTS_MAX) -> m.Content | None:
    """Return a file's inline bytes or all its extents, to be sent with its inode.

    Returns None if the client has to request them separately, and gets any error then.
    """
    if not inode.is_file:
        return None
    try:
        if inode.storage is m.Storage.INLINE:
            return m.Content(inline.load(txn, inode.ino), ())
        linked = tuple(islice(extents.visible(txn, inode, 0, FILE_SIZE_BYTES_MAX), count_max + 1))
    except ShoalError:
        return None
    if len(linked) > count_max or any(extent.is_inline for extent in linked):
        return None
    return m.Content(b"", linked)


def get_extents(txn: ReadTxn, request: m.GetExtents) -> tuple[m.ExtentMap, bytes]:
    """Return a page of the extents in a range of a file. Raises ESTALE, EINVAL."""
    inode = inodes.load(txn, request.ino)
    if not inode.is_file or request.offset_bytes < 0 or request.length_bytes < 0:
        raise PosixError(errno.EINVAL)
    count = max(1, min(request.count, _EXTENTS_MAX))
    first = min(request.offset_bytes, FILE_SIZE_BYTES_MAX)
    end = min(request.offset_bytes + request.length_bytes, FILE_SIZE_BYTES_MAX)
    found: list[m.Extent] = []
    size_bytes = 0
    for extent in extents.visible(txn, inode, first, end):
        size_bytes += _EXTENT_BYTES + len(extent.fragments) + len(extent.data)
        if len(found) == count or size_bytes > LISTING_BYTES_MAX:
            return m.ExtentMap(inode, tuple(found), eof=False), b""
        found.append(extent)
    return m.ExtentMap(inode, tuple(found), eof=True), _inline_bytes(txn, inode)


def _is_inline(inode: m.Inode) -> bool:
    return inode.is_file and inode.storage is m.Storage.INLINE


def _inline_bytes(txn: ReadTxn, inode: m.Inode) -> bytes:
    return inline.load(txn, inode.ino) if _is_inline(inode) else b""


# --- extended attributes ------------------------------------------------------------------------------------


def getxattr(txn: ReadTxn, request: m.GetXattr) -> m.XattrValue:
    """Return the value of an extended attribute, stored or derived.

    Raises ESTALE, ENODATA, EACCES, EOPNOTSUPP, ERANGE.
    """
    if request.name == _WHERE:
        return m.XattrValue(_where(txn, inodes.load(txn, request.ino)).encode())
    if request.name == m.USAGE_XATTR:
        return m.XattrValue(usages.as_xattr(txn, request.who, inodes.load(txn, request.ino)))
    if request.name == DIRECTORY_XATTR:
        snapshot = txn.snapshot_of(request.ino) if isinstance(txn, WithSnapshots) else None
        if snapshot is None or snapshot.view // VIEWS_MAX != WAY_OF_ALL:  # only root may know what lies above it
            raise PosixError(errno.ENODATA)
        return m.XattrValue(snapshot.path)
    xattr.check_name(request.name)
    inode = inodes.load(txn, request.ino)
    if request.name in inode.access_lists:
        return m.XattrValue(inode.access_lists[request.name])
    xattr.check_read(request.who, inode, request.name)
    if layout.is_layout(request.name):
        return m.XattrValue(layout.read(inode, request.name, map_store.load_pools(txn)))
    value = txn.get(keys.xattr(inode.ino, request.name))
    if value is None:
        raise PosixError(errno.ENODATA)
    return m.XattrValue(value)


def _where(txn: ReadTxn, inode: m.Inode) -> str:
    """The pools that have bytes of a file, with commas between them, or "metadata". The last one is "?" if the file has
    more extents than one request may read. Raises ENODATA unless it is a regular file."""
    if not inode.is_file:
        raise PosixError(errno.ENODATA)
    found = list(islice(extents.visible(txn, inode, 0, FILE_SIZE_BYTES_MAX), _EXTENTS_MAX + 1))
    groups = {chunk_pg(extent.chunk) for extent in found if not extent.is_inline}
    pools = {records.GROUP.require(txn, keys.group(group)).pool for group in groups}
    names = sorted(pool.name for pool in map_store.load_pools(txn) if pool.id in pools)
    return ",".join([*names, "?"] if len(found) > _EXTENTS_MAX else names) or "metadata"


def getxattr_many(txn: ReadTxn, request: m.GetXattrMany) -> m.XattrValues:
    """Read an attribute of as many of the inodes as fit the reply, at least one."""
    if len(request.inos) > FETCH_BATCH_MAX:
        raise BadMessage(f"at most {FETCH_BATCH_MAX} attributes are read at a time")
    found: list[m.XattrFound] = []
    size_bytes = 0
    for ino in request.inos:
        try:
            one = m.XattrFound(0, getxattr(txn, m.GetXattr(request.who, ino, request.name)).value)
        except PosixError as error:
            one = m.XattrFound(error.errno)
        size_bytes += len(one.value) + _ITEM_BYTES
        if found and size_bytes > LISTING_BYTES_MAX:
            break
        found.append(one)
    return m.XattrValues(tuple(found))


def listxattr(txn: ReadTxn, request: m.ListXattr) -> m.XattrNames:
    """All names that ``who`` may see; reading their values may still be refused."""
    inode = inodes.load(txn, request.ino)
    names = (keys.name_of(key) for key, _ in txn.range(*keys.under(b"A", inode.ino)))
    seen = tuple(name for name in names if xattr.visible(request.who, name))
    return m.XattrNames((*inode.access_lists, *seen))


# --- the cluster --------------------------------------------------------------------------------------------


def map_epoch(txn: ReadTxn) -> int:
    return map_store.load_epoch(txn)


def inline_voters(txn: ReadTxn) -> int:
    """See :class:`~shoalfs.mds.messages.sessions.Renewed`."""
    members = records.MEMBERS.load(txn, keys.MEMBERS)
    return 0 if members is None else len(members.voters)


def cluster_version(txn: ReadTxn) -> int:
    return records.FORMAT.require(txn, keys.FORMAT).cluster_version


def pool_users(txn: ReadTxn, request: m.ListPoolUsers) -> m.PoolUsers:
    """One page of the inodes that use a pool, before it is removed. Orphans and inodes in the trash count, too, because
    their chunks are in the pool. Raises BadMessage, and DamagedRecord, because an unreadable inode may use the pool."""
    if not 0 <= request.after_ino < keys.U64_MAX:
        raise BadMessage(f"{request.after_ino} is no inode")
    rows = txn.range(keys.inode(InodeId(request.after_ino + 1)), keys.all_of(b"I")[1])
    page = [records.INODE.decode(key, value) for key, value in islice(rows, _POOL_USERS_PAGE)]
    users = [inode for inode in page if inode.pool == request.pool and (inode.is_dir or inode.is_file)]
    directories = sum(inode.is_dir for inode in users)
    return m.PoolUsers(
        len(users) - directories,
        directories,
        users[0].ino if users else InodeId(0),
        page[-1].ino if len(page) == _POOL_USERS_PAGE else InodeId(0),
    )
