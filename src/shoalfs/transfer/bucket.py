"""BucketTree: the objects below a prefix in S3, Google Cloud Storage or Azure, as a source or a target.

An object keeps a file's attributes in its metadata: ``mtime`` in seconds, ``mode`` in octal, ``uid``, ``gid``, and
``xattrs`` as JSON. A symlink is an object with that mode, whose bytes are its target. A directory's attributes are
those of an empty object in it, its record: obstore cannot write a key that ends with a slash.
"""

import errno
import os
import re
import stat
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import partial
from itertools import batched
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.objects.bucket import NoSuchObject, ObjectExists, StoreAway
from shoalfs.chunkserver.objects.location import ObjectLocation
from shoalfs.chunkserver.objects.obstore_bucket import ObstoreBucket, StoreBusy
from shoalfs.client.errors import do_each
from shoalfs.client.paths import ancestors
from shoalfs.transfer.entries import (
    PAGE_ENTRIES,
    PIECE_BYTES,
    PLAIN_DIRECTORY,
    SMALL_BYTES,
    Entry,
    Target,
    Wanted,
    changed_meanwhile,
    check_attributes,
    checked_path,
    for_each,
    is_copied,
)

_REQUESTS: Final = 64
_REQUEST_S: Final = 180.0
_PARTS_AT_A_TIME: Final = 4  # of one object
_PART_BYTES_MIN: Final = 8 * MIB
_PARTS_MAX: Final = 9_000  # S3 takes 10,000
_RECORD: Final = b".shoal-directory"
_DIRECTORY_TYPES: Final = ("application/x-directory", "application/directory")


