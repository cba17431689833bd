"""Throttle: keeps a move to its rate, chunk by chunk, and holds it while moves are paused."""

import errno
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.fs.data.extent_mover import Control
from shoalfs.tiers.records import Records

log = logging.getLogger("shoal.tiers")

_POLL_S: Final = 1.0
_CATCH_UP_S: Final = 0.05  # sleeps end late; without this, small chunks would stay far below the rate


class Rates(NamedTuple):
    """How fast policies move data: while no program reads, and while some do; then they also work for only
    ``busy_percent`` of the time, which holds on slow or loaded servers, too.

    0: no limit.
    """

    idle_bytes_per_s: int = 0
    busy_bytes_per_s: int = 0
    busy_percent: int = 0

    @classmethod
    def giving_way(cls, bytes_per_s: int) -> Rates:
        """Return rates at which programs lose less than a tenth of their reads. No limit stays none."""
        return cls(bytes_per_s, -(-bytes_per_s // 8), 7) if bytes_per_s else cls()


class Throttle(Control):
    """Paces a move to ``bytes_per_s``; 0 is no limit. ``records`` has the pause flag; without them it is ignored."""

    def __init__(self, bytes_per_s: int, records: Records | None) -> None:
        self._bytes_per_s = bytes_per_s
        self._records = records
        self._turn = trio.Lock()
        self._free_at = self._poll_at = -float("inf")

    async def pace(self, size_bytes: int) -> None:
        async with self._turn:
            while True:
                if trio.current_time() >= self._poll_at:
                    with shoal_errors():
                        await self._wait_while_paused()
                    self._poll_at = trio.current_time() + _POLL_S
                if trio.current_time() >= self._free_at:
                    break
                await trio.sleep_until(min(self._free_at, self._poll_at))
            self._free_at = max(self._free_at, trio.current_time() - _CATCH_UP_S) + self._admit(size_bytes)

    def _admit(self, size_bytes: int) -> float:
        """A chunk is copied now. Returns the seconds until the next one."""
        return size_bytes / self._bytes_per_s if self._bytes_per_s else 0.0

    async def _wait_while_paused(self) -> None:
        if not await self._is_paused():
            return
        self._notify("moves are paused: run `shoal tier resume` to continue")
        while await self._is_paused():  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(_POLL_S)

    async def _is_paused(self) -> bool:
        """Asked every second while chunks move or wait. Raises OSError."""
        return self._records is not None and await self._records.is_paused()

    def _notify(self, line: str) -> None:
        log.info("%s", line)


@contextmanager
def shoal_errors() -> Iterator[None]:
    """Raise OSErrors of the block as the mover expects them."""
    try:
        yield
    except OSError as error:
        if isinstance(error.__cause__, ShoalError):
            raise error.__cause__ from None
        raise PosixError(error.errno or errno.EIO, error.strerror or str(error)) from error
