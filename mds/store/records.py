"""The records that are in the store and not on the wire, and the encoding of all records. Pure.

All are msgpack arrays of their fields, as on the wire, so fields are only ever added at the end, with a default. A
value whose checksum matches but that does not decode was written by another program: DamagedRecord.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, cast

import msgspec

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message
from shoalfs.mds.messages import Extent, Inode, Outcome, PlacementGroup, Pool, Quota, Target, Upkeep, Usage
from shoalfs.mds.messages.change_log import ChangeRow, LogState, Unfinished
from shoalfs.mds.messages.grants import GrantPolicy, Grants
from shoalfs.mds.messages.history import OffSiteBackup, Schedule, Snapshot, UserRules
from shoalfs.mds.messages.jobs import Limits
from shoalfs.mds.messages.membership import Members
from shoalfs.mds.messages.mirrors import Mirrors
from shoalfs.mds.messages.scratch import ScratchRules
from shoalfs.mds.messages.trash import Removal, TrashKind
from shoalfs.mds.store.replay import FIRST_VERSION
from shoalfs.mds.store.row_checksum import readable
from shoalfs.mds.store.txn import ReadTxn, Txn

_NONE: Final[dict[bytes, Any]] = {}


class Dentry(Message, frozen=True, gc=False):
    """The row of one name in a directory.

    Invariants: ``kind`` is the inode's type bits; ``cookie`` is the key of the matching listing row.
    """

    ino: InodeId
    kind: int  # S_IFMT part of the inode's mode, so that a lookup need not read the inode
    cookie: int


class ListingRow(Message, frozen=True, gc=False):
    name: bytes
    ino: InodeId
    kind: int = 0  # as in the Dentry, so that a listing need not look each name up; 0: not recorded


class Links(Message, frozen=True):
    """How many names a file has in one directory. Invariant: ``names`` is at least 1."""

    names: int


class ChunkUse(Message, frozen=True, gc=False):
    """The row of a chunk that files use.

    Invariants: ``extents`` is the number of extent rows that name the chunk, and at least 1. ``chunk_hash`` is theirs,
    or empty if an old release wrote this row last: then the chunk cannot be re-replicated.
    """

    extents: int
    chunk_bytes: int
    chunk_hash: bytes = b""
    fragments: bytes = b""  # as in the extents
    kept: int = 0  # how many of ``extents`` are kept rows of snapshots
    was_removed: bool = False  # a file outside of scratch directories had it when it was removed; from version 16 on

    @property
    def held_bytes(self) -> int:
        """What the chunk adds to ``Counters.held_bytes``."""
        return self.chunk_bytes if self.kept >= self.extents else 0


class TrashRow(Message, frozen=True):
    """The row of an inode in the trash: when it lost its last name, and what that name was.

    ``remover`` is the user who removed it, from cluster version 15 on. ``removal`` is the process, from version 16 on,
    if its client has named it.
    """

    deleted_ns: int
    parent: InodeId
    name: bytes
    remover: int | None = None
    removal: Removal | None = None


class TrashEntry(Message, frozen=True):
    """An entry of the trash. In a row ``u`` the kind is not INODE, and ``inode`` is as it was when the row was made."""

    kind: TrashKind
    row: TrashRow
    inode: Inode


class TrashTimes(Message, frozen=True):
    """The time of the newest entry that the trash has had, and those of :class:`~shoalfs.mds.messages.TrashReach`."""

    last_ns: int = 0
    purged_ns: int = 0
    dropped_ns: int = 0


class GarbageRow(Message, frozen=True):
    """The row of a chunk that no file uses any more, and that awaits deletion.

    ``merged``: another chunk has the same bytes. ``removed``: the file was removed, or is unknown. ``scratch``: it was
    removed from a scratch directory, and ``removed`` is not set.
    """

    since_ns: int
    merged: bool = False
    removed: bool = False
    scratch: bool = False
    size_bytes: int = 0  # 0: unknown, as of a chunk that was never committed

    def counts_as_removed(self, released_ns: int | None) -> bool:
        """Whether the chunk counts towards the mass-deletion limit. ``released_ns``: when an operator last released the
        garbage."""
        return self.removed and (released_ns is None or self.since_ns > released_ns)


class RangeRow(Message, frozen=True):
    session: SessionId
    count: int


class SessionRow(Message, frozen=True):
    nonce: bytes
    client: str
    opened_ns: int
    # Inode numbers [first, end) that the session may give to files, the newest range last; at most INODE_RANGES_KEPT.
    inodes: tuple[tuple[int, int], ...] = ()
    owner: str = ""  # the name in the client's certificate, which it needs to use the session; empty: none
    is_silent: bool = False  # see NOTE_SILENCE
    is_copier: bool = False  # as in OpenSession


class Recorded(Message, frozen=True):
    seq: int
    outcome: Outcome
    op: int = 0  # 0: an older release has recorded it


class Format(Message, frozen=True):
    """The row that identifies a store: its cluster, its own ``version``, and the cluster's (`base/versions.py`)."""

    cluster_id: bytes
    version: int
    cluster_version: int = FIRST_VERSION


