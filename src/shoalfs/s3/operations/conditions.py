"""Conditions of requests (If-Match and its like), and ranges.

Two conditions together mean what RFC 9110 says: an ETag that matches makes the date irrelevant.
"""

import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from email.utils import formatdate, parsedate_to_datetime
from functools import lru_cache
from typing import Final

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations.record import StoredObject
from shoalfs.s3.xml import ObjectToDelete

_RANGE: Final = re.compile(r"\s*bytes\s*=\s*([0-9]{0,18})\s*-\s*([0-9]{0,18})\s*")
_SIZE: Final = re.compile(r"[0-9]{1,19}")
_COPY_RANGE: Final = re.compile(r"bytes=([0-9]{1,18})-([0-9]{1,18})")


def http_date(time_ns: int) -> str:
    return _http_date(time_ns // 1_000_000_000)


@lru_cache(maxsize=1024)  # the files of a dataset were written within some seconds
def _http_date(time_s: int) -> str:
    return formatdate(time_s, usegmt=True)


def iso_date(time_ns: int) -> str:
    """As XML has it."""
    return datetime.fromtimestamp(time_ns // 1_000_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")


def quoted(etag: str) -> str:
    return f'"{etag}"'


def check_read(headers: Mapping[str, str], found: StoredObject) -> None:
    """Check the conditions of a read.

    Raises S3Error: PreconditionFailed, or NotModified if the client has this object already.
    """
    if not _holds(headers, found, ""):
        raise _failed("If-Match" if "if-match" in headers else "If-Unmodified-Since")
    if _is_known(headers, found, ""):
        known = {"ETag": quoted(found.etag), "Last-Modified": http_date(found.status.mtime_ns)}
        raise S3Error(Code.NotModified, headers=known)


def check_copy(headers: Mapping[str, str], source: StoredObject) -> None:
    """The conditions on the source of a copy. Raises S3Error(PreconditionFailed)."""
    prefix = "x-amz-copy-source-"
    if not _holds(headers, source, prefix) or _is_known(headers, source, prefix):
        raise _failed("x-amz-copy-source-if-")


def check_write(headers: Mapping[str, str], present: StoredObject | None) -> None:
    """The conditions on the object that is replaced, or None. Raises S3Error."""
    wanted, unwanted = headers.get("if-match"), headers.get("if-none-match")
    if unwanted is not None:
        if wanted is not None:
            raise S3Error(Code.NotImplemented, "If-Match and If-None-Match cannot be combined in a write.")
        if present is not None and _matches(unwanted, present.etag):
            raise _failed("If-None-Match")
    if wanted is not None:
        if present is None:
            raise S3Error(Code.NoSuchKey)
        if not _matches(wanted, present.etag):
            raise _failed("If-Match")


def check_delete(asked: ObjectToDelete, present: StoredObject) -> None:
    """The conditions on the object that is deleted. Raises S3Error."""
    if asked.etag is not None and not _matches(asked.etag, present.etag):
        raise _failed("If-Match")
    if asked.size is not None:
        if not _SIZE.fullmatch(asked.size):
            raise S3Error(Code.InvalidArgument, "x-amz-if-match-size must be a number of bytes.")
        if int(asked.size) != present.size_bytes:
            raise _failed("x-amz-if-match-size")
    check_time("x-amz-if-match-last-modified-time", asked.modified, present.status.mtime_ns)


def check_time(condition: str, date: str | None, time_ns: int) -> None:
    """Raise S3Error unless ``date``, the value of this condition, is None or the second of ``time_ns``."""
    if date is None:
        return
    seconds = _seconds(date)
    if seconds is None:
        raise S3Error(Code.InvalidArgument, f"{condition} must be a date like {http_date(0)}.")
    if seconds != time_ns // 1_000_000_000:
        raise _failed(condition)


def is_only_new(headers: Mapping[str, str]) -> bool:
    """Whether nothing may be replaced."""
    return headers.get("if-none-match", "").strip() == "*"


def _failed(condition: str) -> S3Error:
    return S3Error(Code.PreconditionFailed, details={"Condition": condition})


def _holds(headers: Mapping[str, str], found: StoredObject, prefix: str) -> bool:
    wanted = headers.get(f"{prefix}if-match")
    if wanted is not None:
        return _matches(wanted, found.etag)
    since = _seconds(headers.get(f"{prefix}if-unmodified-since"))
    return since is None or found.status.mtime_ns // 1_000_000_000 <= since


def _is_known(headers: Mapping[str, str], found: StoredObject, prefix: str) -> bool:
    unwanted = headers.get(f"{prefix}if-none-match")
    if unwanted is not None:
        return _matches(unwanted, found.etag)
    since = _seconds(headers.get(f"{prefix}if-modified-since"))
    return since is not None and found.status.mtime_ns // 1_000_000_000 <= since <= time.time()


def _matches(header: str, etag: str) -> bool:
    named = [name.strip().removeprefix("W/").strip('"') for name in header.split(",")]
    return "*" in named or etag in named


def _seconds(date: str | None) -> int | None:
    """Return an HTTP date in seconds; None if it is missing or no date, which HTTP has a server ignore."""
    try:
        return None if date is None else int(parsedate_to_datetime(date).timestamp())
    except ValueError, OverflowError:
        return None


def byte_range(headers: Mapping[str, str], found: StoredObject) -> tuple[int, int] | None:
    """Begin and end of what Range asks for; None: everything, also for ranges that S3 ignores, such as several ones.
    Raises S3Error(InvalidRange) if there is nothing."""
    match = _RANGE.fullmatch(headers.get("range", ""))
    if match is None or match.group(1, 2) == ("", "") or not _is_same(headers.get("if-range"), found):
        return None
    size_bytes = found.size_bytes
    if not match[1]:
        start, end = max(0, size_bytes - int(match[2])), size_bytes
    else:
        start, end = int(match[1]), min(size_bytes, int(match[2]) + 1 if match[2] else size_bytes)
        if match[2] and int(match[2]) < start:
            return None
    if start >= size_bytes or start >= end:
        raise unsatisfiable(headers["range"], size_bytes)
    return start, end


def unsatisfiable(asked: str, size_bytes: int) -> S3Error:
    details = {"RangeRequested": asked, "ActualObjectSize": str(size_bytes)}
    return S3Error(Code.InvalidRange, details=details, headers={"Content-Range": f"bytes */{size_bytes}"})


def _is_same(condition: str | None, found: StoredObject) -> bool:
    """Whether the object is still the one that If-Range names; only then does the range count."""
    if condition is None:
        return True
    since = _seconds(condition)
    return condition.strip('"') == found.etag if since is None else found.status.mtime_ns // 1_000_000_000 <= since


def copied_range(header: str | None, size_bytes: int) -> tuple[int, int]:
    """Begin and end of what x-amz-copy-source-range asks for. Raises S3Error if it is not within the source."""
    if header is None:
        return 0, size_bytes
    match = _COPY_RANGE.fullmatch(header.strip())
    if match is None or int(match[1]) > int(match[2]):
        raise S3Error(Code.InvalidArgument, "x-amz-copy-source-range must be bytes=FIRST-LAST.")
    if int(match[2]) >= size_bytes:
        raise S3Error(Code.InvalidRange, f"x-amz-copy-source-range: the source has only {size_bytes} bytes.")
    return int(match[1]), int(match[2]) + 1
