"""Walk: lists the next directories while the caller works on one, so that neither it nor the leader waits."""

from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Final

import trio

from shoalfs.client.client import AsyncClient
from shoalfs.client.status import Status

_AHEAD: Final = 4  # directories, of each of which up to two pages wait

type Page = Sequence[tuple[bytes, Status]]


class Walk:
    """Directories are paths below ``top`` that end with a slash. The order does not depend on that of the replies."""

    def __init__(self, client: AsyncClient, top: bytes, nursery: trio.Nursery, *, caches: bool) -> None:
        self._client = client
        self._top = top
        self._nursery = nursery
        self._caches = caches
        self._left = [b""]
        self._begun: deque[tuple[bytes, trio.MemoryReceiveChannel[Page | OSError | None]]] = deque()

    def add(self, directory: bytes) -> None:
        self._left.append(directory)

    async def next_page(self) -> tuple[bytes, Page] | None:
        """Return the next page with its directory, or None when all were listed. Raises OSError."""
        while self._left or self._begun:
            while self._left and len(self._begun) < _AHEAD:
                sender, receiver = trio.open_memory_channel[Page | OSError | None](1)
                self._begun.append((directory := self._left.pop(), receiver))
                self._nursery.start_soon(self._list, directory, sender)
            directory, receiver = self._begun[0]
            page = await receiver.receive()
            if isinstance(page, OSError):
                raise page
            if page is not None:
                return directory, page
            self._begun.popleft()
        return None

    async def _list(self, directory: bytes, sender: trio.MemorySendChannel[Page | OSError | None]) -> None:
        try:
            async with aclosing(self._client.scan_pages(self._top + directory, caches=self._caches)) as pages:
                async for page in pages:
                    await sender.send(page)
        except OSError as error:
            await sender.send(error)
        else:
            await sender.send(None)


@asynccontextmanager
async def open_walk(client: AsyncClient, top: bytes, *, caches: bool) -> AsyncIterator[Walk]:
    """Yield a walk of the tree below ``top``. ``caches`` is as in :meth:`AsyncClient.scan_pages`."""
    async with trio.open_nursery() as nursery:
        yield Walk(client, top, nursery, caches=caches)
        nursery.cancel_scope.cancel()
