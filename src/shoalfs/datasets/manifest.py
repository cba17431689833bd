"""The header and the manifest of an image: which files a version has, and where their bytes are.

docs/internals/formats.md has the layout. Entries are numbered in the order of their keys, and have rows of a fixed
size, so a manifest is searched where it lies. Any user can write an image: every function here raises BadImage for
bytes that the writer would not have produced.
"""

import errno
import hashlib
import mmap
import os
import stat
import struct
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from operator import lt, sub
from typing import Final, NamedTuple, Self

from shoalfs.base.limits import NAME_BYTES_MAX, PATH_BYTES_MAX

BLOCK: Final = 4096
BLOCKS_MAX: Final = (1 << 32) - 1  # EROFS has block numbers of 32 bits
ENTRIES_MAX: Final = 100_000_000
PAGE_ENTRIES: Final = 1024  # handled together, a column at a time: several times as fast as one by one

DIRECTORY: Final = stat.S_IFDIR | 0o555
FILE: Final = stat.S_IFREG | 0o444
PROGRAM: Final = stat.S_IFREG | 0o555
SYMLINK: Final = stat.S_IFLNK | 0o777
NO_BYTES: Final = hashlib.sha256().digest()
LEADS_NOWHERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)  # errors of a path

CONTENT: Final = struct.Struct("<QHQ32s")  # end of the key, mode, size, SHA-256
PLACE: Final = struct.Struct("<Iq")  # first block, stamp
_KEY_END: Final = struct.Struct("<Q")
_HEADER: Final = struct.Struct("<8s32s32s8Q")
_MAGIC: Final = b"shoalds1"
_SYMLINKS_MAX: Final = 40  # MAXSYMLINKS of Linux


class BadImage(OSError):
    def __init__(self, problem: str) -> None:
        super().__init__(errno.EUCLEAN, problem)

    def __reduce__(self) -> tuple[type[OSError], tuple[object, ...]]:
        return OSError, (self.errno, self.strerror, self.filename)


def blocks_of(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK)


def key_of(path: bytes) -> bytes:
    """Directory, NUL, name: so the entries of a directory are neighbours. The root's path and key are empty."""
    directory, _, name = path.rpartition(b"/")
    return directory + b"\0" + name if path else b""


def path_of(key: bytes) -> bytes:
    return key.removeprefix(b"\0").replace(b"\0", b"/")


def names_in(keys: Sequence[bytes]) -> list[bytes]:
    """Return the names in the keys of one directory."""
    return list(map(bytes.removeprefix, keys, repeat(keys[0].partition(b"\0")[0] + b"\0"))) if keys else []


def is_path(path: bytes) -> bool:
    """Whether it leads down from the root, and is the only spelling of that."""
    return len(path) <= PATH_BYTES_MAX and _are_names(path.split(b"/"))


def _are_names(names: Sequence[bytes]) -> bool:
    letters = b"".join(names)
    is_plain = 0 not in letters and 0x2F not in letters and {b"", b".", b".."}.isdisjoint(names)
    return is_plain and max(map(len, names)) <= NAME_BYTES_MAX


def pages_of(numbers: range) -> Iterator[range]:
    return (numbers[at : at + PAGE_ENTRIES] for at in range(0, len(numbers), PAGE_ENTRIES))


class Header(NamedTuple):
    """The header of an image.

    ``digest`` names the version. ``files`` and ``size_bytes`` count regular files. ``live_blocks``: those before
    ``manifest_block`` that a file uses.
    """

    digest: bytes
    places_hash: bytes
    entries: int
    keys_bytes: int
    manifest_block: int
    live_blocks: int
    files: int
    size_bytes: int
    new_bytes: int  # stored for this version, and not shared with the one before
    created_s: int

    @classmethod
    def decode(cls, data: bytes, image_bytes: int) -> Self:
        if len(data) < _HEADER.size or not data.startswith(_MAGIC):
            raise BadImage("not the image of a data set, or that of a newer release")
        header = cls(*_HEADER.unpack_from(data)[1:])
        if not (
            0 < header.entries <= ENTRIES_MAX
            and header.keys_bytes <= header.entries * (PATH_BYTES_MAX + 1)
            and header.manifest_block > 0
            and header.index_block * BLOCK < image_bytes <= BLOCKS_MAX * BLOCK
            and header.created_s < 1 << 33
        ):
            raise BadImage("the header of the image is out of range")
        return header

    def encode(self) -> bytes:
        return _HEADER.pack(_MAGIC, *self)

    @property
    def manifest_bytes(self) -> int:
        return self.entries * (CONTENT.size + PLACE.size) + self.keys_bytes

    @property
    def index_block(self) -> int:
        return self.manifest_block + blocks_of(self.manifest_bytes)