class BucketTree(Target):
    def __init__(self, url: str, *, endpoint: str = "", region: str = "", credentials_file: str = "") -> None:
        """Open the objects below a URL. Raises UserError."""
        parts = url.split("/", 3)
        location = ObjectLocation("/".join(parts[:3]), endpoint, region, credentials_file)
        self._bucket = ObstoreBucket(location, read_s=_REQUEST_S, write_s=_REQUEST_S)
        self._prefix = f"{''.join(parts[3:]).strip('/')}/".lstrip("/")
        self._threads = trio.CapacityLimiter(_REQUESTS)
        # A request is repeated for long only while the store answers, so a wrong endpoint fails within seconds.
        self._kind = "write"

    async def _call[T](self, work: Callable[[Any], T], *, is_repeatable: bool = True) -> T:
        """Work that consumes a stream is not repeatable: it would take the rest for the whole."""
        try:
            call = partial(self._bucket.call if is_repeatable else self._bucket.call_once, self._kind, work)
            result = await trio.to_thread.run_sync(call, limiter=self._threads, abandon_on_cancel=True)
        except NoSuchObject:
            self._kind = "patient"
            raise OSError(errno.ENOENT, "no such object") from None
        except ObjectExists:
            raise changed_meanwhile() from None
        except StoreAway as error:
            self._kind = "patient" if isinstance(error, StoreBusy) else "write"
            raise OSError(errno.EIO, str(error)) from None
        self._kind = "patient"
        return result

    def _key(self, entry: Entry) -> str:
        try:
            return self._prefix + (os.path.join(entry.path, _RECORD) if entry.is_dir else entry.path).decode()
        except UnicodeDecodeError:
            raise OSError(errno.EILSEQ, "the key of an object must be UTF-8: rename the file") from None

    async def describe_top(self) -> Entry | None:
        return await self._fetch_directory(b"")

    async def _fetch_directory(self, path: bytes) -> Entry | None:
        """Fetch a directory's record; by GET, because an error of HEAD does not name its cause."""
        key = self._key(entry := Entry(os.path.join(path, _RECORD), stat.S_IFREG))
        try:
            answer = await self._call(lambda store: store.get(key))
        except FileNotFoundError:
            return None
        entry.size_bytes = answer.meta["size"]
        _take_metadata(entry, answer)
        return entry if entry.path == path else None

    async def scan(self, wanted: Wanted) -> AsyncGenerator[list[Entry]]:
        """A directory with a record comes before what is in it, so that a private one is never created open."""
        if self._kind != "patient":
            await self.describe_top()  # a listing keeps the retry limits with which it began
        pages = await self._call(lambda store: store.list(self._prefix or None, chunk_size=PAGE_ENTRIES))
        begun = set[bytes]()
        while listed := await self._call(lambda _: next(pages, None), is_repeatable=False):
            page = [self._entry(one) for one in listed if one["path"].startswith(self._prefix)]
            await self.describe([entry for entry in page if not entry.size_bytes and not entry.problem])
            early = []  # directories with a key that is listed before their record would be
            for entry in page:
                if not entry.problem:
                    key = entry.path + (b"/" + (_RECORD if entry.is_described else b"") if entry.is_dir else b"")
                    early += [one for one in ancestors(key) if one not in begun and key < one + b"/" + _RECORD]
                    begun = set(ancestors(key))
            page += filter(None, await do_each(self._fetch_directory, early))
            yield sorted((entry for entry in page if entry.path), key=lambda one: (one.path, not one.is_described))

    def _entry(self, listed: Mapping[str, Any]) -> Entry:
        path, seconds = listed["path"].removeprefix(self._prefix).encode(), int(listed["last_modified"].timestamp())
        entry = Entry(path, stat.S_IFREG | 0o644, listed["size"], seconds * 10**9, is_described=False)
        entry.etag, entry.changed_ns = listed["e_tag"], entry.mtime_ns
        try:
            entry.path = checked_path(path)
        except OSError as error:
            entry.fail(error)
        return entry

    async def describe(self, entries: Sequence[Entry]) -> None:
        await for_each(self._describe, [entry for entry in entries if not (entry.is_described or entry.is_dir)])

    async def _describe(self, entry: Entry) -> None:
        key = self._key(entry)
        try:
            _take_metadata(entry, await self._call(lambda store: store.get(key, options={"head": True})))
        except FileNotFoundError:
            if entry.size_bytes:
                raise
            entry.mode = PLAIN_DIRECTORY  # obstore lists the marker "a/" as "a"
        if entry.is_symlink:
            await self._load(entry)

    async def load(self, entries: Sequence[Entry]) -> None:
        await for_each(self._load, entries)

    async def _load(self, entry: Entry) -> None:
        key = self._key(entry)
        answer = await self._call(lambda store: store.get(key))
        _take_metadata(entry, answer)
        entry.data = await self._call(lambda _: bytes(answer.bytes()), is_repeatable=False)
        if entry.is_symlink:
            entry.link, entry.data, entry.size_bytes = entry.data, None, 0
            check_attributes(entry)

    async def read(self, entry: Entry) -> AsyncGenerator[Buffer]:
        if not entry.is_described:
            await self._describe(entry)
        starts = range(0, entry.size_bytes, PIECE_BYTES)
        for some in batched(starts, _PARTS_AT_A_TIME, strict=False):
            for piece in await do_each(partial(self._read_piece, entry), some):
                yield piece

    async def _read_piece(self, entry: Entry, start: int) -> Buffer:
        key, end = self._key(entry), min(start + PIECE_BYTES, entry.size_bytes)
        answer = await self._call(lambda store: store.get(key, options={"range": (start, end)}))
        if (answer.meta["e_tag"], answer.meta["size"]) != (entry.etag, entry.size_bytes):
            raise changed_meanwhile()
        return memoryview(await self._call(lambda _: answer.bytes(), is_repeatable=False))

    async def put_small(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        async def put(entry: Entry) -> None:
            if entry.name == _RECORD:
                raise OSError(errno.EINVAL, "in a bucket this name is for the attributes of a directory: exclude it")
            key, data = self._key(entry), entry.link if entry.is_symlink else entry.data
            await self._call(lambda store: store.put(key, data, attributes=_metadata(entry), use_multipart=False))

        await for_each(put, entries)

    async def put_large(self, entry: Entry, pieces: AsyncIterable[Buffer]) -> None:
        key, left, options = self._key(entry), aiter(pieces), dict[str, Any](attributes=_metadata(entry))
        token, failures = trio.lowlevel.current_trio_token(), list[OSError]()

        async def next_piece() -> Buffer | None:
            return await anext(left, None)

        def pulled() -> Iterator[Buffer]:
            try:
                while (piece := trio.from_thread.run(next_piece, trio_token=token)) is not None:
                    yield piece
            except OSError as error:
                failures.append(error)
                raise

        body: bytes | Iterator[Buffer] = pulled()
        if entry.size_bytes <= _PART_BYTES_MIN:
            body = b"".join([piece async for piece in left])
        options |= {
            "chunk_size": max(_PART_BYTES_MIN, entry.size_bytes // _PARTS_MAX),
            "max_concurrency": _PARTS_AT_A_TIME,
        }
        try:
            await self._call(lambda store: store.put(key, body, **options), is_repeatable=isinstance(body, bytes))
        finally:
            for failure in failures:
                raise failure

    async def make_directory(self, entry: Entry) -> None:
        if entry.mode & PLAIN_DIRECTORY != PLAIN_DIRECTORY:  # an interrupted upload is private, too
            await self.set_attributes(entry)

    async def set_attributes(self, entry: Entry) -> None:
        assert entry.is_dir
        key = self._key(entry)
        await self._call(lambda store: store.put(key, b"", attributes=_metadata(entry), use_multipart=False))

    async def remove(self, entry: Entry) -> None:
        key = self._key(entry)
        with suppress(FileNotFoundError):
            await self._call(lambda store: store.delete(key))


def _metadata(entry: Entry) -> dict[str, str]:
    metadata = {"mtime": f"{Decimal(entry.mtime_ns).scaleb(-9):f}", "mode": f"{entry.mode:o}"}
    if entry.owner is not None:
        metadata |= {"uid": str(entry.owner[0]), "gid": str(entry.owner[1])}
    elif entry.group is not None:
        metadata["gid"] = str(entry.group)
    if entry.xattrs:
        metadata["xattrs"] = msgspec.json.encode(entry.xattrs).decode()
    return metadata


def _take_metadata(entry: Entry, answer: Any) -> None:
    """Other programs use the same keys in other forms: such values are ignored. Raises OSError."""
    if answer.meta["size"] != entry.size_bytes:
        raise changed_meanwhile()
    entry.etag, entry.is_described = answer.meta["e_tag"], True
    mtime, mode, uid, gid, xattrs = (
        answer.attributes.get(key, "") for key in ("mtime", "mode", "uid", "gid", "xattrs")
    )
    if re.fullmatch(r"-?[0-9]{1,10}(\.[0-9]{1,9})?", mtime):
        entry.mtime_ns = int(Decimal(mtime).scaleb(9))
    if re.fullmatch(r"10[0-7]{4}", mode) or (mode == "120777" and entry.size_bytes <= SMALL_BYTES):
        entry.mode = int(mode, 8)
    if re.fullmatch(r"[0-9]{1,10} [0-9]{1,10}", f"{uid} {gid}"):
        entry.owner = int(uid), int(gid)
    elif not uid and re.fullmatch(r"[0-9]{1,10}", gid) and int(gid) < 0xFFFF_FFFF:
        entry.group = int(gid)
    with suppress(msgspec.DecodeError):
        found = msgspec.json.decode(xattrs or "{}", type=dict[bytes, bytes])
        entry.xattrs = {name: value for name, value in found.items() if is_copied(name)}
    check_attributes(entry)
    if entry.size_bytes:
        return
    given = {key.lower(): value.lower() for key, value in answer.attributes.items()}
    if entry.name == _RECORD and re.fullmatch(r"4[0-7]{4}", mode):
        entry.path, entry.mode, entry.etag = entry.parent, int(mode, 8), entry.etag or ""
    elif given.get("hdi_isfolder") == "true" or given.get("content-type", "").startswith(_DIRECTORY_TYPES):
        entry.mode, entry.is_described = PLAIN_DIRECTORY, False  # a marker of blobfuse, Data Lake, s3fs or Swift
