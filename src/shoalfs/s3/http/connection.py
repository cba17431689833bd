"""One connection: requests and their answers, one after the other.

A client may send the next request before it has the answer to the last one; answers come in the order of the requests.
A misbehaving client can at worst end its own connection.

The gateway has a server of its own around llhttp, because most S3 requests are small: a GET of 4 KiB took 56 us of CPU,
against 209 us with h11 and 714 us with Starlette on Hypercorn. llhttp also refuses input on which two programs can
disagree about the end of a request, such as Content-Length together with Transfer-Encoding.
"""

import logging
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from typing import Final, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.s3.errors import S3Error
from shoalfs.s3.http.head import Head
from shoalfs.s3.http.incoming import Incoming, Input
from shoalfs.s3.http.outgoing import AnswerBroken, Output
from shoalfs.s3.http.slots import ConnectionSlot
from shoalfs.s3.limits import Limits
from shoalfs.s3.messages import Response

log: Final = logging.getLogger("shoal.s3.http")

_CLOSE_S: Final = 5.0  # for releasing the resources of a response
_OF_CORS: Final = ("Access-Control-", "Vary")  # headers that a browser needs on an error, too


class Handler(Protocol):
    """Answers requests. ``request_id`` is in the headers of the answer."""

    async def answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        """Answer one request. This may raise anything."""

    def refuse(self, error: Exception, path: str, request_id: str) -> Response:
        """The answer for an error: of ``answer``, of a body, or of the parser."""


class Connection:
    """Serves one client. ``name`` begins the ids of its requests."""

    def __init__(
        self, stream: trio.abc.HalfCloseableStream, handler: Handler, limits: Limits, slot: ConnectionSlot, name: str
    ) -> None:
        self._stream = stream
        self._input = Input(stream, limits)
        self._output = Output(stream, limits, slot)
        self._handler = handler
        self._limits = limits
        self._slot = slot
        self._name = name
        self._served = 0

    async def serve(self) -> None:
        """Serve requests until the client or the gateway ends that."""
        async with trio.open_nursery() as nursery:
            try:
                while await self._serve_one(nursery):
                    pass
                await self._stream.send_eof()
            except (AnswerBroken, trio.BrokenResourceError) as error:
                log.debug("%s: closed: %s", self._name, error)
            nursery.cancel_scope.cancel()

    async def _next(self) -> Head | None:
        """The next request; None if there is none. Until it is complete the connection counts as idle: silent and slow
        clients cannot keep a slot from others. Raises S3Error."""
        with self._slot.idle(self._limits.idle_s):
            if not await self._input.wait():
                return None
            self._slot.extend(self._limits.head_s)
            return await self._input.head()

    async def _serve_one(self, nursery: trio.Nursery) -> bool:
        """Serve the next request. Returns whether another one can follow."""
        self._served += 1
        request_id = f"{self._name}{self._served:06X}"
        try:
            request = await self._next()
        except S3Error as error:
            await _send(self._output, self._handler.refuse(error, "", request_id), request_id)
            await self._input.discard()
            return False
        if request is None or self._slot.scope.cancel_called:  # cancelled now, it would be carried out in part
            return False
        body = Incoming(self._input, request, nursery)
        response = await self._answer(request, body, request_id)
        try:
            keeps = request.keeps_alive and not self._slot.is_last and await _is_skipped(body)
            keeps = keeps and (response.length is not None or not request.is_http_1_0)
            await _send(self._output, response, request_id, request=request, keeps=keeps)
        finally:
            await _close(response)
        if not keeps and not body.is_complete:
            await self._input.discard()
        return keeps

    async def _answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        """The handler's answer. The first piece of its body is there already: if that fails, nothing has been sent and
        the answer can still be an error."""
        response: Response | None = None
        try:
            response = await self._handler.answer(request, body, request_id)
            if isinstance(response.body, AsyncIterator) and request.method != "HEAD":
                return replace(response, body=_StartedBody(await anext(response.body, b""), response.body))
        except Exception as error:
            refusal = self._handler.refuse(error, request.path, request_id)
            if response is None:
                return refusal
            await _close(response)
            kept = {name: value for name, value in response.headers.items() if name.startswith(_OF_CORS)}
            return replace(refusal, headers={**refusal.headers, **kept})
        return response


async def _send(
    output: Output, response: Response, request_id: str, *, request: Head | None = None, keeps: bool = False
) -> None:
    added = {"x-amz-request-id": request_id}
    if not keeps:
        added["Connection"] = "close"
    elif request is not None and request.is_http_1_0:
        added["Connection"] = "keep-alive"
    if response.length is None and not (request is not None and request.is_http_1_0):
        added["Transfer-Encoding"] = "chunked"
    await output.answer(response, added, is_head=request is not None and request.method == "HEAD")


class _StartedBody:
    """A body whose first piece has been taken out."""

    def __init__(self, first: Buffer, rest: AsyncIterator[Buffer]) -> None:
        self._first: Buffer | None = first
        self.rest = rest

    def __aiter__(self) -> AsyncIterator[Buffer]:
        return self

    async def __anext__(self) -> Buffer:
        if self._first is None:
            return await anext(self.rest)
        first, self._first = self._first, None
        return first


async def _close(response: Response) -> None:
    """Release the resources of the response, also if it was not sent to the end, or the connection is being ended."""
    if response.close is None and not isinstance(response.body, AsyncIterator):
        return
    with trio.move_on_after(_CLOSE_S, shield=True):
        body = response.body.rest if isinstance(response.body, _StartedBody) else response.body
        if isinstance(body, AsyncGenerator):
            await body.aclose()
        if response.close is not None:
            await response.close()


async def _is_skipped(body: Incoming) -> bool:
    """Whether nothing of the request is left, so that another one can follow."""
    try:
        await body.skip()
    except S3Error:
        return False
    return body.is_complete and not body.ends_connection
