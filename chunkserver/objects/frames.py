"""Compression of data objects, such that any range can be read without the rest. Pure: bytes in, values out.

Each FRAME_BYTES of the plain object become one zstd frame, and the frames stand one after the other: ``zstd -d`` gives
the plain object. Positions in the index and in headers are always those of the plain object. Where the frames begin is
stored with the heads (heads.py).

No decompression yields more bytes than its caller allows, whatever a frame says of itself.
"""

import io
from collections.abc import Sequence
from compression import zstd
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import KIB

FRAME_BYTES: Final = 256 * KIB
MAGIC: Final = b"\x28\xb5\x2f\xfd"  # of every zstd frame
_LEVEL: Final = 3
_SAVED_PERCENT_MIN: Final = 10  # less is not worth the processor time of every later read


def compress(plain: Buffer) -> tuple[Buffer, Sequence[int]]:
    """What to store, and its borders: where each frame begins, and where the last one ends. ``plain`` and no borders if
    compression does not pay."""
    view = memoryview(plain)
    packed, borders = bytearray(), [0]
    for start in range(0, len(view), FRAME_BYTES):
        packed += zstd.compress(view[start : start + FRAME_BYTES], _LEVEL)
        borders.append(len(packed))
    return (packed, borders) if 100 * len(packed) <= (100 - _SAVED_PERCENT_MIN) * len(plain) else (plain, ())


def stored_range(borders: Sequence[int], start: int, length: int) -> tuple[int, int]:
    """(offset, length) of the frames that have this range of the plain object."""
    begin, end = borders[start // FRAME_BYTES], borders[-(-(start + length) // FRAME_BYTES)]
    return begin, end - begin


def plain_range(stored: Buffer, start: int, length: int) -> memoryview:
    """Decompress a range from the bytes of its :func:`stored_range`. It is shorter, or wrong, if they are damaged."""
    skipped = start % FRAME_BYTES
    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: FRAME_BYTES.bit_length() - 1}
    try:
        with zstd.ZstdFile(io.BytesIO(stored), options=options) as reader:
            return memoryview(reader.read(skipped + length))[skipped:]
    except zstd.ZstdError, EOFError:
        return memoryview(b"")
