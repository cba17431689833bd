"""Archives: tar files, plain or compressed, as a source that is read once from front to back.

The module tarfile takes a damaged or missing header for the end of the archive, and reads extended headers of any
length. Here both are errors.
"""

import bz2
import errno
import gzip
import io
import lzma
import os
import stat
import tarfile
import zlib
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from decimal import Decimal
from typing import IO, Any, Final, TypeVar, cast

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, MIB
from shoalfs.client.transfer.entries import (
    PAGE_ENTRIES,
    PIECE_BYTES,
    SMALL_BYTES,
    Entry,
    Source,
    Wanted,
    check_attributes,
    checked_path,
    is_copied,
)

T = TypeVar("T")

_HEADERS_BYTES_MAX: Final = 4 * MIB  # of one member, with its long names, attributes and map of holes
_XATTR: Final = "SCHILY.xattr."
_DAMAGE: Final = (
    *(tarfile.TarError, EOFError, zlib.error, lzma.LZMAError),
    *(ValueError, ArithmeticError, IndexError, RecursionError),  # tarfile's own, for odd extended headers
)


class Archives(Source):
    """``paths``: "-" is the standard input. Each may hold several archives in a row."""

    is_stream = True

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths
        self._path = ""
        self._large: IO[bytes] | None = None  # the bytes of the last entry of the present page

    async def scan(self, wanted: Wanted) -> AsyncGenerator[list[Entry], None]:
        for path in self._paths:
            self._path, pages = path, self._pages()
            while page := await self._in_thread(next, pages, None):
                yield page

    async def read(self, entry: Entry) -> AsyncGenerator[Buffer, None]:
        if entry.data is not None:
            yield entry.data
            return
        assert self._large is not None
        while piece := await self._in_thread(self._large.read, PIECE_BYTES):
            yield piece

    async def load(self, entries: Sequence[Entry]) -> None:
        assert all(entry.data is not None for entry in entries)

    async def _in_thread(self, call: Callable[..., T], *arguments: object) -> T:
        try:
            return await trio.to_thread.run_sync(call, *arguments, abandon_on_cancel=True)
        except (OSError, *_DAMAGE) as error:
            if isinstance(error, OSError) and error.errno:
                raise
            remedy = "get a good copy, and repeat with --verify"  # a checksum at the end may be the first sign
            raise OSError(errno.EINVAL, f"{self._path}: not a whole tar archive ({error!s:.100}): {remedy}") from error

    def _pages(self) -> Generator[list[Entry], None, None]:
        page, size_bytes = [], 0
        with _decompressed(self._path) as stream:
            for archive, member in _members(stream):
                entry = _entry(member)
                if not entry.path and entry.is_dir:
                    continue
                page.append(entry)
                size_bytes += entry.size_bytes + member.offset_data - member.offset
                self._large = archive.extractfile(member) if member.isreg() and not entry.problem else None
                if self._large is not None and entry.size_bytes <= SMALL_BYTES:
                    entry.data, self._large = self._large.read(entry.size_bytes), None
                if self._large is not None or len(page) == PAGE_ENTRIES or size_bytes > 2 * PIECE_BYTES:
                    yield page
                    page, size_bytes = [], 0
        yield page


class _Forward:
    """A stream for tarfile, which may seek ahead. ``budget_bytes``: how much more may be read; None: any amount."""

    def __init__(self, read: Callable[[int], bytes], head: bytes = b"") -> None:
        self._read = read
        self._head = io.BytesIO(head)
        self._position = 0
        self.budget_bytes: int | None = None

    def read(self, size_bytes: int) -> bytes:
        if self.budget_bytes is not None:
            self.budget_bytes -= size_bytes
        if size_bytes < 0 or (self.budget_bytes or 0) < 0:
            raise tarfile.ReadError("the headers of a member are too long")
        data = self._head.read(size_bytes)
        data += self._read(size_bytes - len(data))
        self._position += len(data)
        return data

    def tell(self) -> int:
        return self._position

    def seekable(self) -> bool:
        return False

    def seek(self, position: int) -> None:
        while self._position != position:
            if position < self._position or not self.read(min(position - self._position, PIECE_BYTES)):
                raise tarfile.ReadError("unexpected end of data")


