"""Writes all metadata as JSON lines, and reads them back. Pure.

::

    {"shoal_dump": 1, "cluster_id": HEX, "index": N, "term": N, "time_ns": N}
    {"row": "inode", "key": [1], "value": {"ino": 1, "mode": 16877, ...}}
    ...
    {"end": true, "rows": N, "xxh3_128": HEX}

One line per row of the store, in the order of their keys, as of one entry of the log. Numbers in keys are numbers;
bytes (names, hashes, inline bytes) are base64. A record is an object of its fields by name: missing ones have their
default, unknown ones are refused, because a newer program wrote them. The last line has the hash of all bytes before
it; without it the dump is incomplete.

What belongs to one life of the group is left out: sessions with their chunk ranges and recorded outcomes, the members,
the last applied entry, the change log.
"""

import codecs
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec
import xxhash

from shoalfs.base.errors import DamagedRecord, UserError
from shoalfs.base.method import Message
from shoalfs.mds.messages import Extent, Inode, PlacementGroup, Pool, Quota, Target, Upkeep, Usage
from shoalfs.mds.messages.grants import GrantPolicy, Grants
from shoalfs.mds.messages.history import OffSiteBackup, Schedule, Snapshot
from shoalfs.mds.messages.jobs import Limits
from shoalfs.mds.messages.mirrors import Mirrors
from shoalfs.mds.messages.scratch import ScratchRules
from shoalfs.mds.model.store_format import FORMAT_VERSION, load_applied
from shoalfs.mds.raft.incarnations import restored_ns
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

VERSION: Final = 1
LINE_BYTES_MAX: Final = 1 << 20
_encode: Final = msgspec.json.Encoder().encode


@dataclass(frozen=True, slots=True)
class _Kind:
    """Rows with one prefix. ``fields``: struct format of the fixed fields after the prefix. ``named``: a name follows
    them. ``codec`` None: the value is raw bytes."""

    name: str
    prefix: bytes
    fields: str
    codec: records.Codec[Any] | None = None
    record: type[Message] | None = None
    named: bool = False
    name_bytes_max: int = 255


