"""The body of a request: decoded and verified while an operation reads it.

Hashing takes longer than receiving. So a large body is hashed in threads, beside the operation that stores it: at most
a few pieces behind. Its end comes only when all digests are there and right.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from functools import cached_property, partial
from hashlib import md5, sha256
from typing import Final, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import KIB
from shoalfs.fs.base.gather import all_of
from shoalfs.s3 import checksums, signatures
from shoalfs.s3.chunked_body import ChunkedDecoder, ChunkStart, Event, Trailer
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Checksum
from shoalfs.s3.signatures import ChunkSignatures

_ASIDE_BYTES: Final = 64 * KIB  # so much at a time is hashed in threads
_AT_ONCE_BYTES: Final = 256 * KIB  # a body up to this size is hashed at its end: threads would take longer
_BEHIND: Final = 1  # pieces that may wait for that

_IN_CHUNKS: Final = (
    signatures.SIGNED_CHUNKS,
    signatures.SIGNED_CHUNKS_TRAILER,
    signatures.UNSIGNED_CHUNKS_TRAILER,
)


class BodySource(Protocol):
    """Where the bytes of a body come from: the connection, or the file of a form."""

    nursery: trio.Nursery  # for tasks that go along with the body
    size_bytes: int | None  # None: not known before the end

    async def receive(self) -> bytes:
        """The next piece; empty at the end. Raises S3Error."""


class Digests:
    """What the client said of a body, and what it is. Without I/O; raises S3Error where they differ."""

    def __init__(self, headers: Mapping[str, str], payload: str, chain: ChunkSignatures | None) -> None:
        """Prepare the digests that the request's headers ask for.

        ``payload`` is x-amz-content-sha256; ``chain`` verifies signed chunks.
        """
        self._md5 = md5(usedforsecurity=False)
        self._wanted_md5 = checksums.content_md5(headers)
        self._sha256 = sha256() if signatures.is_digest(payload) else None
        self._payload = payload
        self._chain = chain
        self._chunk = ""  # the signature of the chunk in progress
        self._chunk_sha256 = sha256()
        self._sent = checksums.sent(headers)
        self._trailing = _trailing(headers, self._sent)
        algorithm = self._trailing or (self._sent.algorithm if self._sent else checksums.DEFAULT)
        self._algorithm = algorithm
        self._whole = checksums.ALGORITHMS[algorithm].new()

    @property
    def updates(self) -> list[Callable[[list[Event]], None]]:
        """The consumers of all events, each of which is worth a thread. A CRC takes a twentieth of the time of MD5."""
        if self._sha256 is None and self._chain is None and self._algorithm.startswith("CRC"):
            return [self.update]
        return [self.update_md5, self.update_others]

    def update(self, events: list[Event]) -> None:
        self.update_md5(events)
        self.update_others(events)

    def update_md5(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, memoryview):
                self._md5.update(event)

    def update_others(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, memoryview):
                self._whole.update(event)
                if self._sha256 is not None:
                    self._sha256.update(event)
                if self._chain is not None:
                    self._chunk_sha256.update(event)
            elif self._chain is not None:
                self._continue_chain(self._chain, event)
            if isinstance(event, Trailer):
                self._take_trailer(event)

    def _continue_chain(self, chain: ChunkSignatures, event: ChunkStart | Trailer) -> None:
        """The chunk before this event has ended: verify it."""
        if self._chunk:
            chain.verify_chunk(self._chunk_sha256.hexdigest(), self._chunk)
            self._chunk_sha256 = sha256()
        if isinstance(event, ChunkStart):
            if not event.signature:
                raise S3Error(Code.SignatureDoesNotMatch, "A chunk of the body is not signed.")
            self._chunk = event.signature
        elif self._payload == signatures.SIGNED_CHUNKS_TRAILER:
            chain.verify_trailer(event.signed_text, event.signature)
        elif event.headers:
            raise S3Error(Code.SignatureDoesNotMatch, "The trailer of the body is not signed.")

    def _take_trailer(self, trailer: Trailer) -> None:
        sent = checksums.sent(trailer.headers)
        if self._trailing:
            if sent is None or sent.algorithm != self._trailing:
                raise S3Error(Code.InvalidRequest, "The trailer does not have what x-amz-trailer announced.")
            self._sent = sent
        elif sent is not None:
            raise S3Error(Code.InvalidRequest, "The trailer has a checksum that x-amz-trailer did not announce.")

    def verify(self) -> None:
        """Check the digests at the end of the body."""
        if self._sha256 is not None and not signatures.same(self._sha256.hexdigest(), self._payload):
            details = {
                "ClientComputedContentSHA256": self._payload,
                "S3ComputedContentSHA256": self._sha256.hexdigest(),
            }
            raise S3Error(Code.XAmzContentSHA256Mismatch, details=details)
        if self._wanted_md5 is not None and self._wanted_md5 != self.md5:
            raise S3Error(Code.BadDigest, "The body does not match its Content-MD5.")
        if self._sent is not None and self._sent != self.checksum:
            raise S3Error(Code.BadDigest, f"The body does not match its {self._sent.algorithm} checksum.")

    @property
    def md5(self) -> bytes:
        return self._md5.digest()

    @property
    def checksum(self) -> Checksum:
        return checksums.of_digest(self._algorithm, self._whole.digest())


def _trailing(headers: Mapping[str, str], sent: Checksum | None) -> str:
    """The algorithm of the checksum that will come in the trailer; empty if none will."""
    trailer = headers.get("x-amz-trailer", "").strip().lower()
    if not trailer:
        if "x-amz-sdk-checksum-algorithm" in headers and sent is None:
            raise S3Error(
                Code.InvalidRequest, "x-amz-sdk-checksum-algorithm requires a checksum header or x-amz-trailer."
            )
        return ""
    if sent is not None:
        raise S3Error(Code.InvalidRequest, "Only one checksum is allowed, in the headers or in the trailer.")
    return checksums.algorithm_of(trailer)


class RequestBody:
    """What operations see as the body: `messages.Body`. Most requests have none, so hashes are made when it is read."""

    def __init__(
        self, incoming: BodySource, headers: Mapping[str, str], payload: str, chain: ChunkSignatures | None
    ) -> None:
        """Prepare to read a body from ``incoming``. ``payload`` and ``chain`` are as in :class:`Digests`."""
        self._incoming = incoming
        self._headers = headers
        self._payload = payload
        self._chain = chain
        self._came_bytes = 0
        self._unhashed: list[Event] = []
        self._unhashed_bytes = 0
        self._ready: deque[Buffer] = deque()
        self._is_complete = False
        self._hasher: _BackgroundHasher | None = None

    @cached_property
    def size_bytes(self) -> int | None:
        return _announced(self._headers) if self._payload in _IN_CHUNKS else self._incoming.size_bytes

    @cached_property
    def _decoder(self) -> ChunkedDecoder | None:
        return _decoder(self._payload)

    @cached_property
    def _digests(self) -> Digests:
        """Make the digests that the headers ask for. Raises S3Error if the headers contradict each other."""
        return Digests(self._headers, self._payload, self._chain)

    @property
    def md5(self) -> bytes:
        assert self._is_complete, "the body was not read to its end"
        return self._digests.md5

    @property
    def checksum(self) -> Checksum:
        assert self._is_complete, "the body was not read to its end"
        return self._digests.checksum

    def __aiter__(self) -> AsyncIterator[Buffer]:
        return self

    async def __anext__(self) -> Buffer:
        while not self._ready:
            if self._is_complete:
                raise StopAsyncIteration
            digests, decoder = self._digests, self._decoder
            received = await self._incoming.receive()
            if decoder is None:
                events: list[Event] = [memoryview(received)] if received else []
            else:
                events = decoder.feed(received) if received else decoder.finish()
            self._count(events)
            is_small = self.size_bytes is not None and self.size_bytes <= _AT_ONCE_BYTES and decoder is None
            if not received or (self._unhashed_bytes >= _ASIDE_BYTES and not is_small):
                await self._hash(digests, is_last=not received)
            if not received:
                await self._end(digests)
                self._is_complete = True
        return self._ready.popleft()

    async def read_all(self, limit_bytes: int) -> bytes:
        if (self.size_bytes or 0) > limit_bytes:
            raise S3Error(Code.MaxMessageLengthExceeded, details={"MaxMessageLengthBytes": str(limit_bytes)})
        pieces, size_bytes = [], 0
        async for piece in self:
            pieces.append(piece)
            size_bytes += len(piece)
            if size_bytes > limit_bytes:
                raise S3Error(Code.MaxMessageLengthExceeded, details={"MaxMessageLengthBytes": str(limit_bytes)})
        return b"".join(pieces)

    def close(self) -> None:
        """Stop hashing a body that the operation has abandoned."""
        if self._hasher is not None:
            self._hasher.close()

    def _count(self, events: list[Event]) -> None:
        self._unhashed += events
        for event in events:
            if isinstance(event, memoryview):
                self._ready.append(event)
                self._came_bytes += len(event)
                self._unhashed_bytes += len(event)
        if self.size_bytes is not None and self._came_bytes > self.size_bytes:
            raise S3Error(Code.IncompleteBody, "The body is longer than x-amz-decoded-content-length says.")

    async def _hash(self, digests: Digests, *, is_last: bool) -> None:
        """Hash what has arrived, in the background if it is large."""
        events, self._unhashed, self._unhashed_bytes = self._unhashed, [], 0
        if self._hasher is None and is_last:
            digests.update(events)
            return
        if self._hasher is None:
            self._hasher = _BackgroundHasher(digests, self._incoming.nursery)
        await self._hasher.hash(events)

    async def _end(self, digests: Digests) -> None:
        if self._hasher is not None:
            await self._hasher.finish()
        if self.size_bytes not in (None, self._came_bytes):
            raise S3Error(Code.IncompleteBody)
        digests.verify()


def _decoder(payload: str) -> ChunkedDecoder | None:
    if payload in _IN_CHUNKS:
        return ChunkedDecoder()
    if payload.startswith("STREAMING-"):
        raise S3Error(Code.NotImplemented, f"{payload} is not supported.")
    if payload != signatures.UNSIGNED and not signatures.is_digest(payload):
        raise S3Error(Code.InvalidArgument, f"x-amz-content-sha256 must be a SHA-256 or {signatures.UNSIGNED}.")
    return None


def _announced(headers: Mapping[str, str]) -> int | None:
    """The length of the body without its aws-chunked encoding."""
    text = headers.get("x-amz-decoded-content-length")
    if text is None:
        return None
    if not text.isascii() or not text.isdecimal() or len(text) > 18:
        raise S3Error(Code.InvalidArgument, "x-amz-decoded-content-length must be a number.")
    return int(text)


class _BackgroundHasher:
    """Hashes in threads what an operation is storing meanwhile."""

    def __init__(self, digests: Digests, nursery: trio.Nursery) -> None:
        self._digests = digests
        self._send, self._receive = trio.open_memory_channel[list[Event]](_BEHIND)
        self._done = trio.Event()
        self._error: S3Error | None = None
        nursery.start_soon(self._run)

    async def hash(self, events: list[Event]) -> None:
        """Queue events for hashing. Raises S3Error if an earlier one was wrong."""
        try:
            await self._send.send(events)
        except trio.BrokenResourceError:
            await self.finish()

    async def finish(self) -> None:
        """Wait until all is hashed. Raises S3Error if something was wrong."""
        self._send.close()
        await self._done.wait()
        if self._error is not None:
            raise self._error

    async def _run(self) -> None:
        try:
            with self._receive:
                async for events in self._receive:
                    with suppress(trio.WouldBlock, trio.EndOfChannel):
                        while True:  # one change of threads for all that wait
                            events = [*events, *self._receive.receive_nowait()]
                    await all_of([partial(self._update, update, events) for update in self._digests.updates])
                    if self._error is not None:
                        break
        finally:
            self._done.set()

    async def _update(self, update: Callable[[list[Event]], None], events: list[Event]) -> None:
        try:
            await trio.to_thread.run_sync(update, events)
        except S3Error as error:
            self._error = error

    def close(self) -> None:
        self._send.close()