@contextmanager
def _decompressed(path: str) -> Iterator[_Forward]:
    with open(0 if path == "-" else path, "rb", buffering=MIB, closefd=path != "-") as file:
        head = file.read(10)
        raw: Any = _Forward(file.read, head)
        if head.startswith(b"\x1f\x8b"):
            yield _Forward(gzip.GzipFile(fileobj=raw, mode="rb").read)
        elif head.startswith(b"BZh") and head.endswith(b"1AY&SY"):
            yield _Forward(bz2.BZ2File(raw).read)
        elif head.startswith(b"\xfd7zXZ"):
            yield _Forward(lzma.LZMAFile(raw).read)  # noqa: SIM115 - it owns no descriptor
        elif head.startswith((b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")):  # pzstd begins with a skippable frame
            yield _Forward(_zstd(raw, path))
        else:
            yield raw


def _zstd(raw: Any, path: str) -> Callable[[int], bytes]:
    try:
        import zstandard
    except ImportError:
        raise OSError(errno.ENOPKG, "zstd needs the package zstandard: pip install 'shoalfs[objects]'", path) from None
    reader = zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True)

    def read(size_bytes: int) -> bytes:
        try:
            return reader.read(size_bytes)
        except zstandard.ZstdError as error:
            raise tarfile.ReadError(str(error)) from error

    return read


def _members(stream: _Forward) -> Iterator[tuple[tarfile.TarFile, tarfile.TarInfo]]:
    """Reads to the very end, where a compressed stream has its checksum."""
    has_ended = False

    class Strict(tarfile.TarInfo):
        @classmethod
        def fromtarfile(cls, archive: tarfile.TarFile) -> "Strict":
            nonlocal has_ended
            may_end, has_ended, is_first = has_ended, False, stream.budget_bytes is None
            if is_first:  # extended headers call this again for the header that follows
                stream.budget_bytes = _HEADERS_BYTES_MAX
            try:
                return super().fromtarfile(archive)
            except tarfile.HeaderError as error:
                has_ended = type(error).__name__ == "EOFHeaderError"
                if has_ended or (may_end and type(error).__name__ == "EmptyHeaderError"):
                    raise
                raise tarfile.ReadError(f"{error} at byte {archive.offset}") from None
            finally:
                if is_first:
                    stream.budget_bytes = None

    archive = tarfile.TarFile(fileobj=cast("IO[bytes]", stream), tarinfo=Strict, ignore_zeros=True)
    while (member := archive.next()) is not None:
        cast("Any", archive).members.clear()  # or memory would grow with the archive
        if not 0 <= member.size <= FILE_SIZE_BYTES_MAX:
            raise tarfile.ReadError(f"invalid size at byte {member.offset}")
        yield archive, member


def _entry(member: tarfile.TarInfo) -> Entry:
    is_file = member.isreg() or member.islnk()
    kind = stat.S_IFREG if is_file else stat.S_IFDIR if member.isdir() else stat.S_IFLNK if member.issym() else 0
    entry = Entry(os.fsencode(member.name), kind | member.mode & 0o7777, member.size if member.isreg() else 0)
    seconds = Decimal(member.pax_headers.get("mtime", member.mtime))  # tarfile's float has no nanoseconds
    entry.mtime_ns = int(seconds.min(10**10).max(-(10**10)).scaleb(9))
    entry.owner = member.uid, member.gid
    for key, value in member.pax_headers.items():
        if key.startswith(_XATTR) and is_copied(name := os.fsencode(key.removeprefix(_XATTR))):
            entry.xattrs[name] = value.encode("utf-8", "surrogateescape")
    try:
        entry.path = checked_path(entry.path)
        if member.issym() or member.islnk():
            entry.link = os.fsencode(member.linkname) if member.issym() else checked_path(os.fsencode(member.linkname))
        if not (entry.path or entry.is_dir) or (member.islnk() and not entry.link):
            raise OSError(errno.EINVAL, "refused: the name is empty")
        check_attributes(entry)
    except OSError as error:
        entry.fail(error)
    return entry
