"""ListObjectsV2, ListObjects and ListObjectVersions.

A page is a walk over sorted names from the last key on; the statuses of its files come together.
"""

import logging
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from shoalfs.client.client import AsyncClient
from shoalfs.s3 import addressing, xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import conditions, headers, names
from shoalfs.s3.operations.objects import Objects, visible
from shoalfs.s3.operations.record import StoredObject
from shoalfs.s3.operations.sorted_names import BEHIND, Directories, Walk

log = logging.getLogger("shoal.s3.listing")

KEYS_MAX: Final = 1000  # in one page

Text = Callable[[str], str]
"""Makes what an answer says of a name that came from users."""


@dataclass(frozen=True, slots=True)
class ListQuery:
    """What a listing is asked for. ``after``: only what comes after this key or common prefix."""

    prefix: str
    delimiter: str
    after: str
    keys_max: int


@dataclass(frozen=True, slots=True)
class Page:
    """Objects and common prefixes, each in order. ``last`` is the greatest of both; ``is_truncated``: more follow."""

    objects: list[tuple[str, StoredObject]]
    prefixes: list[str]
    last: str
    is_truncated: bool


class Listing:
    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._directories = Directories()

    # --- the operations ----------------------------------------------------------------------------------------------

    async def v2(self, request: Request, files: AsyncClient) -> Response:
        query, text = request.query, _text(request.query)
        token = query.get("continuation-token")
        after = _decode(token) if token else query.get("start-after", "")
        wanted = _wanted(query, after)
        page = await self.page(request, files, wanted)
        with_owner = query.get("fetch-owner") == "true"
        content: dict[str, xml.Content] = {
            "Name": request.bucket,
            "Prefix": text(wanted.prefix),
            "StartAfter": text(query["start-after"]) if "start-after" in query else None,
            "ContinuationToken": token,
            "NextContinuationToken": _encode(page.last) if page.is_truncated else None,
            "KeyCount": len(page.objects) + len(page.prefixes),
            **_common(query, wanted, page, text),
            "Contents": [_element(key, found, text, with_owner=with_owner) for key, found in page.objects],
            "CommonPrefixes": [{"Prefix": text(prefix)} for prefix in page.prefixes],
        }
        return Response(200, XML, xml.document("ListBucketResult", content))

    async def v1(self, request: Request, files: AsyncClient) -> Response:
        query, text = request.query, _text(request.query)
        marker = query.get("marker", "")
        wanted = _wanted(query, marker)
        page = await self.page(request, files, wanted)
        content: dict[str, xml.Content] = {
            "Name": request.bucket,
            "Prefix": text(wanted.prefix),
            "Marker": text(marker),
            "NextMarker": text(page.last) if page.is_truncated and wanted.delimiter else None,
            **_common(query, wanted, page, text),
            "Contents": [_element(key, found, text, with_owner=True) for key, found in page.objects],
            "CommonPrefixes": [{"Prefix": text(prefix)} for prefix in page.prefixes],
        }
        return Response(200, XML, xml.document("ListBucketResult", content))

    async def versions(self, request: Request, files: AsyncClient) -> Response:
        """Every object has one version, "null", as in a bucket that never had versions."""
        query, text = request.query, _text(request.query)
        marker = query.get("key-marker", "")
        wanted = _wanted(query, marker)
        page = await self.page(request, files, wanted)
        version: dict[str, xml.Content] = {"VersionId": "null", "IsLatest": True}
        content: dict[str, xml.Content] = {
            "Name": request.bucket,
            "Prefix": text(wanted.prefix),
            "KeyMarker": text(marker),
            "VersionIdMarker": query.get("version-id-marker", ""),
            "NextKeyMarker": text(page.last) if page.is_truncated else None,
            "NextVersionIdMarker": "null" if page.is_truncated else None,
            **_common(query, wanted, page, text),
            "Version": [{**_element(key, found, text, with_owner=True), **version} for key, found in page.objects],
            "CommonPrefixes": [{"Prefix": text(prefix)} for prefix in page.prefixes],
        }
        return Response(200, XML, xml.document("ListVersionsResult", content))

    # --- a page ------------------------------------------------------------------------------------------------------

    async def page(self, request: Request, files: AsyncClient, wanted: ListQuery) -> Page:
        """What ``wanted`` asks for. Raises S3Error, OSError."""
        await self._objects.check_bucket(files, request.bucket)
        if not wanted.keys_max or not names.can_begin(wanted.prefix):
            return Page([], [], "", is_truncated=False)
        bucket, prefix = names.bucket_path(request.bucket), wanted.prefix.encode()
        walk = Walk(self._directories, files, bucket, prefix, _after(wanted))
        found: list[tuple[str, StoredObject | None]] = []  # None: a common prefix
        is_at_end = False
        while len(found) <= wanted.keys_max and not is_at_end:
            keys, is_at_end = await _next_keys(walk, wanted, wanted.keys_max + 1 - len(found))
            found += await self._look(files, bucket, keys)
        page = found[: wanted.keys_max]
        return Page(
            [(key, one) for key, one in page if one is not None],
            [key for key, one in page if one is None],
            page[-1][0] if page else "",
            is_truncated=len(found) > len(page),
        )

    async def _look(
        self, files: AsyncClient, bucket: bytes, keys: list[tuple[bytes, bool]]
    ) -> list[tuple[str, StoredObject | None]]:
        """The objects among these keys, and the common prefixes, which are marked."""
        paths = [bucket + b"/" + key.removesuffix(b"/") for key, is_prefix in keys if not is_prefix]
        statuses = [visible(one) for one in await files.stat_many(paths)]
        objects = iter(await self._objects.of_many(files, [one for one in statuses if one is not None]))
        came = iter(None if status is None else next(objects) for status in statuses)
        result: list[tuple[str, StoredObject | None]] = []
        for key, is_prefix in keys:
            found = None if is_prefix else next(came)
            if is_prefix or (found is not None and found.is_object and found.status.is_dir == key.endswith(b"/")):
                result.append((key.decode(), found))
            elif found is not None and found.status.is_dir and not key.endswith(b"/"):
                _log_link(bucket + b"/" + key)
        return result


