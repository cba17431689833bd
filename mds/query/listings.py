"""The pages of a directory's listing, with attributes or without. Pure.

Rows are read, checked and decoded a column at a time, by ``map`` over functions in C: that is several times as fast as
a loop over the entries. Only damaged rows are looked at one by one.
"""

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, repeat
from operator import add, attrgetter, rshift
from typing import Final, NamedTuple, cast

import msgspec

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LISTING_BYTES_MAX, READDIR_ENTRIES_MAX, READDIR_NAMES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.query.stored_replies import StoredEntry, StoredListing
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn

_ENTRY_BYTES: Final = 24  # in a reply, besides its name and its inode
_LOOKED_UP_MAX: Final = READDIR_NAMES_MAX // 4  # names in a page, if each takes a second row
_KIND_SHIFT: Final = 12  # from S_IFMT to d_type of readdir(3)
_UNKNOWN: Final = records.Dentry(InodeId(0), 0, 0)  # the name stays visible, and its lookup gets the error
_name, _ino, _kind, _cookie = map(attrgetter, ("name", "ino", "kind", "cookie"))


class _Page(NamedTuple):
    cookies: Sequence[int]
    names: Sequence[bytes]
    inos: Sequence[InodeId]
    eof: bool


def with_attributes(txn: BulkTxn, directory: m.Inode, request: m.ReadDir) -> StoredListing:
    """Raises ESTALE, DamagedRecord."""
    page = _by_cookie(txn, request, READDIR_ENTRIES_MAX)
    found = txn.get_many(keys.inodes(page.inos))
    stored, damaged = cast("Sequence[bytes]", found), [False] * len(found)
    if not all(found):
        stored = [one or _substitute(txn, directory, name) for one, name in zip(found, page.names, strict=True)]
        damaged = [not one for one in found]
    count = _fitting(list(map(add, map(len, page.names), map(len, stored))))
    entries = map(StoredEntry, page.cookies[:count], page.names, map(msgspec.Raw, stored), damaged)
    return StoredListing(tuple(entries), page.eof and count == len(stored))


def names_only(txn: BulkTxn, directory: m.Inode, request: m.ReadDir) -> StoredListing:
    """Raises DamagedRecord."""
    if not request.with_kinds:
        return _listing(_by_cookie(txn, request, READDIR_NAMES_MAX), ())
    if directory.size_bytes <= min(request.count, READDIR_NAMES_MAX) and (rest := _by_name(txn, directory, request)):
        return rest
    page = _by_cookie(txn, request, _LOOKED_UP_MAX)
    entries = records.DENTRY.decode_intact(txn.get_many(keys.dentries(directory.ino, page.names)))
    return _listing(page, entries if all(entries) else [entry or _UNKNOWN for entry in entries])


def _by_cookie(txn: BulkTxn, request: m.ReadDir, count_max: int) -> _Page:
    count = max(1, min(request.count, count_max))
    found, values = txn.page(keys.listing(request.ino, request.cookie + 1), keys.under(b"E", request.ino)[1], count + 1)
    rows = records.LISTING.decode_all(found, values[:count])
    return _Page(keys.second_fields(found[:count]), list(map(_name, rows)), list(map(_ino, rows)), len(found) <= count)


def _by_name(txn: BulkTxn, directory: m.Inode, request: m.ReadDir) -> StoredListing | None:
    """The rows ``D`` have all that a listing needs, but in another order, so all of them must be read. None: some are
    damaged or lost."""
    try:
        found, values = txn.page(*keys.under(b"D", directory.ino), directory.size_bytes + 1)
        entries = records.DENTRY.decode_all(found, values)
    except DamagedRecord:
        return None
    if len(entries) != directory.size_bytes:
        return None
    cookie_at = list(map(_cookie, entries)).__getitem__
    order = sorted(range(len(entries)), key=cookie_at)
    del order[: bisect_right(order, request.cookie, key=cookie_at)]
    entries, names = list(map(entries.__getitem__, order)), keys.names_of(map(found.__getitem__, order))
    return _listing(_Page(list(map(cookie_at, order)), names, list(map(_ino, entries)), eof=True), entries)


def _listing(page: _Page, entries: Sequence[records.Dentry | None]) -> StoredListing:
    count = _fitting(list(map(len, page.names)))
    names = tuple(zip(page.cookies[:count], page.names, page.inos, strict=False))
    kinds = bytes(map(rshift, map(_kind, entries), repeat(_KIND_SHIFT, count)))
    return StoredListing((), page.eof and count == len(page.names), names=names, kinds=kinds)


def _fitting(sizes_bytes: list[int]) -> int:
    """How many of the entries fit a reply."""
    if sum(sizes_bytes) + len(sizes_bytes) * _ENTRY_BYTES <= LISTING_BYTES_MAX:
        return len(sizes_bytes)
    return bisect_right(list(accumulate(map(add, sizes_bytes, repeat(_ENTRY_BYTES)))), LISTING_BYTES_MAX)


def _substitute(txn: BulkTxn, directory: m.Inode, name: bytes) -> bytes:
    """For a damaged inode, so that its name, and the names after it, stay visible. Raises ESTALE if it is missing."""
    entry = dentry.require(txn, directory, name)
    with suppress(DamagedRecord):
        inodes.load(txn, entry.ino)
    unknown = m.Inode(entry.ino, entry.kind, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, version=0, data_version=0)
    return records.INODE.encode(unknown)
