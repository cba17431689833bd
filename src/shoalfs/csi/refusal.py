"""Refusal: how a call fails, with the status code that the specification has for the cause."""

import enum
import errno
from typing import Final

from shoalfs.base.errors import NotAllowed, Retry, ShoalError, UserError


class Code(enum.Enum):
    """Status codes of gRPC, by their names there."""

    INVALID_ARGUMENT = enum.auto()
    NOT_FOUND = enum.auto()
    ALREADY_EXISTS = enum.auto()
    PERMISSION_DENIED = enum.auto()
    RESOURCE_EXHAUSTED = enum.auto()
    FAILED_PRECONDITION = enum.auto()
    ABORTED = enum.auto()
    OUT_OF_RANGE = enum.auto()
    INTERNAL = enum.auto()
    UNAVAILABLE = enum.auto()


class Refusal(Exception):
    """The text is one line, which users find among the events of their claim or pod."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code


_OF_ERRNO: Final = {
    errno.EACCES: Code.PERMISSION_DENIED,
    errno.EPERM: Code.PERMISSION_DENIED,
    errno.ENOSPC: Code.RESOURCE_EXHAUSTED,
    errno.EDQUOT: Code.RESOURCE_EXHAUSTED,
    errno.EMLINK: Code.RESOURCE_EXHAUSTED,
    errno.EOPNOTSUPP: Code.FAILED_PRECONDITION,
    errno.EBUSY: Code.FAILED_PRECONDITION,
}


def invalid(text: str) -> Refusal:
    return Refusal(Code.INVALID_ARGUMENT, text)


def no_volume(volume_id: str) -> Refusal:
    return Refusal(Code.NOT_FOUND, f"volume {volume_id[:200]!r}: no such directory in the cluster: check its handle")


def refusal_of(error: BaseException) -> Refusal | None:
    """The answer to an error that was to be expected; None for a bug."""
    if isinstance(error, Refusal):
        return error
    if isinstance(error, UserError):
        return Refusal(Code.FAILED_PRECONDITION, str(error))
    if not isinstance(error, ShoalError | OSError):
        return None
    cause = error.__cause__ if isinstance(error.__cause__, ShoalError) else error
    if isinstance(cause, NotAllowed):
        return Refusal(Code.PERMISSION_DENIED, str(error))
    if isinstance(error, ConnectionError) or (isinstance(cause, ShoalError) and cause.retry is not Retry.NEVER):
        return Refusal(Code.UNAVAILABLE, str(error))
    return Refusal(_OF_ERRNO.get(error.errno or 0, Code.INTERNAL), str(error))
