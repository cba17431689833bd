"""Decompresses any number of streams in a row. Every byte must belong to a whole stream, or be a zero between two.

The file classes of the modules bz2 and lzma take a damaged later stream for the end of the file.
"""

import bz2
import errno
import lzma
import re
import zlib
from collections.abc import Iterator
from compression import zstd
from typing import Final, Protocol

from shoalfs.base.limits import MIB

_WINDOW_LOG_MAX: Final = 31  # that of `zstd --long=31`; xz writes dictionaries of up to 1.5 GiB
_MAGIC_BYTES: Final = 10
_MAGIC: Final = re.compile(
    rb"(?P<gzip>\x1f\x8b)|(?P<bzip2>BZh[1-9](?:1AY&SY|\x17rE8P\x90))|(?P<xz>\xfd7zXZ)"
    rb"|(?P<zstd>\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18)"  # pzstd begins with a skippable frame
    rb"|(?P<zip>PK\x03\x04)|(?P<lz4>\x04\x22\x4d\x18)|(?P<lzip>LZIP\x01)|(?P<lzop>\x89LZO)|(?P<compress>\x1f\x9d)"
)


class Damaged(Exception):
    """The input is cut short, or breaks the rules of its format."""


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...

    @property
    def unused_data(self) -> bytes: ...

    def decompress(self, data: bytes, /, max_length: int) -> bytes: ...


def decompressed(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Input that is not compressed passes through. No piece is empty, in or out. Raises Damaged and OSError."""
    data = _with_magic(b"", pieces)
    if data and not _MAGIC.match(data):
        yield data
        yield from pieces
        return
    while data:
        decompressor, errors = _decompressor(data)
        while not decompressor.eof:
            try:
                piece = decompressor.decompress(data, MIB)
            except errors as error:
                raise Damaged(str(error)) from error
            data = getattr(decompressor, "unconsumed_tail", b"")  # only zlib hands input back
            if piece:
                yield piece
            elif not (decompressor.eof or data or (data := next(pieces, b""))):
                raise Damaged("a compressed stream is cut short")
        data = decompressor.unused_data.lstrip(b"\0")
        while not data and (piece := next(pieces, b"")):
            data = piece.lstrip(b"\0")
        data = _with_magic(data, pieces)


def _with_magic(data: bytes, pieces: Iterator[bytes]) -> bytes:
    while len(data) < _MAGIC_BYTES and (piece := next(pieces, b"")):
        data += piece
    return data


def _decompressor(data: bytes) -> tuple[_Decompressor, type[Exception]]:
    """A decompressor for the stream that begins with ``data``; and what it raises for damage."""
    if not (magic := _MAGIC.match(data)):
        raise Damaged("other bytes follow a compressed stream")
    match magic.lastgroup:
        case "gzip":
            return zlib.decompressobj(16 + zlib.MAX_WBITS), zlib.error
        case "bzip2":
            return bz2.BZ2Decompressor(), OSError
        case "xz":
            return lzma.LZMADecompressor(lzma.FORMAT_XZ, memlimit=1 << _WINDOW_LOG_MAX), lzma.LZMAError
        case "zstd":
            return _zstd()
    raise OSError(errno.EOPNOTSUPP, f"the format {magic.lastgroup} is not supported: unpack it first")


def _zstd() -> tuple[_Decompressor, type[Exception]]:
    return zstd.ZstdDecompressor(options={zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}), zstd.ZstdError
