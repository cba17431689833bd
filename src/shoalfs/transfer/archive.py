"""Archives: tar files, plain or compressed, as a source that is read once from front to back."""

import errno
import os
import re
import stat
from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import partial
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB
from shoalfs.mds.messages import ACL_ACCESS
from shoalfs.transfer.compression import Damaged, decompressed
from shoalfs.transfer.entries import (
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
from shoalfs.transfer.tar_format import DIRECTORY, FILE, HARDLINK, SYMLINK, Member, TarReader, TrailingBytes

_XATTR: Final = b"SCHILY.xattr."
_KINDS: Final = {
    FILE: stat.S_IFREG,
    HARDLINK: stat.S_IFREG,
    SYMLINK: stat.S_IFLNK,
    DIRECTORY: stat.S_IFDIR,
    b"3": stat.S_IFCHR,
    b"4": stat.S_IFBLK,
    b"6": stat.S_IFIFO,
}


class Archives(Source):
    """A source that reads tar files; the path "-" is the standard input. Each may hold several archives in a row."""

    is_stream = True

    def __init__(self, paths: Sequence[str]) -> None:
        self._path = ""
        self._pages = (page for path in paths for page in self._pages_of(path) if page)
        self._first_page: list[Entry] | None = None
        self._top: Entry | None = None
        self._large: Iterator[bytes] | None = None  # the bytes of the last entry of the present page

    async def describe_top(self) -> Entry | None:
        """Tar writes "./" first."""
        if not self._path:
            self._first_page = await self._next(self._pages)
        return self._top

    async def scan(self, wanted: Wanted) -> AsyncGenerator[list[Entry]]:
        while page := self._first_page or await self._next(self._pages):
            self._first_page = None
            yield page

    async def read(self, entry: Entry) -> AsyncGenerator[Buffer]:
        if entry.data is not None:
            yield entry.data
            return
        pieces, self._large = self._large, None
        assert pieces is not None
        while piece := await self._next(pieces):
            yield piece

    async def load(self, entries: Sequence[Entry]) -> None:
        assert all(entry.data is not None for entry in entries)

    async def _next[T](self, items: Iterator[T]) -> T | None:
        try:
            return await trio.to_thread.run_sync(lambda: next(items, None), abandon_on_cancel=True)
        except TrailingBytes as error:
            text = (
                f"{self._path}: the archive ends at byte {error}, and other bytes follow: if these are only padding, "
                f"pipe it, uncompressed, through `head -c {error}`, and name - instead; otherwise get a good copy"
            )
            raise OSError(errno.EINVAL, text) from error
        except Damaged as error:
            text = f"{self._path}: not a whole tar archive ({error!s:.120}): get a good copy, and repeat the command"
            raise OSError(errno.EINVAL, text) from error
        except OSError as error:
            error.filename = self._path
            raise

    def _pages_of(self, path: str) -> Iterator[list[Entry]]:
        self._path, page, size_bytes, position = path, [], 0, 0
        with open(0 if path == "-" else path, "rb", buffering=0, closefd=path != "-") as file:
            reader = TarReader(decompressed(iter(partial(os.read, file.fileno(), MIB), b"")))
            for member in reader.members():
                entry, self._large = _entry(member), None
                self.is_partial |= member.is_partial
                if not entry.path and entry.is_dir:
                    self._top = None if entry.problem else entry
                    continue
                page.append(entry)
                size_bytes += entry.size_bytes + reader.position - position
                if member.kind == FILE and not entry.problem:
                    self._large = reader.contents(member, PIECE_BYTES)
                    if entry.size_bytes <= SMALL_BYTES:
                        entry.data, self._large = b"".join(self._large), None
                if self._large is not None or len(page) == PAGE_ENTRIES or size_bytes > 2 * PIECE_BYTES:
                    yield page
                    page, size_bytes = [], 0
                position = reader.position
        yield page


def _entry(member: Member) -> Entry:
    entry = Entry(member.name, _KINDS.get(member.kind, 0) | member.mode, member.size_bytes, member.mtime_ns)
    entry.owner = member.owner
    for key, value in member.records.items():
        if key.startswith(_XATTR) and is_copied(name := key.removeprefix(_XATTR)):
            entry.xattrs[name.replace(b"%3D", b"=").replace(b"%25", b"%")] = value
    if b"mask:" in (acl := member.records.get(b"SCHILY.acl.access", b"")) and ACL_ACCESS not in entry.xattrs:
        # The mode has the mask in place of the group's permissions, which may be fewer.
        group = b"".join(re.findall(rb"group::([rwx-]*)", acl))
        entry.mode &= ~sum(bit for letter, bit in zip(b"rwx", (0o40, 0o20, 0o10), strict=True) if letter not in group)
        entry.warning = "ACLs of `tar --acls` are left out: pack them with `tar --xattrs` instead"
    try:
        entry.path = checked_path(entry.path)
        if member.kind not in _KINDS:
            raise OSError(errno.EOPNOTSUPP, f"the member has the unknown type {chr(member.kind[0])!a}: exclude it")
        if member.kind in (SYMLINK, HARDLINK):
            entry.link = member.link if entry.is_symlink else checked_path(member.link)
        if not (entry.path or entry.is_dir) or (member.kind == HARDLINK and not entry.link):
            raise OSError(errno.EINVAL, "refused: the name is empty")
        check_attributes(entry)
    except OSError as error:
        entry.fail(error)
    return entry
