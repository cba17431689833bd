"""The parts of an image that the kernel reads: superblock, directories and inodes of EROFS.

They follow from the manifest alone. So an image is checked by producing them again and comparing the bytes, and these
bytes are a stored format that never changes. The structures are those of Linux's fs/erofs/erofs_fs.h; only flat,
uncompressed inodes without attributes are used.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate, repeat
from typing import IO, Final

from shoalfs.base.limits import MIB
from shoalfs.datasets.manifest import (
    BLOCK,
    BLOCKS_MAX,
    DIRECTORY,
    FILE,
    PROGRAM,
    SYMLINK,
    BadImage,
    Columns,
    Manifest,
    blocks_of,
    names_in,
    pages_of,
)

_SUPERBLOCK_AT: Final = 1024
_MAGIC: Final = 0xE0F5E1E2
# magic, log2 of the block size, root, inodes, time, blocks, first block of the inodes, UUID
_SUPERBLOCK: Final = struct.Struct("<I8xBxHQQ4xII4x16s")
_COMPACT: Final = struct.Struct("<4xHHI4xII8x")  # mode, links, size, block, number
_EXTENDED: Final = struct.Struct("<H2xH2xQII8xQ4xI16x")  # 1, mode, size, block, number, time, links
_DIRENT: Final = struct.Struct("<QHBx")  # slot, offset of the name in the block, type
_TYPES: Final = {FILE: 1, PROGRAM: 1, DIRECTORY: 2, SYMLINK: 7}
ROOT_SLOT: Final = 2  # a slot is also the inode number, and readdir(3) skips the number 0


def kernel_parts(manifest: Manifest) -> Iterator[tuple[int, bytes]]:
    """Offsets in the image and the bytes there: all that follows the manifest, in order, then the first block."""
    index = _Index(manifest)
    offset, piece = manifest.header.index_block * BLOCK, bytearray()
    for part in index.parts():
        piece += part
        if len(piece) >= MIB:
            yield offset, bytes(piece)
            offset, piece = offset + len(piece), bytearray()
    yield offset, bytes(piece)
    yield 0, index.first_block()


class InodeTable:
    """The inodes of an image whose index was checked."""

    def __init__(self, image: IO[bytes]) -> None:
        image.seek(_SUPERBLOCK_AT)
        *_, end, first, _ = _SUPERBLOCK.unpack(image.read(_SUPERBLOCK.size))
        image.seek(first * BLOCK)
        self._data = image.read((end - first) * BLOCK)
        self.slots = range(len(self._data) // _COMPACT.size)

    def place(self, slot: int) -> tuple[int, int]:
        """Offset and size of a regular file below 4 GiB; zeros for any other slot."""
        mode, links, size_bytes, block, _ = _COMPACT.unpack_from(self._data, slot * _COMPACT.size)
        return (block * BLOCK, size_bytes) if links and mode in (FILE, PROGRAM) else (0, 0)


class _Index:
    """Directories and files from 4 GiB on have extended inodes, which take two slots and begin at an even one."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._parents = manifest.check()
        self._slots, self._types = array("I"), bytearray()
        self._next_block = manifest.header.index_block
        slot = ROOT_SLOT
        for rows in map(manifest.columns, pages_of(manifest.numbers)):
            self._types.extend(map(_TYPES.__getitem__, rows.modes))
            if DIRECTORY not in rows.modes and max(rows.sizes_bytes) < 1 << 32:
                self._slots.extend(range(slot, slot + len(rows.modes)))
                slot += len(rows.modes)
                continue
            for mode, size_bytes in zip(rows.modes, rows.sizes_bytes, strict=True):
                is_extended = mode == DIRECTORY or size_bytes >= 1 << 32
                slot += is_extended and slot % 2
                self._slots.append(slot)
                slot += 1 + is_extended
        self._slots.append(slot)
        self._inode_blocks = blocks_of(slot * _COMPACT.size)

    def parts(self) -> Iterator[bytes]:
        directories = array("Q")  # block, size and links of each
        for number, kind in enumerate(self._types):
            if kind == _TYPES[DIRECTORY]:
                children, first, size_bytes = self._manifest.children(number), self._next_block, 0
                for block in self._listing(number, children):
                    yield block.ljust(BLOCK, b"\0")
                    size_bytes = (self._next_block - first) * BLOCK + len(block)
                    self._next_block += 1
                directories.extend((first, size_bytes, 2 + self._types.count(kind, children.start, children.stop)))
        if self._next_block + self._inode_blocks > BLOCKS_MAX:
            raise BadImage("an image holds at most 16 TiB: divide the files among several data sets")
        yield from self._inodes(iter(directories))

    def _listing(self, number: int, children: range) -> Iterator[bytes]:
        """The kernel searches by halves, so the dots stand where they sort."""
        dots = [(b".", number), (b"..", self._parents[number])]
        names: list[bytes] = []
        entries: list[int] = []
        for page in pages_of(children) if children else [children]:
            names += names_in(self._manifest.keys(page))
            entries += page
            while dots and (page.stop == children.stop or dots[0][0] < names[-1]):
                name, entry = dots.pop(0)
                names.insert(at := bisect_left(names, name), name)
                entries.insert(at, entry)
            used, start = list(accumulate([_DIRENT.size + len(name) for name in names], initial=0)), 0
            while (end := bisect_right(used, used[start] + BLOCK) - 1) < len(names):
                yield self._block(names[start:end], entries[start:end])
                start = end
            del names[:start], entries[:start]  # the next page may add to the last block
        yield self._block(names, entries)

    def _block(self, names: list[bytes], entries: list[int]) -> bytes:
        offsets = accumulate(map(len, names), initial=_DIRENT.size * len(names))
        slots, types = [self._slots[one] for one in entries], [self._types[one] for one in entries]
        return b"".join([*map(_DIRENT.pack, slots, offsets, types, strict=False), *names])

    def _inodes(self, directories: Iterator[int]) -> Iterator[bytes]:
        yield bytes(ROOT_SLOT * _COMPACT.size)
        for page in pages_of(self._manifest.numbers):
            rows, slots = self._manifest.columns(page), range(self._slots[page.start], self._slots[page.stop])
            if len(slots) == len(page):  # none is extended, or followed by a gap
                yield b"".join(map(_COMPACT.pack, rows.modes, repeat(1), rows.sizes_bytes, rows.blocks, slots))
            else:
                yield b"".join(self._mixed_inodes(page, rows, directories))
        yield bytes(-self._slots[-1] * _COMPACT.size % BLOCK)

    def _mixed_inodes(self, page: range, rows: Columns, directories: Iterator[int]) -> Iterator[bytes]:
        for number, mode, size_bytes, first in zip(page, rows.modes, rows.sizes_bytes, rows.blocks, strict=True):
            slot, block, size, links = self._slots[number], first, size_bytes, 1
            if mode == DIRECTORY:
                block, size, links = next(directories), next(directories), next(directories)
            if mode == DIRECTORY or size_bytes >= 1 << 32:
                inode = _EXTENDED.pack(1, mode, size, block, slot, self._manifest.header.created_s, links)
            else:
                inode = _COMPACT.pack(mode, links, size, block, slot)
            yield inode.ljust((self._slots[number + 1] - slot) * _COMPACT.size, b"\0")

    def first_block(self) -> bytes:
        """Call this after :meth:`parts`."""
        header, blocks = self._manifest.header, self._next_block + self._inode_blocks
        superblock = _SUPERBLOCK.pack(
            _MAGIC, 12, ROOT_SLOT, header.entries, header.created_s, blocks, self._next_block, header.digest
        )
        return (header.encode().ljust(_SUPERBLOCK_AT, b"\0") + superblock).ljust(BLOCK, b"\0")
