"""The connection's bytes: requests and their bodies, with time limits."""

from collections import deque
from typing import Final

import trio

from shoalfs.base.limits import KIB
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.http import head
from shoalfs.s3.http.head import Head
from shoalfs.s3.limits import HEAD_BYTES_MAX, Limits

PIECE_BYTES: Final = 4096 * KIB  # received at a time: a whole chunk, if the client is that far ahead
_HEAD_PIECE_BYTES: Final = 16 * KIB  # a buffer that is made for each request
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_END: Final = b"\r\n\r\n"
_SKIPPED_MAX: Final = 1024 * KIB


class Input:
    """Receives from one connection. What came behind a request is kept for the next one."""

    def __init__(self, stream: trio.abc.HalfCloseableStream, limits: Limits) -> None:
        self.stream = stream
        self.limits = limits
        self._ahead = b""

    async def wait(self) -> bool:
        """Wait until a request begins. False if the client has ended the connection."""
        self._ahead = self._ahead.lstrip(_END)  # some clients send an empty line behind a body
        while not self._ahead:
            received = await self.stream.receive_some(_HEAD_PIECE_BYTES)
            if not received:
                return False
            self._ahead = bytes(received).lstrip(_END)
        return True

    async def head(self) -> Head | None:
        """The next request. None if the client goes away before it is complete. Raises S3Error if it is wrong."""
        while (end := self._ahead.find(_END, 0, HEAD_BYTES_MAX)) < 0:
            if len(self._ahead) >= HEAD_BYTES_MAX:
                raise S3Error(Code.RequestHeaderSectionTooLarge, f"More than {HEAD_BYTES_MAX} bytes of headers.")
            received = await self.stream.receive_some(_HEAD_PIECE_BYTES)
            if not received:
                return None
            self._ahead += received
        text, self._ahead = self._ahead[: end + len(_END)], self._ahead[end + len(_END) :]
        return head.parse(text)

    async def piece(self, bytes_max: int = PIECE_BYTES) -> bytes:
        """The next bytes of a body, at most ``bytes_max``. Raises S3Error if none come."""
        if self._ahead:
            piece, self._ahead = self._ahead[:bytes_max], self._ahead[bytes_max:]
            return piece
        with trio.move_on_after(self.limits.silence_s):
            try:
                received = await self.stream.receive_some(min(bytes_max, PIECE_BYTES))
            except trio.BrokenResourceError:
                received = b""
            if not received:
                raise S3Error(Code.IncompleteBody)
            return bytes(received)
        raise S3Error(Code.RequestTimeout)

    async def discard(self) -> None:
        """Receive whatever comes until the client ends the connection. If it were closed before, the kernel would reset
        it because of unread bytes, and the client might never see the answer."""
        self._ahead = b""
        await self.stream.send_eof()  # nothing more will come from here
        with trio.move_on_after(self.limits.discard_s):
            while await self.stream.receive_some(PIECE_BYTES):
                pass


class Incoming:
    """The body of one request. ``nursery`` is the connection's, for tasks that go along with the body."""

    def __init__(self, source: Input, request: Head, nursery: trio.Nursery) -> None:
        self._source = source
        self.nursery = nursery
        self._chunks = request.chunks
        self._decoded: deque[bytes] = deque()
        self._left_bytes = request.size_bytes or 0
        self._is_awaited = request.expects_continue
        self._is_broken = False
        self.size_bytes = request.size_bytes  # None: not known before the end

    async def receive(self) -> bytes:
        """The next piece; empty at the end. Raises S3Error if the body is wrong, or the client is gone or silent."""
        try:
            return await self._next()
        except S3Error:
            self._is_broken = True
            raise

    async def _next(self) -> bytes:
        if self._is_awaited:  # also if nothing will come: some clients take an answer without it for two
            self._is_awaited = False
            await self._source.stream.send_all(_CONTINUE)
        if self.is_complete:
            return b""
        if self._chunks is None:
            piece = await self._source.piece(self._left_bytes)
            self._left_bytes -= len(piece)
            return piece
        while not self._decoded:
            self._decoded.extend(self._chunks.feed(await self._source.piece()))
            if self._chunks.is_complete and not self._decoded:
                return b""
        return self._decoded.popleft()

    @property
    def is_complete(self) -> bool:
        if self._chunks is None:
            return not self._left_bytes
        return self._chunks.is_complete and not self._decoded

    @property
    def ends_connection(self) -> bool:
        """Whether no other request can follow: part of it is lost, or much of this body is left, or the client may or
        may not send a body for which it got no 100 Continue."""
        if self._is_broken or self._is_awaited or (self._chunks is not None and self._chunks.has_more):
            return True
        return not self.is_complete and self._left_bytes > _SKIPPED_MAX

    async def skip(self) -> None:
        """Discard the unread rest of the body, if it is small, so that another request can follow."""
        skipped_bytes = 0
        while not self.ends_connection and skipped_bytes <= _SKIPPED_MAX and (piece := await self.receive()):
            skipped_bytes += len(piece)
