"""Parses tar archives in a row, in the formats v7, ustar, GNU and pax, as GNU tar does. Pure.

Everything here raises Damaged. `shoal sync --delete` and the digest of a data set need an archive to be read exactly,
or refused, and the libraries return other data without an error. libarchive 3.6.2 accepts gzip with a wrong checksum,
an archive that is cut between two members and a later volume of `tar -M`; it normalises pax names, and ignores global
pax headers. Python 3.11's tarfile drops files after a damaged header, misreads `tar --incremental`, and cuts sparse pax
members above 8 GiB.
"""

import re
import struct
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, MIB
from shoalfs.transfer.compression import Damaged

FILE: Final = b"0"
HARDLINK: Final = b"1"
SYMLINK: Final = b"2"
DIRECTORY: Final = b"5"

_BLOCK: Final = 512
_ZERO_BLOCK: Final = bytes(_BLOCK)
# Name, mode, uid, gid, size, mtime, checksum, type, link, magic, prefix.
_HEADER: Final = struct.Struct("100s8s8s8s12s12s8sc100s6s82x155s12x")
_HEADERS_BYTES_MAX: Final = 32 * MIB  # of one member, with its attributes, its map of holes or its list of names
_NAME_BYTES_MAX: Final = MIB
_KEYS_MAX: Final = 10_000
_GLOBAL_KEYS: Final = (b"path", b"linkpath", b"size", b"uid", b"gid", b"mtime")
_OCTAL: Final = re.compile(rb"\0? *([0-7]*) *(?:\0|\Z)")
_RECORD: Final = re.compile(rb"([0-9]{1,20}) +([^=]+)=")
_TIME: Final = re.compile(rb"(-?)([0-9]{1,20})(?:\.([0-9]*))?")
_NOT_DUMPED: Final = re.compile(rb"(?:^|\0)[NR]")  # in a directory's list of names: unchanged, or renamed
_CONTINUED: Final = "it continues a file of another volume, which only `tar -xM` can join"


@dataclass(slots=True)
class Member:
    """The header of one member of an archive.

    ``extents``: offset and length of each stored range, in turn. ``is_partial``: a directory of an incremental archive,
    which has files that are in an earlier archive.
    """

    kind: bytes = FILE
    name: bytes = b""
    link: bytes = b""
    mode: int = 0
    owner: tuple[int, int] = (0, 0)
    mtime_ns: int = 0
    size_bytes: int = 0
    records: dict[bytes, bytes] = field(default_factory=dict)
    extents: array[int] = field(default_factory=lambda: array("q"))
    is_partial: bool = False


class TrailingBytes(Damaged):
    """An archive is followed by bytes that mean nothing.

    After the end of an archive there is neither padding nor another archive. The format allows any bytes in the rest of
    the last record, but a damaged archive with two blocks of zeros in it looks the same.
    """


