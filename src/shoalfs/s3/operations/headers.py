"""The headers that describe an object, in uploads and in responses."""

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl

from shoalfs.s3 import checksums, xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Checksum, Request
from shoalfs.s3.operations.conditions import http_date, quoted
from shoalfs.s3.operations.record import Record, StoredObject

TAGS_MAX: Final = 10
WHOLE: Final = "FULL_OBJECT"
COMPOSITE: Final = "COMPOSITE"

_KEPT: Final = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
)
_OVERRIDING: Final = {f"response-{name}": name.title() for name in _KEPT}
_METADATA: Final = "x-amz-meta-"
_METADATA_BYTES_MAX: Final = 2048
_HEADERS_BYTES_MAX: Final = 8192  # of those that are kept, so that all fit into one attribute
_TRANSFER: Final = re.compile(r"(?:^|,)\s*aws-chunked\s*(?=,|$)")  # an encoding that is not the object's
_TYPE: Final = "binary/octet-stream"  # of objects that came without one


def described(headers: Mapping[str, str]) -> Record:
    """What the headers of an upload say of the object."""
    kept = {name: headers[name] for name in _KEPT if name in headers}
    encoding = _TRANSFER.sub("", kept.pop("content-encoding", "")).strip(", ")
    if encoding:
        kept["content-encoding"] = encoding
    if sum(map(_size, kept.values())) > _HEADERS_BYTES_MAX:
        raise S3Error(Code.RequestHeaderSectionTooLarge)
    metadata = {name.removeprefix(_METADATA): value for name, value in headers.items() if name.startswith(_METADATA)}
    if sum(_size(name) + _size(value) for name, value in metadata.items()) > _METADATA_BYTES_MAX:
        raise S3Error(Code.MetadataTooLarge)
    return Record(headers=_text(kept), metadata=_text(metadata), tags=_tags(headers.get("x-amz-tagging", "")))


def _size(text: str) -> int:
    return len(text.encode(errors="surrogateescape"))


def _text(headers: dict[str, str]) -> dict[str, str]:
    """The same headers. Raises S3Error if they are not UTF-8."""
    for name, value in headers.items():
        if any("\udc80" <= character <= "\udcff" for character in value):
            raise S3Error(Code.InvalidArgument, f"{name} is not in UTF-8.")
    return headers


def _tags(text: str) -> dict[str, str]:
    """Tags as in a query: KEY=VALUE&..."""
    try:
        found = parse_qsl(text, keep_blank_values=True, errors="strict")
    except ValueError as error:
        raise S3Error(Code.InvalidArgument, "x-amz-tagging must be KEY=VALUE&... in percent-encoding.") from error
    return xml.checked_tags(found, TAGS_MAX)


def about(found: StoredObject) -> dict[str, str]:
    """Headers of an answer about this object, without those for its bytes."""
    record = found.record
    answer = {
        "ETag": quoted(found.etag),
        "Last-Modified": http_date(found.status.mtime_ns),
        "Accept-Ranges": "bytes",
        "Content-Type": _TYPE,
        **{name.title(): value for name, value in record.headers.items() if name in _KEPT},
        **{_METADATA + name: value for name, value in record.metadata.items()},
    }
    if record.tags:
        answer["x-amz-tagging-count"] = str(len(record.tags))
    return answer


def overridden(request: Request) -> dict[str, str]:
    """Headers that the query of a GET asks for."""
    asked = {_OVERRIDING[name]: value for name, value in request.query.items() if name in _OVERRIDING}
    if asked and request.caller.is_anonymous:
        raise S3Error(Code.InvalidRequest, "Only signed requests can ask for response- headers.")
    return asked


def of_checksum(record: Record) -> dict[str, str]:
    """The headers with an object's checksum."""
    algorithm, value, kind = record.checksum
    return {checksums.header(algorithm): value, "x-amz-checksum-type": kind} if algorithm else {}


def of_part_checksum(record: Record, number: int) -> dict[str, str]:
    """The headers with the checksum of one part."""
    algorithm, _, kind = record.checksum
    values = record.checksums_of_parts
    return {checksums.header(algorithm): values[number - 1], "x-amz-checksum-type": kind} if values else {}


def checksum_elements(checksum: tuple[str, str, str]) -> dict[str, str]:
    """A checksum as XML elements."""
    algorithm, value, kind = checksum
    return {f"Checksum{algorithm}": value, "ChecksumType": kind} if algorithm else {}


def whole(checksum: Checksum | None) -> tuple[str, str, str]:
    """The checksum of an object that was uploaded in one piece, as a record has it."""
    return ("", "", "") if checksum is None else (checksum.algorithm, checksum.value, WHOLE)


def owner(uid: int) -> dict[str, str]:
    """The Owner element for a file or an upload."""
    return {"ID": str(uid), "DisplayName": str(uid)}
