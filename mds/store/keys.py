"""The keys of the metadata store: one byte of prefix, then fixed-width big-endian fields, then bytes. Pure.

The order of the bytes is the order in which the service scans. What each row holds is in
:mod:`shoalfs.mds.store.records`; :mod:`shoalfs.mds.check.namespace` checks every invariant between rows.

===== ============================== ========================================================================
key   fields (bits)                  value
===== ============================== ========================================================================
``D`` parent (64), name              Dentry: inode, type, cookie
``E`` parent (64), cookie (64)       ListingRow: name, inode, type. Entries in order of creation
``I`` inode (64)                     Inode, in its wire encoding
``L`` inode (64)                     inline bytes of a small file (never empty), or the target of a symlink
``X`` inode (64), file offset (64)   Extent
``C`` inode (64)                     empty: a truncation cut off extents that are not removed yet
``A`` inode (64), name               value of an extended attribute
``H`` inode (64), directory (64)     Links: how many names a file with several has there
``V`` kind (8), id (64)              Usage of a directory, a user or a group (never all zeros)
``W`` kind (8), id (64)              Quota of the same, or the default of users or of groups
``v`` kind (8), id (64)              Quota: grace periods and overdraft of a user or group under the default
``O`` inode (64)                     empty: nlink is 0, the inode waits for its last close
``h`` inode (64)                     empty: it is held, or has reserved room, until its last close
``Q`` inode (64)                     TrashRow: nlink is 0, the inode is kept until its retention is over
``q`` time (64), inode (64)          empty: the same, oldest first
``u`` time (64), inode (64)          TrashEntry that keeps no inode: `mds/model/trash.py`
``K`` chunk (64)                     ChunkUse: number of extents that use the chunk, its length
``Z`` chunk (64)                     GarbageRow: since when no extent uses the chunk
``z`` time (64), chunk (64)          empty: the same, oldest first
``N`` first sequence (64)            RangeRow: session and count of a range of reserved chunk sequence numbers
``n`` session (64), first (64)       empty: the same, by session
``S`` session (64)                   SessionRow
``s`` nonce (128)                    session (64): finds a session again when OPEN_SESSION is repeated
``R`` session (64), slot (16)        Recorded: the last command of the slot and its outcome
``T`` target (32)                    Target
``U`` uuid (128)                     target (32)
``P`` pool (32)                      Pool
``G`` group (16)                     PlacementGroup
``g`` name of a certificate          Grants
``Y`` generation (64)                Snapshot of a directory
``b`` a key, a zero byte, label (64) the value that this row had for snapshots: `mds/model/history/kept_rows.py`
``B`` label (64), a key              empty: the same, by label
``d`` generation, inode, 2 numbers   empty: a mark, for a change since a snapshot: `mds/model/history/tracking.py`
``e`` index, inode, 2 numbers        the same as ``E``, by inode, for mirrors
``y`` name                           Schedule of snapshots
``J`` path                           OffSiteBackup: the last one of this directory
``c`` last position (64), size (64)  ChangeRow of the change log
``p`` inode (64), parent (64), name  empty: the same as ``D``, by inode, while the change log is on
``w`` session (64), inode (64)       Unfinished: a write that is not in the change log yet
``M`` name                           one row each: ``format``, ``map_epoch``, ``counters``, ``applied``,
                                     ``members``, ``upkeep``, ``grant_policy``, ``history``, ``change_log``, ``limits``,
                                     ``trash``, ``scratch``, ``mirrors``
===== ============================== ========================================================================
"""

import struct
from collections.abc import Callable, Iterable
from functools import partial
from itertools import repeat
from operator import itemgetter
from typing import Final

from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, SessionId, TargetId

U64_MAX: Final = (1 << 64) - 1
_U64: Final = struct.Struct(">cQ")
_U64_U64: Final = struct.Struct(">cQQ")
_FOUR_U64: Final = struct.Struct(">cQQQQ")
_U64_U16: Final = struct.Struct(">cQH")
_U8_U64: Final = struct.Struct(">cBQ")
_U32: Final = struct.Struct(">cI")
_U16: Final = struct.Struct(">cH")