class TarReader:
    """Reads the members of archives from ``pieces`` of input, of which none is empty."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._piece = b""
        self._used_bytes = 0  # of that piece
        self.position = 0
        self._member_at = 0
        self._next_at = 0
        self._globals: dict[bytes, bytes] = {}

    def members(self) -> Iterator[Member]:
        """Reads to the very end, where a compressed stream has its checksum."""
        while block := self._first_header():
            self._member_at = self.position - _BLOCK
            try:
                member = self._member(block)
            except Damaged as error:
                raise Damaged(f"{error}, at byte {self._member_at}") from None
            if member is not None:
                yield member
            while self.position < self._next_at:
                self._read(min(MIB, self._next_at - self.position))

    def contents(self, member: Member, piece_bytes: int) -> Iterator[bytes]:
        """The bytes of the present member, a file, with zeros for its holes."""
        extents, at = member.extents, 0
        for start in range(0, member.size_bytes, piece_bytes):
            parts, done, end = [], start, min(start + piece_bytes, member.size_bytes)
            while at < len(extents) and extents[at] < end:
                first, last = max(extents[at], done), extents[at] + extents[at + 1]
                parts += [bytes(first - done), self._read(min(last, end) - first)]
                done = min(last, end)
                if last > end:
                    break
                at += 2
            yield b"".join(filter(None, [*parts, bytes(end - done)]))

    def _read_some(self, size_bytes: int) -> bytes:
        """Less only at the end of the input."""
        parts = []
        while size_bytes:
            if self._used_bytes == len(self._piece):
                self._piece, self._used_bytes = next(self._pieces, b""), 0
                if not self._piece:
                    break
            parts.append(part := self._piece[self._used_bytes : self._used_bytes + size_bytes])
            self._used_bytes += len(part)
            self.position += len(part)
            size_bytes -= len(part)
        return b"".join(parts)

    def _read(self, size_bytes: int) -> bytes:
        if len(data := self._read_some(size_bytes)) < size_bytes:
            raise Damaged("it is cut short")
        return data

    def _read_header(self, size_bytes: int = _BLOCK) -> bytes:
        if self.position + size_bytes - self._member_at > _HEADERS_BYTES_MAX:
            raise Damaged("the headers of a member are too long")
        return self._read(size_bytes + -size_bytes % _BLOCK)[:size_bytes]

    def _first_header(self) -> bytes:
        """Read the first header of the next member; empty if the last archive has ended."""
        zero_blocks = 0
        while (block := self._read_some(_BLOCK)) == _ZERO_BLOCK:
            zero_blocks += 1
            self._globals.clear()
        if zero_blocks > 1 and any(block) and not _is_header(block):
            raise TrailingBytes(self.position - len(block))
        if len(block) < _BLOCK:
            if any(block) or not zero_blocks:
                raise Damaged("it is cut short")
            return b""
        if zero_blocks == 1:  # an archive ends with two
            raise Damaged(f"zeros in place of a header, at byte {self.position - 2 * _BLOCK}")
        return block

    def _member(self, block: bytes) -> Member | None:
        """Parse the headers of the member that begins with this block. Returns None if they describe the archive."""
        member, long = Member(records=dict(self._globals)), dict[bytes, bytes]()
        while True:
            name, mode, uid, gid, size, mtime, _, kind, link, magic, prefix = _HEADER.unpack(block)
            if not _is_header(block):
                raise Damaged("a header has a wrong checksum")
            if kind not in b"xXgLK":
                break
            is_first = self.position == self._member_at + _BLOCK
            data = self._read_header(_size(_number(size)))
            if kind in b"LK":
                long[kind] = data
            elif kind != b"g":
                _add_records(member, data)
            else:
                _add_records(shared := Member(), data)
                self._globals |= {key: shared.records[key] for key in _GLOBAL_KEYS if key in shared.records}
                member.records = self._globals | member.records
                if is_first:
                    return None
            block = self._read_header()
        if kind == b"M":
            raise Damaged(_CONTINUED)
        if magic == b"ustar\0" and prefix[0]:  # GNU's format has times there
            name = _text(prefix) + b"/" + name
        given = member.records.get
        member.name = given(b"GNU.sparse.name") or given(b"path") or _text(long.get(b"L", name))
        member.link = given(b"linkpath") or _text(long.get(b"K", link))
        if len(member.name) + len(member.link) > _NAME_BYTES_MAX:
            raise Damaged("a name is too long")
        member.kind, member.mode = kind, _number(mode) & 0o7777
        member.owner = _either(given(b"uid"), uid), _either(given(b"gid"), gid)
        member.mtime_ns = _time_ns(time) if (time := given(b"mtime")) else _number(mtime) * 10**9
        self._locate_data(member, block, 0 if kind in b"123456" else _size(_either(given(b"size"), size)))
        return None if kind == b"V" else member

    def _locate_data(self, member: Member, block: bytes, stored_bytes: int) -> None:
        """Set kind, size and extents, and read up to the first byte of a file."""
        given = member.records.get
        if member.kind == b"S":
            self._read_gnu_map(member, block)
        end = self.position + stored_bytes
        self._next_at = end + -stored_bytes % _BLOCK
        member.is_partial = bool(_NOT_DUMPED.search(given(b"GNU.dumpdir", b"")))
        if member.kind == b"D":
            member.kind, names = DIRECTORY, b"\0"
            while self.position < end:
                names = names[-1:] + self._read(min(MIB, end - self.position))
                member.is_partial |= b"\0N" in names or b"\0R" in names
        elif member.kind in b"\x000" and member.name.endswith(b"/") and not stored_bytes:
            member.kind = DIRECTORY
        elif member.kind in b"\x0007S":
            if real_size := given(b"GNU.sparse.realsize") or given(b"GNU.sparse.size"):
                member.size_bytes = _decimal(real_size)
                if given(b"GNU.sparse.major", b"0") != b"0":
                    self._read_pax_map(member)
            elif member.extents or b"GNU.sparse.major" in member.records:
                if member.kind != b"S":
                    raise Damaged("a sparse file has no size")
            else:
                member.size_bytes = max(member.size_bytes, stored_bytes)
                member.extents.extend((0, stored_bytes))
            member.kind = FILE
            _check_extents(member, end - self.position)

    def _read_gnu_map(self, member: Member, block: bytes) -> None:
        member.size_bytes, table = _number(block[483:495]), block[386:483]
        while True:
            for at in range(0, len(table) - 1, 24):
                if table[at + 12]:
                    member.extents.extend(_size(_number(table[one : one + 12])) for one in (at, at + 12))
            if not table[-1]:
                return
            table = self._read_header()[:505]

    def _read_pax_map(self, member: Member) -> None:
        """The data begins with lines of numbers: how many extents there are, and then those."""
        if (member.records[b"GNU.sparse.major"], member.records.get(b"GNU.sparse.minor")) != (b"1", b"0"):
            raise Damaged("a sparse file has an unknown format")
        numbers, rest = array("q"), b""
        while not numbers or len(numbers) <= 2 * numbers[0]:
            if b"\n" not in rest:
                rest += self._read_header()
            line, _, rest = rest.partition(b"\n")
            numbers.append(_size(_decimal(line)))
        member.extents = numbers[1:]


def _is_header(block: bytes) -> bool:
    """Whether a block is a header, by its checksum, for which some old programs added signed bytes."""
    if len(block) < _BLOCK or not (stated := _OCTAL.match(checksum := block[148:156])):
        return False
    excess = sum(block) - sum(checksum) + 8 * ord(" ") - int(stated[1] or b"0", 8)
    return not excess or excess == 256 * sum(byte > 127 for byte in block)


def _check_extents(member: Member, stored_bytes: int) -> None:
    end = 0
    for offset, length in zip(member.extents[::2], member.extents[1::2], strict=False):
        if offset < end:
            raise Damaged("the extents of a sparse file overlap")
        end, stored_bytes = offset + length, stored_bytes - length
    if stored_bytes or len(member.extents) % 2 or end > _size(member.size_bytes):
        raise Damaged("the extents of a sparse file do not match its size")


def _add_records(member: Member, data: bytes) -> None:
    """Add the records of an extended header to a member. Each is "LENGTH KEY=VALUE" and a newline."""
    at, size_bytes = 0, len(data.rstrip(b"\0"))
    while at < size_bytes:
        found = _RECORD.match(data, at)
        at += int(found[1]) if found else 0
        if not found or not found.end() < at <= size_bytes or data[at - 1] != ord("\n"):
            raise Damaged("an extended header is malformed")
        key, value = found[2], data[found.end() : at - 1]
        if key in (b"GNU.sparse.offset", b"GNU.sparse.numbytes", b"GNU.sparse.map"):
            member.extents.extend(_size(_decimal(one[0])) for one in re.finditer(rb"[^,]+", value))
        elif key == b"GNU.volume.filename":
            raise Damaged(_CONTINUED)
        elif len(member.records) < _KEYS_MAX:
            member.records[key] = value
        else:
            raise Damaged("a member has too many attributes")


def _text(data: bytes) -> bytes:
    return data.partition(b"\0")[0]


def _number(data: bytes) -> int:
    """Octal, or binary if the first bit is set."""
    if data[0] in (0x80, 0xFF):
        return int.from_bytes(data[1:]) if data[0] == 0x80 else int.from_bytes(data, signed=True)
    if not (found := _OCTAL.match(data)):
        raise Damaged("a header has a malformed number")
    return int(found[1] or b"0", 8)


def _decimal(data: bytes) -> int:
    if not data.removeprefix(b"-").isdigit() or len(data) > 20:
        raise Damaged("an extended header has a malformed number")
    return int(data)


def _either(record: bytes | None, in_header: bytes) -> int:
    return _decimal(record) if record else _number(in_header)


def _size(size_bytes: int) -> int:
    if not 0 <= size_bytes <= FILE_SIZE_BYTES_MAX:
        raise Damaged("a size is out of range")
    return size_bytes


def _time_ns(data: bytes) -> int:
    if not (found := _TIME.fullmatch(data)):
        raise Damaged("an extended header has a malformed time")
    return int(found[1] + found[2] + (found[3] or b"")[:9].ljust(9, b"0"))
