"""Finds the paths of inodes whose numbers are known. Pure.

An inode does not know its names, but a directory knows its parent. So all entries are read twice: for the names of the
inodes, and for those of the directories above them. Memory is proportional to the request.
"""

from collections.abc import Generator, Iterator, Sequence
from typing import Final

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import LISTING_BYTES_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds.check import kept
from shoalfs.mds.check.findings import TICK_ROWS, Findings
from shoalfs.mds.client.inode_path import Links, path_in
from shoalfs.mds.messages import FoundPaths, Inode
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_DEPTH_MAX: Final = 4096
_ROW_BYTES: Final = 16  # of a path in a page, at most, besides its characters


def find(txn: ReadTxn, inos: Sequence[InodeId]) -> Iterator[FoundPaths | None]:
    """Paths of these inodes, page by page; None: there is no page yet. An inode without a name, or with names below
    damaged records only, has no path."""
    names: Links = {}
    yield from _read_names(txn, set(inos), names)
    above = {directory for parent, _ in names.values() for directory in _way_up(txn, parent)}
    yield from _read_names(txn, above - names.keys(), names)
    page: list[tuple[InodeId, bytes]] = []
    size_bytes = 0
    for number, ino in enumerate(inos, 1):
        path = (yield from kept.path_of(txn, ino)) if is_shown(ino) else path_in(names, ino)
        if path is not None:
            size_bytes += len(path) + _ROW_BYTES
            if size_bytes > LISTING_BYTES_MAX and page:
                yield FoundPaths(tuple(page), False)
                page, size_bytes = [], len(path) + _ROW_BYTES
            page.append((ino, path))
        if number % TICK_ROWS == 0:
            yield None
    yield FoundPaths(tuple(page), True)


def _read_names(txn: ReadTxn, wanted: set[InodeId], names: Links) -> Generator[None]:
    damage = Findings()
    for number, (key, value) in enumerate(damage.rows(txn, *keys.all_of(b"D")), 1):
        entry = damage.decoded(records.DENTRY, key, value, InodeId(0))
        if entry is not None and entry.ino in wanted:
            names.setdefault(entry.ino, (InodeId(keys.first_field(key)), keys.name_of(key)))
        if number % TICK_ROWS == 0:
            yield


def _way_up(txn: ReadTxn, directory: InodeId) -> set[InodeId]:
    """The directory and those above it, without the root, as far as their records can be read."""
    seen: set[InodeId] = set()
    while directory != ROOT_INODE and directory not in seen and len(seen) < _DEPTH_MAX:
        seen.add(directory)
        inode: Inode | None = Findings().load(records.INODE, txn, keys.inode(directory), directory)
        if inode is None or not 0 < inode.parent <= keys.U64_MAX:
            break
        directory = inode.parent
    return seen