class Row(NamedTuple):
    """An entry without its name. ``stamp`` identified the source's file and its state; 0: nothing did."""

    mode: int
    size_bytes: int
    sha256: bytes
    block: int
    stamp: int


class Columns(NamedTuple):
    """The modes, sizes and blocks in the rows of one page."""

    modes: Sequence[int]
    sizes_bytes: Sequence[int]
    blocks: Sequence[int]

    @classmethod
    def at(cls, data: bytes | mmap.mmap, places_at: int, page: range) -> Self:
        """Unpack the columns of a page, without checking them."""
        contents = _fields(data, 0, "8xHQ32x", page)
        return cls(contents[::2], contents[1::2], _fields(data, places_at, "I8x", page))


class Packed(NamedTuple):
    """Adjacent entries, as the three parts of a manifest have them."""

    contents: bytes
    keys: bytes
    places: bytes


def _fields(data: bytes | mmap.mmap, table_at: int, row: str, page: range) -> tuple[int, ...]:
    """Unpack one page of a table.

    ``row`` is the format of CONTENT or PLACE, with padding for the fields that are not wanted.
    """
    return struct.unpack_from("<" + row * len(page), data, table_at + page.start * struct.calcsize("<" + row))


def hash_prefix(sha256: bytes) -> int:
    return int.from_bytes(sha256[:8], "little")


def hashes_of(data: bytes | mmap.mmap, entries: int) -> tuple[bytes, bytes]:
    """The digest of a manifest, which covers contents and keys, and the hash of its places."""
    with memoryview(data) as view:
        cut = len(view) - entries * PLACE.size
        digest = hashlib.sha256(_KEY_END.pack(entries))
        digest.update(view[:cut])
        return digest.digest(), hashlib.sha256(view[cut:]).digest()


