"""Permits: the leader's proof that the holder of a name may use a chunk, which a chunkserver can check. Pure.

A permit is two numbers and a keyed BLAKE2b hash. It has no end: chunks never change, their numbers are used once, and
a chunkserver knows which grants exist.

* Of one chunk, for reading: the serial of a grant, and 0. The hash covers name, serial and chunk.
* Of a range of sequence numbers that the name has reserved: its first number and its length. The hash covers the name
  and both.
"""

import hashlib
import hmac
import struct
from collections.abc import Mapping
from typing import Final

from shoalfs.base.ids import ChunkId, chunk_sequence

_HEAD: Final = struct.Struct(">QI")
_HASH_BYTES: Final = 16
_CHUNK_BYTES: Final = 8
PERMIT_BYTES: Final = _HEAD.size + _HASH_BYTES


def of_chunk(key: bytes, name: str, serial: int, chunk: ChunkId) -> bytes:
    return _signed(key, name, _HEAD.pack(serial, 0), chunk)


def of_range(key: bytes, name: str, first_sequence: int, count: int) -> bytes:
    assert count > 0
    return _signed(key, name, _HEAD.pack(first_sequence, count), ChunkId(0))


def allows(key: bytes, name: str, serials: Mapping[int, bool], permit: bytes, chunk: ChunkId, *, writes: bool) -> bool:
    """Whether a permit proves that ``name`` may read, or write, the chunk.

    ``serials`` has the present grants of the name, each with whether it is for writing.
    """
    if len(permit) != PERMIT_BYTES or not serials or not 0 <= chunk < 1 << 8 * _CHUNK_BYTES:
        return False
    number, count = _HEAD.unpack_from(permit)
    if not count:
        return not writes and number in serials and hmac.compare_digest(permit, of_chunk(key, name, number, chunk))
    if not number <= chunk_sequence(chunk) < number + count or (writes and not any(serials.values())):
        return False
    return hmac.compare_digest(permit, of_range(key, name, number, count))


def _signed(key: bytes, name: str, head: bytes, chunk: ChunkId) -> bytes:
    signed = head + chunk.to_bytes(_CHUNK_BYTES, "big") + name.encode()
    return head + hashlib.blake2b(signed, key=key, digest_size=_HASH_BYTES).digest()
