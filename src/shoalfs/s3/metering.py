"""Counts the requests of each access key, and makes them wait under a limit: before the operation, and between the
pieces of a body, where a slow client would make it wait too."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import replace
from time import perf_counter

from shoalfs.base.buffers import Buffer
from shoalfs.fs.vfs.meters import Meter
from shoalfs.s3.messages import Body, Checksum, Request, Response


class _Upload:
    """Implements :class:`Body`."""

    def __init__(self, body: Body, meter: Meter) -> None:
        self._body = body
        self._meter = meter

    @property
    def size_bytes(self) -> int | None:
        return self._body.size_bytes

    @property
    def md5(self) -> bytes:
        return self._body.md5

    @property
    def checksum(self) -> Checksum:
        return self._body.checksum

    def __aiter__(self) -> AsyncIterator[Buffer]:
        self._pieces = aiter(self._body)
        return self

    async def __anext__(self) -> Buffer:
        piece = await anext(self._pieces)
        await self._meter.use(written_bytes=len(piece))
        return piece

    async def read_all(self, limit_bytes: int) -> bytes:
        data = await self._body.read_all(limit_bytes)
        await self._meter.use(written_bytes=len(data))
        return data


async def _download(pieces: AsyncIterator[Buffer], meter: Meter) -> AsyncGenerator[Buffer]:
    try:
        began_s = perf_counter()
        async for piece in pieces:
            await meter.use(read_bytes=len(piece))
            meter.waited_s += perf_counter() - began_s
            yield piece
            began_s = perf_counter()
    finally:
        if isinstance(pieces, AsyncGenerator):
            await pieces.aclose()


async def run_metered(
    run: Callable[[Request], Awaitable[Response]], request: Request, meter: Meter, *, writes: bool
) -> Response:
    """A request that ``writes`` is one change, unless its operation counts more."""
    began_s = perf_counter()
    try:
        await meter.use(changes=writes)
        response = await run(request._replace(body=_Upload(request.body, meter), meter=meter) if writes else request)
        if request.method != "GET":
            return response
        if isinstance(response.body, AsyncIterator):
            return replace(response, body=_download(response.body, meter))
        await meter.use(read_bytes=len(response.body))
        return response
    finally:
        meter.calls += 1
        meter.waited_s += perf_counter() - began_s
