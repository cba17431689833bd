"""Pauses between retries when chunkservers do not respond.

A restarted chunkserver responds again within a second or two. The metadata service declares a target down if it gets no
heartbeat for TARGET_DOWN_MS. Until then every client waits instead of failing. A mount also waits for a target that is
down, until that is given up (:class:`~shoalfs.mds.client.outages.Outages`).
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.fs.base.interfaces import Metadata

if TYPE_CHECKING:
    from shoalfs.mds.client.outages import Wait

TARGET_TIMEOUT_MS: Final = 20_000  # the sum of a request's pauses for targets that count as up and do not answer

_FIRST_S: Final = 0.02
_LONGEST_S: Final = 1.0
_OUTAGE_PAUSE_S: Final = 10.0  # each attempt asks the leader for the map, and a hundred mounts may be waiting
_LOOK_S: Final = 0.25

_is_wanted: Final = ContextVar[Callable[[], Awaitable[bool]] | None]("is_wanted", default=None)


class NoLongerWanted(ShoalError):
    """The bytes were replaced while their read waited for a chunkserver.

    That says nothing about the chunk, which other reads may still need. It never crosses the wire."""


@contextmanager
def while_wanted(is_wanted: Callable[[], Awaitable[bool]]) -> Iterator[None]:
    """Requests in this block, also of its tasks, wait out an outage only while this holds, and then raise
    NoLongerWanted. A chunk that was replaced and deleted looks like one that only an absent target has."""
    token = _is_wanted.set(is_wanted)
    try:
        yield
    finally:
        _is_wanted.reset(token)


class Backoff(ExitStack):
    """The growing pauses of one request, which the ``with`` block encloses."""

    def __init__(self, metadata: Metadata) -> None:
        super().__init__()
        self._metadata = metadata
        self._next_s = _FIRST_S
        self._left_s = TARGET_TIMEOUT_MS / 1000
        self._wait: Wait | None = None

    async def next(self) -> bool:
        """Wait before the next attempt. Returns False at once if the pauses add up to TARGET_TIMEOUT_MS."""
        if self._left_s <= 0:
            return False
        pause_s = min(self._next_s, self._left_s)
        self._left_s -= pause_s
        self._next_s = min(2 * self._next_s, _LONGEST_S)
        await trio.sleep(pause_s)
        return True

    async def outlast(self, away: str) -> bool:
        """As :meth:`next` without the bound, for a request that can succeed once ``away`` is back. Returns False at
        once if ``away`` is empty, or if this client does not wait out an outage; see also :func:`while_wanted`."""
        outages = self._metadata.outages
        if not (away and outages.is_hard):
            return False
        self._wait = self._wait or self.enter_context(outages.waiting(away))
        self._wait.what = away
        if not await self.next():
            if (is_wanted := _is_wanted.get()) is not None and not await is_wanted():
                raise NoLongerWanted
            epoch = self._metadata.map.epoch  # a target that returns changes it
            with trio.move_on_after(_OUTAGE_PAUSE_S):
                while self._metadata.map.epoch == epoch:  # noqa: ASYNC110 - renewals bring the map
                    await trio.sleep(_LOOK_S)
        return True
