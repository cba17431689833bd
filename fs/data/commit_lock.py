"""CommitLock: exclusive access to the committed state of one file, and which callers a failure under the lock
affects."""

import errno
from collections.abc import Awaitable, Callable

import msgspec

from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError, ShoalError
from shoalfs.transport.waiting import Lock

_NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class Fault(PosixError):
    """An unexpected exception ended a commit or the like."""


class HeldUp(PosixError):
    """A commit cannot pass an earlier change, which has this error. Nothing is wrong with its own file."""


def is_lack_of_room(error: ShoalError) -> bool:
    return isinstance(error, PosixError) and error.errno in _NO_ROOM


def concerns_one_file(error: ShoalError) -> bool:
    """Whether the error concerns only this file (no free space, or a fault): others can be committed."""
    return isinstance(error, Fault | BadMessage | DamagedRecord) or is_lack_of_room(error)


class CommitLock(msgspec.Struct):
    """Exclusive access to the committed state of a file: ``async with CommitLock(...)`` holds ``lock``.

    Each commit takes it, so this is a class, and switches tasks only if another task holds the lock.

    ``check`` is called before and after waiting, and after the block; it raises PosixError if the file is lost. So a
    loss during a commit fails the call that would have confirmed the bytes. ``begin`` is called with the lock.
    ``failed`` gets a ShoalError that ends the block. ``broken`` gets any other exception, and returns the error to
    raise instead. ``done`` is called at the end, still under the lock. ``closes`` waits for the closes that
    have the lock, if any do.
    """

    lock: Lock
    check: Callable[[], None]
    begin: Callable[[], None]
    failed: Callable[[ShoalError], None]
    broken: Callable[[Exception], PosixError]
    done: Callable[[], None]
    closes: Callable[[], Awaitable[None]]

    async def __aenter__(self) -> None:
        self.check()
        if self.lock.free:
            self.lock.acquire_nowait()
        else:
            await self.closes()
            await self.lock.acquire()
            try:
                self.check()
            except PosixError:
                self.lock.release()
                raise
        self.begin()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                self.check()
            elif isinstance(error, ShoalError):
                self.failed(error)
            elif isinstance(error, Exception):
                reported = self.broken(error)
                self.failed(reported)
                raise reported from error
        finally:
            try:
                self.done()
            finally:
                self.lock.release()