_KINDS: Final = (
    _Kind("xattr", b"A", ">Q", named=True),
    _Kind("kept_label", b"B", ">Q", named=True, name_bytes_max=9 + 255),
    _Kind("cut_off", b"C", ">Q"),
    _Kind("dentry", b"D", ">Q", records.DENTRY, records.Dentry, named=True),
    _Kind("listing", b"E", ">QQ", records.LISTING, records.ListingRow),
    _Kind("group", b"G", ">H", records.GROUP, PlacementGroup),
    _Kind("links", b"H", ">QQ", records.LINKS, records.Links),
    _Kind("inode", b"I", ">Q", records.INODE, Inode),
    _Kind("off_site", b"J", "", records.OFF_SITE, OffSiteBackup, named=True),
    _Kind("chunk", b"K", ">Q", records.CHUNK_USE, records.ChunkUse),
    _Kind("inline", b"L", ">Q"),
    _Kind("orphan", b"O", ">Q"),
    _Kind("pool", b"P", ">I", records.POOL, Pool),
    _Kind("trash", b"Q", ">Q", records.TRASH, records.TrashRow),
    _Kind("target", b"T", ">I", records.TARGET, Target),
    _Kind("target_uuid", b"U", ">16s"),
    _Kind("usage", b"V", ">BQ", records.USAGE, Usage),
    _Kind("quota", b"W", ">BQ", records.QUOTA, Quota),
    _Kind("extent", b"X", ">QQ", records.EXTENT, Extent),
    _Kind("snapshot", b"Y", ">Q", records.SNAPSHOT, Snapshot),
    _Kind("garbage", b"Z", ">Q", records.GARBAGE, records.GarbageRow),
    _Kind("kept", b"b", "", named=True, name_bytes_max=9 + 255 + 9),
    _Kind("mark", b"d", ">QQQQ"),
    _Kind("indexed_name", b"e", ">QQQQ"),
    _Kind("grants", b"g", "", records.GRANTS, Grants, named=True),
    _Kind("held", b"h", ">Q"),
    _Kind("trash_time", b"q", ">QQ"),
    _Kind("trash_entry", b"u", ">QQ", records.TRASH_ENTRY, records.TrashEntry),
    _Kind("default_use", b"v", ">BQ", records.QUOTA, Quota),
    _Kind("schedule", b"y", "", records.SCHEDULE, Schedule, named=True),
    _Kind("garbage_time", b"z", ">QQ"),
)
_SINGLE: Final = (
    _Kind("counters", keys.COUNTERS, "", records.COUNTERS, records.Counters),
    _Kind("format", keys.FORMAT, "", records.FORMAT, records.Format),
    _Kind("grant_policy", keys.GRANT_POLICY, "", records.GRANT_POLICY, GrantPolicy),
    _Kind("history", keys.HISTORY, "", records.HISTORY, records.HistoryRow),
    _Kind("limits", keys.LIMITS, "", records.LIMITS, Limits),
    _Kind("map_epoch", keys.MAP_EPOCH, "", records.MAP_EPOCH, records.MapEpoch),
    _Kind("mirrors", keys.MIRRORS, "", records.MIRRORS, Mirrors),
    _Kind("scratch_rules", keys.SCRATCH_RULES, "", records.SCRATCH_RULES, ScratchRules),
    _Kind("trash_times", keys.TRASH_TIMES, "", records.TRASH_TIMES, records.TrashTimes),
    _Kind("upkeep", keys.UPKEEP, "", records.UPKEEP, Upkeep),
)
_LEFT_OUT: Final = frozenset({b"N", b"n", b"S", b"s", b"R", b"c", b"p", b"w"})
"""Prefixes of rows that belong to sessions or to the change log. A test checks that the two lists are complete."""
_BY_NAME: Final = {kind.name: kind for kind in (*_KINDS, *_SINGLE)}


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line of a dump.

    ``index`` and ``term`` are those of the last log entry in the dump. No time in the dump is later than ``time_ns``.
    """

    shoal_dump: int
    cluster_id: str
    index: int
    term: int
    time_ns: int


class _Row(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    row: str
    key: tuple[int | str, ...]
    value: dict[str, Any] | str


class _End(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    end: bool
    rows: int
    xxh3_128: str


# --- writing --------------------------------------------------------------------------------------------------------


def lines(txn: ReadTxn) -> Iterator[bytes]:
    """The whole dump, line by line. Raises DamagedRecord at a row that cannot be read: an incomplete dump is worse than
    none."""
    digest = xxhash.xxh3_128()
    rows = 0
    for line in _body(txn):
        digest.update(line)
        rows += 1
        yield line
    yield _encode(_End(True, rows - 1, digest.hexdigest())) + b"\n"


def _body(txn: ReadTxn) -> Iterator[bytes]:
    made = records.FORMAT.require(txn, keys.FORMAT)
    applied = load_applied(txn)
    members = records.MEMBERS.load(txn, keys.MEMBERS)
    # A store restored from this dump must have a later incarnation than this one, whatever the clocks say.
    time_ns = max(applied.now_ns, 0 if members is None else restored_ns(members.history))
    yield _encode(Header(VERSION, made.cluster_id.hex(), applied.index, applied.term, time_ns)) + b"\n"
    for kind in _KINDS:
        for key, value in txn.range(*keys.all_of(kind.prefix)):
            yield _line(kind, key, value)
    for kind in _SINGLE:
        found = txn.get(kind.prefix)
        if found is not None:
            yield _line(kind, kind.prefix, found)


def _line(kind: _Kind, key: bytes, value: bytes) -> bytes:
    at = len(kind.prefix) + struct.calcsize(kind.fields)
    parts: list[int | bytes] = list(struct.unpack(kind.fields, key[len(kind.prefix) : at]))
    if kind.named:
        parts.append(key[at:])
    shown: Any = value
    if kind.codec is not None:
        record = kind.codec.decode(key, value)
        shown = dict(zip(record.__struct_fields__, kind.codec.values(record), strict=False))
        if isinstance(record, Extent) and not record.is_inline:
            del shown["data"]  # until an upgrade is finished, the release before must be able to load the dump
    return _encode({"row": kind.name, "key": parts, "value": shown}) + b"\n"


# --- reading --------------------------------------------------------------------------------------------------------

_COMPRESSED: Final = (
    b"\x1f\x8b",
    b"\x28\xb5\x2f\xfd",
    b"\xfd7zXZ",
    b"BZh",
    b"PK\x03\x04",
)  # gzip, zstd, xz, bzip2, zip
_TEXT_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def read_header(line: bytes) -> Header:
    """Decode the first line of a dump.

    Raises UserError if this is not the first line of a dump that this program reads.
    """
    if line.startswith(_COMPRESSED):
        raise _refused(1, "the file is compressed: unpack it, or pipe it in and name - as the file")
    if line.startswith(_TEXT_MARKS) or line.endswith(b"\r\n"):
        raise _refused(1, "an editor or a transfer has changed its encoding or line ends: copy it again, as binary")
    header = _decoded(line, Header, 1)
    if header.shoal_dump != VERSION:
        raise UserError(f"load: the dump has version {header.shoal_dump}, this program reads {VERSION}")
    return header


def rows(source: Iterable[bytes]) -> Iterator[tuple[Header | None, bytes, bytes]]:
    """First the header, then (None, key, value) of each row. Raises UserError, with the line number, at the first
    invalid line, and at the end if the dump is incomplete or has another hash."""
    digest = xxhash.xxh3_128()
    before = b""
    count = 0
    for number, line in enumerate(source, 1):
        if len(line) > LINE_BYTES_MAX:
            raise _refused(number, f"it is longer than {LINE_BYTES_MAX} bytes")
        if number == 1:
            yield read_header(line), b"", b""
        elif line.startswith(b'{"end":'):
            end = _decoded(line, _End, number)
            if (end.rows, end.xxh3_128) != (count, digest.hexdigest()):
                raise _refused(number, "the lines before it do not match its checksum")
            return
        else:
            kind, key, value = _row(line, number)
            place = bytes([kind in _SINGLE]) + key
            if place <= before:
                raise _refused(number, "the rows are not in order")
            before, count = place, count + 1
            yield None, key, value
        digest.update(line)
    raise UserError("load: the dump is cut short: its last line is missing")


def _row(line: bytes, number: int) -> tuple[_Kind, bytes, bytes]:
    row = _decoded(line, _Row, number)
    kind = _BY_NAME.get(row.row)
    if kind is None:
        raise _refused(number, f"rows of kind {row.row!r} are unknown")
    try:
        key = kind.prefix + _key(kind, row.key)
        if kind.codec is None or kind.record is None:
            return kind, key, msgspec.convert(row.value, bytes)
        value = kind.codec.encode(_record(kind.record, row.value))
        kind.codec.decode(key, value)
    except (msgspec.ValidationError, struct.error, ValueError, TypeError, DamagedRecord) as error:
        raise _refused(number, str(error)) from error
    return kind, key, value


def _key(kind: _Kind, parts: tuple[int | str, ...]) -> bytes:
    codes = kind.fields.removeprefix(">")
    fixed = [msgspec.convert(part, bytes) if isinstance(part, str) else part for part in parts]
    count = 1 if "s" in codes else len(codes)
    if len(fixed) != count + kind.named:
        raise ValueError(f"a key of {kind.name} has {count + kind.named} parts")
    name = fixed[count] if kind.named else b""
    if not isinstance(name, bytes) or (kind.named and not 0 < len(name) <= kind.name_bytes_max):
        raise ValueError(f"the name in the key does not have 1 to {kind.name_bytes_max} bytes")
    if "s" in codes and (not isinstance(fixed[0], bytes) or len(fixed[0]) != struct.calcsize(kind.fields)):
        raise ValueError("the key has the wrong length")
    return struct.pack(kind.fields, *fixed[:count]) + name


def _record(record: type[Message], value: dict[str, Any] | str) -> Message:
    """Build a record from its fields by name.

    On the wire and on disk a record is an array, so the fields are put in order first.
    """
    if isinstance(value, str):
        raise ValueError("a record is expected, not bytes")
    fields = {field.name: field for field in msgspec.structs.fields(record)}
    if unknown := value.keys() - fields.keys():
        raise ValueError(f"unknown field {sorted(unknown)[0]}: a newer program wrote it")
    ordered = []
    for name, field in fields.items():
        if name in value:
            ordered.append(value[name])
        elif field.default is not msgspec.NODEFAULT:
            ordered.append(msgspec.to_builtins(field.default))
        else:
            raise ValueError(f"field {name} is missing")
    return msgspec.convert(ordered, record)


def _decoded[T](line: bytes, type_: type[T], number: int) -> T:
    try:
        return msgspec.json.decode(line, type=type_)
    except (msgspec.DecodeError, RecursionError) as error:
        raise _refused(number, str(error)) from error


def _refused(number: int, why: str) -> UserError:
    return UserError(f"load: line {number} of the dump: {why}")


assert FORMAT_VERSION == 4, "a new format of the store may want a new version of the dump"
