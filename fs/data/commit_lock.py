"""CommitLock: exclusive access to the committed state of one file, and which callers a failure under the lock
affects."""

import errno
from collections.abc import Callable

import trio

from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError, ShoalError

_NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class Fault(PosixError):
    """An unexpected exception ended a commit or the like."""


def concerns_one_file(error: ShoalError) -> bool:
    """Whether the error concerns only this file (no free space, or a fault): others can be committed."""
    if isinstance(error, PosixError):
        return isinstance(error, Fault) or error.errno in _NO_ROOM
    return isinstance(error, BadMessage | DamagedRecord)


class CommitLock:
    """``async with CommitLock(...)`` holds ``lock``. Each commit takes it, so this is a class, and switches tasks
    only if another task holds the lock.

    ``check`` is called before and after waiting, and raises PosixError if the file is lost. ``failed`` gets a
    ShoalError that ends the block. ``broken`` gets any other exception, and returns the error to raise instead.
    ``done`` is called at the end, still under the lock.
    """

    __slots__ = ("_broken", "_check", "_done", "_failed", "_lock")

    def __init__(
        self,
        lock: trio.Semaphore,
        check: Callable[[], None],
        failed: Callable[[ShoalError], None],
        broken: Callable[[Exception], PosixError],
        done: Callable[[], None],
    ) -> None:
        self._lock, self._check, self._failed, self._broken, self._done = lock, check, failed, broken, done

    async def __aenter__(self) -> None:
        self._check()
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()
        try:
            self._check()
        except PosixError:
            self._lock.release()
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, ShoalError):
                self._failed(error)
            elif isinstance(error, Exception):
                reported = self._broken(error)
                self._failed(reported)
                raise reported from error
        finally:
            try:
                self._done()
            finally:
                self._lock.release()