class MapEpoch(Message, frozen=True):
    epoch: int


class Counters(Message, frozen=True):
    """The next numbers to give out, and numbers of rows. One record, because most operations change several of them."""

    next_ino: int
    next_sequence: int = 1
    next_session: int = 1
    next_target: int = 1
    inodes: int = 0  # rows I, orphans included
    inline_files: int = 0  # regular files with a row L
    inline_bytes: int = 0  # in those rows
    orphans: int = 0  # rows O
    garbage_chunks: int = 0  # rows Z
    sessions: int = 0  # rows S
    mended: int = 0  # MEND operations applied
    trashed: int = 0  # rows Q
    merged_garbage: int = 0  # rows Z of chunks whose bytes are in other chunks now
    removed_garbage: int = 0  # rows Z of removed files that no operator has released since
    quotas: int = 0  # rows W
    held_bytes: int = 0  # of chunks that only snapshots use, and of the inline data in kept rows
    removed_bytes: int = 0  # of the chunks that ``removed_garbage`` counts


class HistoryRow(Message, frozen=True):
    """The counters of all snapshots.

    ``generation`` and ``view`` are those given out last. ``changes`` rises when a snapshot changes its state.
    """

    generation: int = 0
    view: int = 0
    changes: int = 0
    user_rules: UserRules | None = None  # from cluster version 17 on; None: the defaults


class Applied(Message, frozen=True):
    """The last log entry that was applied to the store, and the latest time in any entry."""

    index: int
    term: int
    now_ns: int


class Codec[T: Message]:
    """Encoder and decoder of one record type.

    The fields from ``optional_from`` on are stored only if one of them is set. So until their feature is on, all
    releases store the same bytes, which MEND compares, and the older release can load a dump. ``later_from``: the
    same for the fields of a later feature.
    """

    def __init__(self, record: type[T], *, optional_from: str = "", later_from: str = "") -> None:
        fields, self._encode = msgspec.structs.fields(record), msgspec.msgpack.Encoder().encode
        self._required = record.__struct_fields__.index(optional_from) if optional_from else len(fields)
        self._unset = tuple(field.default for field in fields[self._required :])
        self._earlier = record.__struct_fields__.index(later_from) if later_from else len(fields)
        self._later_unset = tuple(field.default for field in fields[self._earlier :])
        self.encode: Callable[[Any], bytes] = self._encode_shortest if optional_from else self._encode
        self.encode_values: Callable[[tuple[object, ...]], bytes] = self._encode  # of what :meth:`values` returns
        self._decode = msgspec.msgpack.Decoder(record).decode

    def _encode_shortest(self, record: T) -> bytes:
        values = msgspec.structs.astuple(record)
        if values[self._required :] == self._unset:
            return self._encode(values[: self._required])
        return self._encode(self.values(record) if self._later_unset else values)

    def values(self, record: T) -> tuple[object, ...]:
        """The fields that are stored."""
        values = msgspec.structs.astuple(record)
        if values[self._required :] == self._unset:
            return values[: self._required]
        return values[: self._earlier] if values[self._earlier :] == self._later_unset else values

    def decode(self, key: bytes, value: bytes) -> T:
        """Decode a record. Raises DamagedRecord if ``value`` is not such a record."""
        try:
            return self._decode(value)
        except msgspec.DecodeError as error:
            raise DamagedRecord(f"the metadata record {readable(key)} does not decode: {error}", key) from error

    def decode_all(self, keys: Sequence[bytes], values: Sequence[bytes]) -> list[T]:
        """As :meth:`decode`, for many."""
        try:
            return list(map(self._decode, values))
        except msgspec.DecodeError:
            return list(map(self.decode, keys, values, strict=True))  # raises, with the key

    def decode_intact(self, values: Sequence[bytes | None]) -> Sequence[T | None]:
        """Decode the result of :meth:`BulkTxn.get_many`. None also for what does not decode."""
        if all(values):
            with suppress(msgspec.DecodeError):
                return list(map(self._decode, cast("Sequence[bytes]", values)))
        return [self.decode_intact([value])[0] for value in values] if len(values) > 1 else [None]

    def load(self, txn: ReadTxn, key: bytes) -> T | None:
        """The record, if there is one. Raises DamagedRecord."""
        decoded = txn.decoded
        if decoded is not None and key in decoded:
            known: T = decoded[key]
            return known
        value = txn.get(key)
        if value is None:
            return None
        try:
            record = self._decode(value)
        except msgspec.DecodeError:
            record = self.decode(key, value)  # raises, with the key
        if decoded is not None:
            decoded[key] = record
        return record

    def load_many(self, txn: Txn, keys: Sequence[bytes]) -> Sequence[T | None]:
        """As :meth:`load`, for rows of one table."""
        if len(keys) == 1:
            return [self.load(txn, keys[0])]
        found = self.decode_intact(txn.get_many(keys)) if keys else ()
        return found if all(found) else [one or self.load(txn, key) for key, one in zip(keys, found, strict=True)]

    def require_many(self, txn: Txn, keys: Sequence[bytes]) -> list[T]:
        """As :meth:`require`, for rows of one table."""
        return [one or self.require(txn, keys[at]) for at, one in enumerate(self.load_many(txn, keys))]

    def store(self, txn: Txn, key: bytes, record: T) -> None:
        txn.put_record(key, record, self.encode)

    def require(self, txn: ReadTxn, key: bytes) -> T:
        """A record that must exist. Raises DamagedRecord if it does not."""
        record: T | None = (txn.decoded or _NONE).get(key) or self.load(txn, key)
        if record is None:
            raise DamagedRecord(f"the metadata record {readable(key)} is missing", key)
        return record


