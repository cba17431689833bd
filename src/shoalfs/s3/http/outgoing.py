"""The answer to one request, as it is sent."""

import math
import os
import re
import time
from collections.abc import AsyncIterator, Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import KIB
from shoalfs.s3.http.slots import ConnectionSlot
from shoalfs.s3.limits import Limits
from shoalfs.s3.messages import Response

_JOINED_BYTES_MAX: Final = 64 * KIB  # up to here one copy is cheaper than another call of the kernel
_SLOW_BYTES: Final = 256 * KIB  # sent at a time: a client has the time of silence for each piece
_FAST_BYTES: Final = 2048 * KIB  # the same for one that took _PROVEN_BYTES, each piece within _FAST_S
_PROVEN_BYTES: Final = 8192 * KIB  # more than the buffers of a connection take by themselves
_FAST_S: Final = 0.05
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")  # a line feed would begin another header
_REASONS: Final = {status.value: status.phrase for status in HTTPStatus}
_WITHOUT_BODY: Final = (204, 304)


class AnswerBroken(Exception):
    """An answer ended before its end, so the connection can only be closed."""


class _Clock:
    """The value of Date, made once a second."""

    def __init__(self) -> None:
        self._second = 0
        self._text = ""

    def text(self) -> str:
        second = int(time.time())
        if second != self._second:
            self._second, self._text = second, formatdate(second, usegmt=True)
        return self._text


_clock: Final = _Clock()


def headers(response: Response, added: Mapping[str, str]) -> bytes:
    """Status line and headers. ``added`` are those that belong to the connection."""
    lines = [f"HTTP/1.1 {response.status} {_REASONS.get(response.status, '')}"]
    if response.length is not None and response.status not in _WITHOUT_BODY:
        lines.append(f"Content-Length: {response.length}")
    lines += [f"{name}: {value}" for part in (response.headers, added) for name, value in part.items()]
    lines += [f"Date: {_clock.text()}", "Server: shoalfs"]
    if _CONTROLS.search("".join(lines)):
        lines = [_CONTROLS.sub(" ", line) for line in lines]
    return ("\r\n".join(lines) + "\r\n\r\n").encode(errors="surrogateescape")


class Output:
    """Sends to one connection, which is ended if the client takes nothing any more. Raises AnswerBroken if an answer
    cannot be sent to its end."""

    def __init__(self, stream: trio.abc.Stream, limits: Limits, slot: ConnectionSlot) -> None:
        self._stream = stream
        self._limits = limits
        self._slot = slot
        self._fast_bytes = 0  # taken since the last slow piece
        self._plain = stream.socket if isinstance(stream, trio.SocketStream) else None

    async def answer(self, response: Response, added: Mapping[str, str], *, is_head: bool) -> None:
        """Send ``response``, or only its headers. Without a length its body is in chunks if ``added`` says so, and
        otherwise continues until the connection ends."""
        head = headers(response, added)
        if is_head or response.status in _WITHOUT_BODY:
            await self._send(head)
        elif not isinstance(response.body, AsyncIterator):
            await self._send_together(head, response.body)
        elif "Transfer-Encoding" in added:
            await self._send_together(head, _chunk(await anext(response.body, b"")))
            async for piece in response.body:
                await self._send(_chunk(piece))
            await self._send(b"0\r\n\r\n")
        else:
            await self._send_pieces(head, response.body, response.length)

    async def _send_pieces(self, head: bytes, body: AsyncIterator[Buffer], length: int | None) -> None:
        first = await anext(body, b"")
        sent_bytes = len(first)
        if length is None or sent_bytes <= length:
            await self._send_together(head, first)
            async for piece in body:
                sent_bytes += len(piece)
                if length is not None and sent_bytes > length:
                    break
                await self._send(piece)
        if length is not None and sent_bytes != length:
            raise AnswerBroken(f"the body should have {length} bytes, and {sent_bytes} came")

    async def _send_together(self, head: bytes, body: Buffer) -> None:
        if len(body) <= _JOINED_BYTES_MAX:
            await self._send(self._send_now(head + body))
        else:
            await self._send(head)
            await self._send(body)

    def _send_now(self, data: bytes) -> bytes:
        """Write without waiting, and return what the kernel does not take.

        A small answer so saves a turn of the event loop; others get theirs when the next request is awaited.
        """
        if self._plain is None:
            return data
        try:
            return data[os.write(self._plain.fileno(), data) :]
        except OSError:
            return data  # the stream waits, or says what is wrong

    async def _send(self, data: Buffer) -> None:
        view = memoryview(data)
        while view:
            piece = view[: _FAST_BYTES if self._fast_bytes >= _PROVEN_BYTES else _SLOW_BYTES]
            self._slot.extend(self._limits.silence_s)
            began = trio.current_time()
            try:
                await self._stream.send_all(piece)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise AnswerBroken("the client is gone") from error
            view = view[len(piece) :]
            self._fast_bytes = self._fast_bytes + len(piece) if trio.current_time() - began < _FAST_S else 0
        self._slot.deadline = math.inf


def _chunk(piece: Buffer) -> bytes:
    return b"".join((b"%x\r\n" % len(piece), piece, b"\r\n")) if piece else b""