@lru_cache(maxsize=4096)  # not at each listing
def _log_link(path: bytes) -> None:
    """S3 cannot report this to the client. If its files were listed, a recursive delete would remove them."""
    log.warning("%r is a symlink to a directory: its files are listed only for a prefix that names it", path.decode())


async def _next_keys(walk: Walk, wanted: ListQuery, count: int) -> tuple[list[tuple[bytes, bool]], bool]:
    """Up to ``count`` keys and common prefixes, which are marked, and whether there are no more."""
    delimiter, start = wanted.delimiter.encode(), len(wanted.prefix.encode())
    keys: list[tuple[bytes, bool]] = []
    while len(keys) < count:
        key = await walk.next()
        if key is None:
            return keys, True
        at = key.find(delimiter, start) if delimiter else -1
        if at < 0:
            keys.append((key, False))
            continue
        common = key[: at + len(delimiter)]
        walk.skip(common)
        keys.append((common, True))
    return keys, False


def _after(wanted: ListQuery) -> bytes:
    """Where a walk begins. Behind a common prefix all that it stands for is left out."""
    at = wanted.after.find(wanted.delimiter, len(wanted.prefix)) if wanted.delimiter else -1
    is_common = wanted.after.startswith(wanted.prefix) and at >= 0 and at + len(wanted.delimiter) == len(wanted.after)
    return wanted.after.encode() + (BEHIND if is_common else b"")


# --- parameters and answers -----------------------------------------------------------------------------------------


def _wanted(query: Mapping[str, str], after: str) -> ListQuery:
    keys_max = addressing.number(query, "max-keys", KEYS_MAX)
    return ListQuery(query.get("prefix", ""), query.get("delimiter", ""), after, min(keys_max, KEYS_MAX))


def _text(query: Mapping[str, str]) -> Text:
    encoding = query.get("encoding-type", "")
    if encoding not in ("", "url"):
        raise S3Error(Code.InvalidArgument, "encoding-type must be url.", details={"ArgumentName": "encoding-type"})
    return xml.url_encoded if encoding else str


def _common(query: Mapping[str, str], wanted: ListQuery, page: Page, text: Text) -> dict[str, xml.Content]:
    return {
        "MaxKeys": wanted.keys_max,
        "Delimiter": text(wanted.delimiter) if wanted.delimiter else None,
        "EncodingType": query.get("encoding-type") or None,
        "IsTruncated": page.is_truncated,
    }


def _element(key: str, found: StoredObject, text: Text, *, with_owner: bool) -> dict[str, xml.Content]:
    algorithm, _, kind = found.record.checksum
    return {
        "Key": text(key),
        "LastModified": conditions.iso_date(found.status.mtime_ns),
        "ETag": conditions.quoted(found.etag),
        "ChecksumAlgorithm": algorithm or None,
        "ChecksumType": kind or None,
        "Size": found.size_bytes,
        "Owner": headers.owner(found.status.uid) if with_owner else None,
        "StorageClass": "STANDARD",
    }


def _encode(last: str) -> str:
    return urlsafe_b64encode(last.encode()).decode()


def _decode(token: str) -> str:
    try:
        return b64decode(token, altchars=b"-_", validate=True).decode()
    except ValueError as error:
        raise S3Error(Code.InvalidArgument, "The continuation token is not valid.") from error