def inode_values(inode: Inode) -> tuple[object, ...]:
    """The fields of an inode within another record. The last is there only if it is set, as in :class:`Codec`."""
    values = msgspec.structs.astuple(inode)
    return values if inode.reserved is not None else values[:-1]


class _InodeCodec(Codec[Inode]):
    def values(self, record: Inode) -> tuple[object, ...]:
        values = super().values(record)
        return values if len(values) <= self._earlier else inode_values(record)


INODE: Final = _InodeCodec(Inode, optional_from="is_scratch", later_from="counts_xattrs")
EXTENT: Final = Codec(Extent)
TARGET: Final = Codec(Target, optional_from="back_by_ns")
POOL: Final = Codec(Pool)
GROUP: Final = Codec(PlacementGroup)
DENTRY: Final = Codec(Dentry)
LISTING: Final = Codec(ListingRow, optional_from="kind")
LINKS: Final = Codec(Links)
USAGE: Final = Codec(Usage)
QUOTA: Final = Codec(Quota, optional_from="evict_above_bytes", later_from="default_ns")
CHUNK_USE: Final = Codec(ChunkUse, optional_from="kept", later_from="was_removed")
GARBAGE: Final = Codec(GarbageRow, optional_from="scratch", later_from="size_bytes")
TRASH: Final = Codec(TrashRow, optional_from="remover", later_from="removal")
TRASH_ENTRY: Final = Codec(TrashEntry)
TRASH_ENTRY.encode = lambda entry: TRASH_ENTRY.encode_values((entry.kind, entry.row, inode_values(entry.inode)))
TRASH_TIMES: Final = Codec(TrashTimes)
SCRATCH_RULES: Final = Codec(ScratchRules)
RANGE: Final = Codec(RangeRow)
SESSION: Final = Codec(SessionRow, optional_from="is_silent", later_from="is_copier")
RECORDED: Final = Codec(Recorded)
FORMAT: Final = Codec(Format)
MAP_EPOCH: Final = Codec(MapEpoch)
COUNTERS: Final = Codec(Counters, optional_from="held_bytes", later_from="removed_bytes")
APPLIED: Final = Codec(Applied)
MEMBERS: Final = Codec(Members, optional_from="readers")
UPKEEP: Final = Codec(Upkeep, optional_from="dumped_ns")
GRANTS: Final = Codec(Grants)
GRANT_POLICY: Final = Codec(GrantPolicy, optional_from="cleartext_networks")
HISTORY: Final = Codec(HistoryRow, optional_from="user_rules")
SNAPSHOT: Final = Codec(Snapshot, optional_from="missing")
SCHEDULE: Final = Codec(Schedule)
OFF_SITE: Final = Codec(OffSiteBackup)
CHANGE_LOG: Final = Codec(LogState)
CHANGES: Final = Codec(ChangeRow)
UNFINISHED: Final = Codec(Unfinished)
LIMITS: Final = Codec(Limits)
MIRRORS: Final = Codec(Mirrors)