FORMAT: Final = b"Mformat"
MAP_EPOCH: Final = b"Mmap_epoch"
COUNTERS: Final = b"Mcounters"
APPLIED: Final = b"Mapplied"
MEMBERS: Final = b"Mmembers"
UPKEEP: Final = b"Mupkeep"
GRANT_POLICY: Final = b"Mgrant_policy"
HISTORY: Final = b"Mhistory"
CHANGE_LOG: Final = b"Mchange_log"
LIMITS: Final = b"Mlimits"
MIRRORS: Final = b"Mmirrors"
SCRATCH_RULES: Final = b"Mscratch"
TRASH_TIMES: Final = b"Mtrash"

KEPT_TABLES: Final = frozenset(b"ADEHILX")
"""The tables of which snapshots keep rows. Each key begins with an inode, and none has a zero byte in a name."""


# Their arguments are the fields in the table above.
listing: Final[Callable[[InodeId, int], bytes]] = partial(_U64_U64.pack, b"E")
inode: Final[Callable[[InodeId], bytes]] = partial(_U64.pack, b"I")
inline: Final[Callable[[InodeId], bytes]] = partial(_U64.pack, b"L")
extent: Final[Callable[[InodeId, int], bytes]] = partial(_U64_U64.pack, b"X")
cut_off: Final[Callable[[InodeId], bytes]] = partial(_U64.pack, b"C")
links: Final[Callable[[InodeId, InodeId], bytes]] = partial(_U64_U64.pack, b"H")
usage: Final[Callable[[int, int], bytes]] = partial(_U8_U64.pack, b"V")
orphan: Final[Callable[[InodeId], bytes]] = partial(_U64.pack, b"O")
held: Final[Callable[[InodeId], bytes]] = partial(_U64.pack, b"h")
trash: Final[Callable[[InodeId], bytes]] = partial(_U64.pack, b"Q")
trash_by_time: Final[Callable[[int, InodeId], bytes]] = partial(_U64_U64.pack, b"q")
trash_entry: Final[Callable[[int, InodeId], bytes]] = partial(_U64_U64.pack, b"u")
chunk_use: Final[Callable[[ChunkId], bytes]] = partial(_U64.pack, b"K")
garbage: Final[Callable[[ChunkId], bytes]] = partial(_U64.pack, b"Z")
garbage_by_time: Final[Callable[[int, ChunkId], bytes]] = partial(_U64_U64.pack, b"z")
chunk_range: Final[Callable[[int], bytes]] = partial(_U64.pack, b"N")
chunk_range_of: Final[Callable[[SessionId, int], bytes]] = partial(_U64_U64.pack, b"n")
session: Final[Callable[[SessionId], bytes]] = partial(_U64.pack, b"S")
slot: Final[Callable[[SessionId, int], bytes]] = partial(_U64_U16.pack, b"R")
target: Final[Callable[[TargetId], bytes]] = partial(_U32.pack, b"T")
pool: Final[Callable[[PoolId], bytes]] = partial(_U32.pack, b"P")
group: Final[Callable[[PgId], bytes]] = partial(_U16.pack, b"G")


def dentry(parent: InodeId, name: bytes) -> bytes:
    return _U64.pack(b"D", parent) + name


def xattr(ino: InodeId, name: bytes) -> bytes:
    return _U64.pack(b"A", ino) + name


def quota_beside(usage_key: bytes) -> bytes:
    return b"W" + usage_key[1:]


def default_use_beside(usage_key: bytes) -> bytes:
    return b"v" + usage_key[1:]


def nonce(nonce: bytes) -> bytes:
    assert len(nonce) == 16, nonce
    return b"s" + nonce


def target_uuid(uuid: bytes) -> bytes:
    assert len(uuid) == 16, uuid
    return b"U" + uuid


def grants(name: str) -> bytes:
    return b"g" + name.encode()


# --- snapshots of directories -------------------------------------------------------------------------------


def snapshot(generation: int) -> bytes:
    return _U64.pack(b"Y", generation)