class Manifest:
    def __init__(self, header: Header, data: bytes | mmap.mmap) -> None:
        if len(data) != header.manifest_bytes or hashes_of(data, header.entries) != header[:2]:
            raise BadImage("the list of files does not match the digest of the image")
        self.header = header
        self.numbers = range(header.entries)
        self._data = data
        self._keys_at = header.entries * CONTENT.size
        self._places_at = self._keys_at + header.keys_bytes
        self._valid_rows = 0  # all before this one were checked

    def key(self, number: int) -> bytes:
        start = _KEY_END.unpack_from(self._data, (number - 1) * CONTENT.size)[0] if number else 0
        (end,) = _KEY_END.unpack_from(self._data, number * CONTENT.size)
        if not start <= end <= self.header.keys_bytes or end - start > PATH_BYTES_MAX + 1:
            raise BadImage(f"the name of entry {number} of the image is out of range")
        return self._data[self._keys_at + start : self._keys_at + end]

    def path(self, number: int) -> bytes:
        return path_of(self.key(number))

    def row(self, number: int) -> Row:
        _, mode, size_bytes, sha256 = CONTENT.unpack_from(self._data, number * CONTENT.size)
        block, stamp = PLACE.unpack_from(self._data, self._places_at + number * PLACE.size)
        if size_bytes:
            is_valid = mode in (FILE, PROGRAM) or (mode == SYMLINK and size_bytes <= PATH_BYTES_MAX)
            is_valid &= block > 0 and size_bytes <= (self.header.manifest_block - block) * BLOCK
        else:
            is_valid = mode in (FILE, PROGRAM, DIRECTORY) and not block and sha256 == NO_BYTES
        if not is_valid:
            raise BadImage(f"the mode, size or place of entry {number} of the image is out of range")
        return Row(mode, size_bytes, sha256, block, stamp)

    def keys(self, page: range) -> list[bytes]:
        """As :meth:`key` of each."""
        ends = [0] * (not page.start) + [*_fields(self._data, 0, "Q42x", range(max(0, page.start - 1), page.stop))]
        lengths = list(map(sub, ends[1:], ends, strict=False))
        formats = {length: f"{length}s" for length in set(lengths)}
        if not page or min(formats) < 0 or max(formats) > PATH_BYTES_MAX or ends[-1] > self.header.keys_bytes:
            return list(map(self.key, page))
        return [*struct.unpack_from("".join(map(formats.__getitem__, lengths)), self._data, self._keys_at + ends[0])]

    def columns(self, page: range) -> Columns:
        """As :meth:`row` of each."""
        found, end = Columns.at(self._data, self._places_at, page), self.header.manifest_block
        if page.stop > self._valid_rows:
            for number, mode, size_bytes, block in zip(page, *found, strict=True):
                if not (mode == FILE and block and 0 < size_bytes <= (end - block) * BLOCK):
                    self.row(number)  # it has the rules for all other entries
            if page.start <= self._valid_rows:
                self._valid_rows = page.stop
        return found

    def stamps(self, page: range) -> Sequence[int]:
        return _fields(self._data, self._places_at, "4xq", page)

    def hash_prefixes(self, page: range) -> Sequence[int]:
        return _fields(self._data, 0, "18xQ24x", page)

    def packed(self, page: range, keys_bytes: int) -> Packed:
        """Pack a page of entries for a manifest in which ``keys_bytes`` precede their keys.

        Only of entries below the root that were read.
        """
        (start,), (end,) = (_KEY_END.unpack_from(self._data, (at - 1) * CONTENT.size) for at in (page.start, page.stop))
        contents = self._data[page.start * CONTENT.size : page.stop * CONTENT.size]
        if shift := keys_bytes - start:  # one long addition moves the ends of all keys
            ones = int.from_bytes(CONTENT.pack(1, 0, 0, b"") * len(page), "little")
            contents = (int.from_bytes(contents, "little") + shift * ones).to_bytes(len(contents), "little")
        places = self._data[self._places_at + page.start * PLACE.size : self._places_at + page.stop * PLACE.size]
        return Packed(contents, self._data[self._keys_at + start : self._keys_at + end], places)

    def find(self, path: bytes) -> int | None:
        """The entry with exactly this path."""
        key = key_of(path)
        number = bisect_left(self.numbers, key, key=self.key)
        return number if number in self.numbers and self.key(number) == key else None

    def children(self, number: int) -> range:
        """The entries of a directory, in the order of their names."""
        path = self.path(number)
        first = bisect_left(self.numbers, path + b"\0", key=self.key)
        return range(first, bisect_left(self.numbers, path + b"\1", first, key=self.key))

    def check(self) -> array[int]:
        """Raise BadImage unless the entries are a tree. Returns the number of each entry's directory."""
        if self.key(0) or self.row(0).mode != DIRECTORY:
            raise BadImage("the image has no root")
        parents, before = array("I", [0]), b""
        for page in pages_of(self.numbers[1:]):
            keys, start = self.keys(page), 0
            if not all(map(lt, [before, *keys], keys, strict=False)):
                raise BadImage(f"a name among the entries {page[0]} to {page[-1]} is out of order")
            while start < len(keys):
                above, _, name = keys[start].partition(b"\0")
                parent = self.find(above) if not above or is_path(above) else None
                if parent is None or self.row(parent).mode != DIRECTORY:
                    raise BadImage(f"entry {page[start]} of the image is in no directory")
                end = bisect_left(keys, above + b"\1", start)
                if not name or not _are_names(names_in(keys[start:end])):
                    raise BadImage(f"a name among the entries {page[0]} to {page[-1]} is invalid")
                parents.extend(repeat(parent, end - start))
                start = end
            before = keys[-1]
        return parents

    def resolve(self, path: bytes, target_of: Callable[[Row], bytes], *, follow: bool = True) -> int:
        """The entry that a path leads to, as in the mounted image. A symlink that leaves the image leads nowhere.
        ``target_of`` reads a symlink. Raises OSError."""
        number = self.find(path.lstrip(b"/"))
        if number is not None and not (follow and self.row(number).mode == SYMLINK):
            return number
        left, number, links = path.split(b"/")[::-1], 0, 0
        while left:
            name, here = left.pop(), self.path(number)
            if self.row(number).mode != DIRECTORY:
                raise error_of(errno.ENOTDIR, path)
            if name in (b"", b"."):
                continue
            found = self.find(os.path.dirname(here) if name == b".." else os.path.join(here, name))
            if found is None or (name == b".." and not number):
                raise error_of(errno.ENOENT, path)
            if (row := self.row(found)).mode != SYMLINK or not (left or follow):
                number = found
            elif (links := links + 1) > _SYMLINKS_MAX:
                raise error_of(errno.ELOOP, path)
            elif (target := target_of(row)).startswith(b"/"):
                raise error_of(errno.ENOENT, path)
            else:
                left += target.split(b"/")[::-1]
        return number


def error_of(code: int, path: bytes | str) -> OSError:
    return OSError(code, os.strerror(code), os.fsdecode(path))


def differences(old: Manifest, new: Manifest) -> Iterator[tuple[str, bytes]]:
    """Each path that was "added", "removed" or "changed"."""
    one = other = 0
    while one in old.numbers or other in new.numbers:
        if other not in new.numbers or (one in old.numbers and old.key(one) < new.key(other)):
            yield "removed", old.path(one)
            one += 1
        elif one not in old.numbers or new.key(other) < old.key(one):
            yield "added", new.path(other)
            other += 1
        else:
            if old.row(one)[:3] != new.row(other)[:3]:
                yield "changed", new.path(other)
            one, other = one + 1, other + 1
