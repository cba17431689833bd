"""The parts of an image that the kernel reads: superblock, directories and inodes of EROFS. Pure.

They follow from the manifest alone. So an image is checked by producing them again and comparing the bytes, and these
bytes are a stored format that never changes. The structures are those of Linux's fs/erofs/erofs_fs.h; only flat,
uncompressed inodes without attributes are used.
"""

import heapq
import struct
from array import array
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Final

from shoalfs.base.limits import MIB
from shoalfs.client.datasets.manifest import (
    BLOCK,
    BLOCKS_MAX,
    DIRECTORY,
    FILE,
    PROGRAM,
    SYMLINK,
    BadImage,
    Manifest,
    blocks_of,
)

_SUPERBLOCK_AT: Final = 1024
_MAGIC: Final = 0xE0F5E1E2
# magic, log2 of the block size, root, inodes, time, blocks, first block of the inodes, UUID
_SUPERBLOCK: Final = struct.Struct("<I8xBxHQQ4xII4x16s")
_COMPACT: Final = struct.Struct("<4xHHI4xII8x")  # mode, links, size, block, number
_EXTENDED: Final = struct.Struct("<H2xH2xQII8xQ4xI16x")  # 1, mode, size, block, number, time, links
_DIRENT: Final = struct.Struct("<QHBx")  # slot, offset of the name in the block, type
_TYPES: Final = {FILE: 1, PROGRAM: 1, DIRECTORY: 2, SYMLINK: 7}
_ROOT_SLOT: Final = 2  # a slot is also the inode number, and readdir(3) skips the number 0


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


class _Index:
    """Directories and files from 4 GiB on have extended inodes, which take two slots and begin at an even one."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._parents = manifest.check()
        self._slots, self._types = array("I"), bytearray()
        self._next_block = manifest.header.index_block
        slot = _ROOT_SLOT
        for row in map(manifest.row, manifest.numbers):
            is_extended = row.mode == DIRECTORY or row.size_bytes >= 1 << 32
            slot += is_extended and slot % 2
            self._slots.append(slot)
            self._types.append(_TYPES[row.mode])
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
        names = ((self._manifest.key(child).partition(b"\0")[2], child) for child in children)
        entries: dict[bytes, int] = {}
        used = 0
        for name, entry in heapq.merge([(b".", number), (b"..", self._parents[number])], names):
            if used + _DIRENT.size + len(name) > BLOCK:
                yield self._block(entries)
                entries, used = {}, 0
            entries[name] = entry
            used += _DIRENT.size + len(name)
        yield self._block(entries)

    def _block(self, entries: dict[bytes, int]) -> bytes:
        offsets: Iterable[int] = accumulate(map(len, entries), initial=_DIRENT.size * len(entries))
        places = zip(entries.values(), offsets, strict=False)
        return b"".join([*(_DIRENT.pack(self._slots[one], at, self._types[one]) for one, at in places), *entries])

    def _inodes(self, directories: Iterator[int]) -> Iterator[bytes]:
        yield bytes(_ROOT_SLOT * _COMPACT.size)
        rows = self._manifest.unchecked_rows()  # the constructor has checked each
        for number, ((_, mode, size_bytes, _), place) in enumerate(rows):
            slot, block, size, links = self._slots[number], place[0], size_bytes, 1
            if mode == DIRECTORY:
                block, size, links = next(directories), next(directories), next(directories)
            if mode == DIRECTORY or size_bytes >= 1 << 32:
                inode = _EXTENDED.pack(1, mode, size, block, slot, self._manifest.header.created_s, links)
            else:
                inode = _COMPACT.pack(mode, links, size, block, slot)
            yield inode.ljust((self._slots[number + 1] - slot) * _COMPACT.size, b"\0")
        yield bytes(-self._slots[-1] * _COMPACT.size % BLOCK)

    def first_block(self) -> bytes:
        """Call this after :meth:`parts`."""
        header, blocks = self._manifest.header, self._next_block + self._inode_blocks
        superblock = _SUPERBLOCK.pack(
            _MAGIC, 12, _ROOT_SLOT, header.entries, header.created_s, blocks, self._next_block, header.digest
        )
        return (header.encode().ljust(_SUPERBLOCK_AT, b"\0") + superblock).ljust(BLOCK, b"\0")