def schedule(name: str) -> bytes:
    return b"y" + name.encode()


def off_site(path: bytes) -> bytes:
    return b"J" + path


def kept(key: bytes, label: int) -> bytes:
    """Return the key of a kept row. Such keys sort as the original keys do, and then by label."""
    return b"b" + key + _U64.pack(b"\0", label)


def behind_kept(key: bytes) -> bytes:
    """The end of the rows ``b`` of this key."""
    return b"b%b\1" % key


def kept_between(first: bytes, end: bytes) -> tuple[bytes, bytes]:
    """First key and end of the rows ``b`` of a range whose bounds have no name."""
    return b"b" + first, b"b" + end


def kept_key(key: bytes) -> bytes:
    """The key of which this row ``b`` has a value."""
    return key[1:-9]


def label_of(key: bytes) -> int:
    """Return the label in the key of a ``b`` row."""
    return int.from_bytes(key[-8:], "big")


def kept_by_label(label: int, key: bytes) -> bytes:
    return _U64.pack(b"B", label) + key


def mark(generation: int, ino: int, parent: int = 0, position: int = 0) -> bytes:
    return _FOUR_U64.pack(b"d", generation, ino, parent, position)


def indexed(name_index: int, ino: int, parent: int = 0, cookie: int = 0) -> bytes:
    return _FOUR_U64.pack(b"e", name_index, ino, parent, cookie)


def last_field(key: bytes) -> int:
    return int.from_bytes(key[-8:], "big")


# --- the change log -----------------------------------------------------------------------------------------


def changes(last: int, size_bytes: int) -> bytes:
    """Return the key of a row of the change log.

    It has the row's size, so the row can be dropped without being read.
    """
    return _U64_U64.pack(b"c", last, size_bytes)


def name_index(ino: InodeId, parent: InodeId, name: bytes) -> bytes:
    return _U64_U64.pack(b"p", ino, parent) + name


def indexed_name(key: bytes) -> tuple[InodeId, bytes]:
    """The directory and the name in a ``p`` key."""
    return InodeId(second_field(key)), key[17:]


def unfinished(session: SessionId, ino: InodeId) -> bytes:
    return _U64_U64.pack(b"w", session, ino)


# --- ranges -------------------------------------------------------------------------------------------------


def all_of(prefix: bytes) -> tuple[bytes, bytes]:
    """First key and end of all rows with this one-byte prefix."""
    assert len(prefix) == 1, prefix
    return prefix, bytes([prefix[0] + 1])


def under(prefix: bytes, ident: int) -> tuple[bytes, bytes]:
    """First key and end of the rows whose first 64-bit field is ``ident``: a directory's entries, a file's
    extents."""
    first = _U64.pack(prefix, ident)
    return first, (_U64.pack(prefix, ident + 1) if ident < U64_MAX else all_of(prefix)[1])


def first_field(key: bytes) -> int:
    """The 64-bit field behind the prefix."""
    return int.from_bytes(key[1:9], "big")


def second_field(key: bytes) -> int:
    """The 64-bit field behind the first one."""
    return int.from_bytes(key[9:17], "big")


def account_of(key: bytes) -> tuple[int, int]:
    """The kind and the id in a ``V`` or ``W`` key."""
    return key[1], int.from_bytes(key[2:10], "big")


def name_of(key: bytes) -> bytes:
    """The name at the end of a ``D`` or ``A`` key."""
    return key[9:]


# --- many at a time, without bytecode for each --------------------------------------------------------------


def dentries(parent: InodeId, names: Iterable[bytes]) -> list[bytes]:
    return list(map(dentry(parent, b"").__add__, names))


def inodes(inos: Iterable[InodeId]) -> list[bytes]:
    return list(map(_U64.pack, repeat(b"I"), inos))


def first_extents(inos: Iterable[InodeId]) -> list[bytes]:
    return list(map(_U64_U64.pack, repeat(b"X"), inos, repeat(0)))


def second_fields(keys: Iterable[bytes]) -> list[int]:
    return list(map(int.from_bytes, map(itemgetter(slice(9, 17)), keys)))
