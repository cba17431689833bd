"""How a chunk is divided into fragments, and which hashes verify them. Pure.

:mod:`~shoalfs.base.erasure` computes them. In a pool of k data and m parity fragments, a chunk of n bytes has
k + m fragments of f = n / k bytes, rounded up. Fragment i < k has the chunk's bytes from i * f on, filled up with
zeros; the m others are computed from those. Fragment i of every chunk of a group is on the target at place i of the
group, under the chunk's number.

The list of their hashes verifies them: 16 bytes each, in order of place. Each is the hash that a chunk with these bytes
would have. The list is in the extent, and the chunk's hash is the hash of the list, so a client that trusts the extent
needs to trust no target. Each target stores the same list beside its fragment, with all else that is needed to make a
chunk of fragments (:class:`Fragment`). Only a rescue without metadata uses that.
"""

from collections.abc import Iterator

from shoalfs.base.checksum import CHUNK_HASH_BYTES, chunk_hash
from shoalfs.base.limits import CHUNK_BYTES_MAX, FRAGMENTS_MAX
from shoalfs.base.method import Message


class Fragment(Message, frozen=True):
    """One fragment of a chunk: its place among the ``data`` and ``parity`` ones, the chunk's length, and the hashes of
    all fragments."""

    place: int
    data: int
    parity: int
    chunk_bytes: int
    hashes: bytes

    @property
    def hash(self) -> bytes:
        return fragment_hash(self.hashes, self.place)

    @property
    def chunk_hash(self) -> bytes:
        return chunk_hash(self.hashes)

    def fits(self, payload_bytes: int) -> bool:
        """Whether the numbers fit each other, and a fragment of this length."""
        width = self.data + self.parity
        if not (self.data > 1 and self.parity > 0 and width <= FRAGMENTS_MAX and 0 <= self.place < width):
            return False
        lengths = len(self.hashes) == width * CHUNK_HASH_BYTES and 0 < self.chunk_bytes <= CHUNK_BYTES_MAX
        return lengths and fragment_bytes(self.chunk_bytes, self.data) == payload_bytes


def fragment_bytes(chunk_bytes: int, data: int) -> int:
    """The length of each fragment."""
    return -(-chunk_bytes // data)


def fragment_hash(fragments: bytes, place: int) -> bytes:
    """The hash of the fragment at ``place``, from the list of all hashes."""
    return fragments[place * CHUNK_HASH_BYTES : (place + 1) * CHUNK_HASH_BYTES]


def cut(start: int, end: int, each_bytes: int) -> Iterator[tuple[int, int, int]]:
    """Where the bytes [start, end) of a chunk are: (place, offset in the fragment, length), in order."""
    while start < end:
        place, offset = divmod(start, each_bytes)
        length = min(end - start, each_bytes - offset)
        yield place, offset, length
        start += length
