"""The pages of a directory's listing, with attributes or without. Pure.

Rows are read, checked and decoded a column at a time, by ``map`` over functions in C: that is several times as fast as
a loop over the entries. Only damaged rows are looked at one by one.
"""

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, repeat
from operator import add, attrgetter
from typing import Final, NamedTuple, cast

import msgspec

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LISTING_BYTES_MAX, READDIR_ENTRIES_MAX, READDIR_NAMES_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.query.stored_replies import StoredEntry, StoredListing
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn

_ENTRY_BYTES: Final = 24  # in a reply, besides its name and its inode
_KIND_SHIFT: Final = 12  # from S_IFMT to d_type of readdir(3)


class _Page(NamedTuple):
    cookies: Sequence[int]
    names: Sequence[bytes]
    inos: Sequence[InodeId]
    kinds: Sequence[int]
    eof: bool


def with_attributes(txn: BulkTxn, directory: m.Inode, request: m.ReadDir) -> StoredListing:
    """Return a page of a listing, with the inodes. Raises ESTALE, DamagedRecord."""
    page = _by_cookie(txn, request, READDIR_ENTRIES_MAX)
    found = txn.get_many(keys.inodes(page.inos))
    stored, damaged = cast("Sequence[bytes]", found), [False] * len(found)
    if not all(found):
        stored = [one or _substitute(txn, directory, name) for one, name in zip(found, page.names, strict=True)]
        damaged = [not one for one in found]
    count = _fitting(list(map(add, map(len, page.names), map(len, stored), strict=False)))
    entries = map(StoredEntry, page.cookies[:count], page.names, map(msgspec.Raw, stored), damaged, strict=False)
    return StoredListing(tuple(entries), page.eof and count == len(stored), end_cookie=_end(directory, request))


def size_bytes(listing: StoredListing) -> int:
    """How much of LISTING_BYTES_MAX it takes."""
    return sum([len(entry.name) + len(entry.inode) + _ENTRY_BYTES for entry in listing.entries])


def names_only(txn: BulkTxn, directory: m.Inode, request: m.ReadDir) -> tuple[StoredListing, bytes]:
    """Return a page of a listing without inodes; the names are in the payload. Raises DamagedRecord."""
    page = _by_cookie(txn, request, READDIR_NAMES_MAX)
    count = _fitting(list(map(len, page.names)))
    names = msgspec.msgpack.encode(tuple(zip(page.cookies[:count], page.names, page.inos, strict=False)))
    kinds = _kinds(txn, request.ino, page)[:count] if request.with_kinds else b""
    last = page.cookies[count - 1] if count else 0
    eof = page.eof and count == len(page.names)
    return StoredListing((), eof, kinds=kinds, last_cookie=last, end_cookie=_end(directory, request)), names


def _end(directory: m.Inode, request: m.ReadDir) -> int:
    """Entries of snapshots have cookies of their own, and no program renames them."""
    return 0 if is_shown(directory.ino) else request.end_cookie or directory.next_cookie


def _by_cookie(txn: BulkTxn, request: m.ReadDir, count_max: int) -> _Page:
    count = max(1, min(request.count, count_max))
    end = keys.listing(request.ino, request.end_cookie) if request.end_cookie else keys.under(b"E", request.ino)[1]
    found, values = txn.page(keys.listing(request.ino, request.cookie + 1), end, count + 1)
    rows = records.LISTING.decode_all(found, values[:count])
    names, inos, kinds = (list(map(attrgetter(field), rows)) for field in ("name", "ino", "kind"))
    return _Page(keys.second_fields(found[:count]), names, inos, kinds, len(found) <= count)


def _kinds(txn: BulkTxn, directory: InodeId, page: _Page) -> bytes:
    """A name whose type cannot be read stays visible, and its lookup gets the error."""
    kinds = page.kinds
    if not all(kinds):
        entries = records.DENTRY.decode_intact(txn.get_many(keys.dentries(directory, page.names)))
        kinds = [kind or (entry.kind if entry else 0) for kind, entry in zip(kinds, entries, strict=True)]
    return bytes([kind >> _KIND_SHIFT & 0xFF for kind in kinds])


def _fitting(sizes_bytes: list[int]) -> int:
    """How many of the entries fit a reply."""
    if sum(sizes_bytes) + len(sizes_bytes) * _ENTRY_BYTES <= LISTING_BYTES_MAX:
        return len(sizes_bytes)
    return bisect_right(list(accumulate(map(add, sizes_bytes, repeat(_ENTRY_BYTES)))), LISTING_BYTES_MAX)


def _substitute(txn: BulkTxn, directory: m.Inode, name: bytes) -> bytes:
    """Make up the attributes of a damaged inode, so that its name, and the names after it, stay visible.

    Raises ESTALE if it is missing.
    """
    entry = dentry.require(txn, directory, name)
    with suppress(DamagedRecord):
        inodes.load(txn, entry.ino)
    unknown = m.Inode(entry.ino, entry.kind, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, version=0, data_version=0)
    return records.INODE.encode(unknown)
