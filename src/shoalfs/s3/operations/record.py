"""Record: the S3 metadata of an object that has no equivalent in an inode.

It is kept in an extended attribute of the file, as JSON. ETag, checksum, parts, headers and metadata describe the bytes
that were uploaded, so the record names the file and its data version of then. If a mount has changed the file since,
only the tags remain, and the ETag is derived from the file. A copy with the attribute and the times, as `cp -a` makes,
keeps headers and metadata until it is written to.
"""

from itertools import groupby
from typing import Final

import msgspec

from shoalfs.client.permissions import Permissions
from shoalfs.client.status import FileStatus

ATTRIBUTE: Final = "user.s3.object"
_RUNS_MAX: Final = 1000  # of parts of equal size, so that the attribute stays small
_PART_CHECKSUMS_MAX: Final = 8192  # characters


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The S3 metadata of one object.

    ``headers`` are those that GET gives back (content-type, ...), ``metadata`` is without the prefix x-amz-meta-.
    """

    etag: str = ""  # without quotes; empty: derived from the file
    bytes_of: tuple[int, int] = (0, 0)  # inode and data version of the file whose bytes are described
    checksum: tuple[str, str, str] = ("", "", "")  # algorithm, value, type
    parts: tuple[tuple[int, int], ...] = ()  # of a multipart upload: (how many, of which size in bytes), in their order
    part_checksums: str = ""  # their checksums, with commas between, unless that is too long
    upload: str = ""  # the id of that upload
    headers: dict[str, str] = {}
    metadata: dict[str, str] = {}
    tags: dict[str, str] = {}
    content: bytes = b""  # of an object that is a directory
    is_made: bool = False  # a directory made for the keys below it, which goes with the last of them
    source: Permissions | None = None  # of a part that is copied from a private file: who could read that

    @property
    def checksums_of_parts(self) -> list[str]:
        """The checksums of the parts, in their order; none if they are not known."""
        return self.part_checksums.split(",") if self.part_checksums and self.checksum[0] else []


EMPTY: Final = Record()


def encode(record: Record) -> bytes:
    return msgspec.json.encode(record)


def decode(value: bytes) -> Record:
    """Users can write the attribute, too: what is no record counts as an empty one."""
    try:
        return msgspec.json.decode(value, type=Record)
    except msgspec.DecodeError, UnicodeDecodeError:
        return EMPTY


def without_digests(record: Record) -> Record:
    """The record without ETag, checksum and parts."""
    return Record(headers=record.headers, metadata=record.metadata, tags=record.tags)


def after_change(record: Record) -> Record:
    """What remains of the record when its file has other bytes. Clients keep times and MD5s in the metadata."""
    return Record(tags=record.tags)


def _current(record: Record, status: FileStatus) -> Record:
    """What of the record is true of this regular file."""
    ino, data_version = record.bytes_of
    if (ino, data_version) == (status.ino, status.data_version) or not (ino or record.etag):
        return record
    if ino != status.ino and status.mtime_ns < status.btime_ns:  # a write would have made it newer than its creation
        return msgspec.structs.replace(without_digests(record), bytes_of=record.bytes_of)
    return after_change(record)


def runs(sizes: list[int]) -> tuple[tuple[int, int], ...]:
    """Sizes of parts as a record keeps them; none if that would be too much."""
    found = tuple((len(list(same)), size) for size, same in groupby(sizes))
    return found if len(found) <= _RUNS_MAX else ()


def joined(checksums: list[str]) -> str:
    """Checksums of parts as a record keeps them; none if one is missing, or that would be too much."""
    text = ",".join(checksums)
    return text if all(checksums) and len(text) <= _PART_CHECKSUMS_MAX else ""


class StoredObject:
    """An object as it is now: the status of its file, and what of the record is true of it."""

    __slots__ = ("record", "status")

    def __init__(self, status: FileStatus, record: Record) -> None:
        self.status = status
        self.record = record if status.is_dir else _current(record, status)

    @property
    def is_object(self) -> bool:
        """Whether there is an object: a directory is one only if it was uploaded as one."""
        return self.status.is_file or (self.status.is_dir and bool(self.record.etag))

    @property
    def etag(self) -> str:
        """The object's ETag, without quotes. A derived one ends in -1, so that no client takes it for an MD5."""
        return self.record.etag or f"{self.status.ino:016x}{self.status.data_version:016x}-1"

    @property
    def size_bytes(self) -> int:
        return len(self.record.content) if self.status.is_dir else self.status.size_bytes

    @property
    def part_count(self) -> int:
        return sum(count for count, _ in self.record.parts)

    def part_sizes(self) -> list[int]:
        return [size for count, size in self.record.parts for _ in range(count)]

    def part(self, number: int) -> tuple[int, int] | None:
        """Begin and end of a part, the first one being 1. An object that was uploaded as a whole is its only part."""
        start = 0
        for count, size in self.record.parts or ((1, self.size_bytes),):
            if number <= count:
                start += (number - 1) * size
                return start, start + size
            number -= count
            start += count * size
        return None
