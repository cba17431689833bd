"""The aws-chunked encoding of a body: chunks, which may be signed, and headers behind them (the trailer).

    SIZE[;chunk-signature=SIGNATURE] CRLF data CRLF ... 0[;chunk-signature=SIGNATURE] CRLF [NAME:VALUE CRLF]... CRLF

It lies within what HTTP transfers, which may be in chunks of its own. Pure: bytes go in, events come out.
"""

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from shoalfs.s3.errors import Code, S3Error

LINE_BYTES_MAX: Final = 1024  # the first line of a chunk, or one header of the trailer
TRAILER_LINES_MAX: Final = 16

_FIRST_LINE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(?:;chunk-signature=([0-9a-f]{64}))?")
_HEADER: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+):[ \t]*([\x21-\xff](?:[\t\x20-\xff]*[\x21-\xff])?)?[ \t]*")
_SIGNATURE: Final = "x-amz-trailer-signature"


@dataclass(frozen=True, slots=True)
class ChunkStart:
    """A chunk begins. The one with ``size_bytes`` 0 is the last. ``signature`` is empty if it has none."""

    size_bytes: int
    signature: str


@dataclass(frozen=True, slots=True)
class Trailer:
    """The end of the body. Names are lower case."""

    headers: Mapping[str, str]
    signature: str

    @property
    def signed_text(self) -> bytes:
        text = "".join(f"{name}:{value}\n" for name, value in sorted(self.headers.items()))
        return text.encode(errors="surrogateescape")


Event = ChunkStart | memoryview | Trailer


class _State(enum.Enum):
    FIRST_LINE = enum.auto()
    DATA = enum.auto()
    AFTER_DATA = enum.auto()
    TRAILER = enum.auto()
    END = enum.auto()


class ChunkedDecoder:
    """Decodes one body, of which pieces of any length come. Raises S3Error if it is not in this encoding."""

    def __init__(self) -> None:
        self._state = _State.FIRST_LINE
        self._line = b""  # what has come of the present line
        self._left_bytes = 0  # of the present chunk
        self._headers: dict[str, str] = {}

    def feed(self, piece: bytes) -> list[Event]:
        """What has come. Data is not copied: it refers to ``piece``."""
        events: list[Event] = []
        view, at = memoryview(piece), 0
        while at < len(piece):
            if self._state is _State.DATA:
                data = view[at : at + self._left_bytes]
                events.append(data)
                at += len(data)
                self._left_bytes -= len(data)
                if not self._left_bytes:
                    self._state = _State.AFTER_DATA
                continue
            end = piece.find(b"\n", at, at + LINE_BYTES_MAX + 1)
            self._line += piece[at : end + 1] if end >= 0 else piece[at : at + LINE_BYTES_MAX + 1]
            if len(self._line) > LINE_BYTES_MAX or self._state is _State.END:
                raise _malformed(
                    "a line is too long" if self._state is not _State.END else "it continues after its end"
                )
            if end < 0:
                break
            at = end + 1
            line, self._line = self._line, b""
            if not line.endswith(b"\r\n"):
                raise _malformed("a line does not end with CR LF")
            event = self._take(line[:-2])
            if event is not None:
                events.append(event)
        return events

    def finish(self) -> list[Event]:
        """End the body, and return its last events. Raises S3Error if the body is not complete."""
        if self._state is _State.END:
            return []
        if self._state is _State.TRAILER and not self._line:  # some clients leave the last, empty line out
            return [self._end()]
        raise S3Error(Code.IncompleteBody)

    def _take(self, line: bytes) -> Event | None:
        if self._state is _State.FIRST_LINE:
            return self._begin_chunk(line)
        if self._state is _State.AFTER_DATA:
            if line:
                raise _malformed("a chunk is longer than it says")
            self._state = _State.FIRST_LINE
            return None
        if not line:
            return self._end()
        found = _HEADER.fullmatch(line)
        if found is None or len(self._headers) == TRAILER_LINES_MAX:
            raise _malformed("the trailer is wrong or too long")
        name, value = found[1].decode().lower(), (found[2] or b"").decode(errors="surrogateescape")
        if name in self._headers:
            raise _malformed(f"{name} comes twice in the trailer")
        self._headers[name] = value
        return None

    def _begin_chunk(self, line: bytes) -> ChunkStart:
        found = _FIRST_LINE.fullmatch(line)
        if found is None:
            raise _malformed("a chunk does not begin with its size")
        self._left_bytes = int(found[1], 16)
        self._state = _State.DATA if self._left_bytes else _State.TRAILER
        return ChunkStart(self._left_bytes, (found[2] or b"").decode())

    def _end(self) -> Trailer:
        self._state = _State.END
        signature = self._headers.pop(_SIGNATURE, "")
        return Trailer(self._headers, signature)


def _malformed(what: str) -> S3Error:
    return S3Error(Code.InvalidRequest, f"The body is not in aws-chunked encoding: {what}.")
