"""What an error of the system says about a disk.

Only an error that is known to be the disk's own fault counts against it after a restart. A process without descriptors,
a machine without memory, an unreachable network or a missing permission says nothing about the disk. Nor does a
filesystem that lacks an operation.
"""

import errno
import os
import re
from enum import Enum
from typing import Final


class Meaning(Enum):
    """What an error means, and what follows for the target."""

    FULL = "full"  # no space: the caller gets the error, and the target goes on
    SHORTAGE = "shortage"  # the machine or this process lacks something: the same, and the next call may succeed
    AWAY = "away"  # unreachable, or not permitted: out of service until the server is restarted
    CACHE = "cache"  # the index cannot be used: the same, and the next start makes a new one
    BROKEN = "broken"  # out of service until a person has checked the disk


_FULL: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_NO_DESCRIPTORS: Final = (errno.EMFILE, errno.ENFILE)
_SHORTAGE: Final = (*_NO_DESCRIPTORS, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN, errno.EINTR, errno.EBUSY, errno.ENOLCK)
_AWAY: Final = (
    *(errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOKEY, errno.ENOENT, errno.ENOTDIR, errno.ELOOP),
    *(errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL),
    *(errno.ESTALE, errno.ENOTCONN, errno.ETIMEDOUT, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN),
    *(errno.ENETUNREACH, errno.ENETRESET, errno.ECONNREFUSED, errno.ECONNRESET, errno.ECONNABORTED, errno.EPIPE),
)
_MEANINGS: Final = {
    **dict.fromkeys(_AWAY, Meaning.AWAY),
    **dict.fromkeys(_SHORTAGE, Meaning.SHORTAGE),
    **dict.fromkeys(_FULL, Meaning.FULL),
}
_OF_LMDB: Final = "MDB_"  # how LMDB's own errors begin; its others are those of the system
_PYTHONS: Final = re.compile(r"\[Errno (\d+)\]")
_SYNC: Final = "a sync failed: "


class SyncFailed(OSError):
    """fsync(2) or fdatasync(2) failed, with any errno. Bytes may be lost although the system now calls them clean."""


def meaning(error: Exception) -> Meaning:
    """What an error of the disk or of its index means. For a failed sync see :func:`after`."""
    number = error.errno if isinstance(error, OSError) else _number_in(str(error))
    if number is None:
        return Meaning.CACHE if _OF_LMDB in str(error) else Meaning.BROKEN
    return _MEANINGS.get(number, Meaning.BROKEN)


def sync_failure(error: OSError) -> str:
    """The text that records a failed sync."""
    return f"{_SYNC}{error}"


class Return(Enum):
    """How a target that was taken out of service returns at the next start."""

    NEVER = "never"  # only after a person has acted
    AS_AFTER_A_CRASH = "as after a crash"  # nothing was lost
    WITH_A_NEW_INDEX = "with a new index"
    READ_AND_VERIFIED = "read and verified"  # what was not synced may be lost


def after(failed: str) -> Return:
    """How a target returns after the recorded failure ``failed``. Older versions recorded every errno."""
    number = _number_in(failed)
    if number is None:
        return Return.WITH_A_NEW_INDEX if _OF_LMDB in failed else Return.NEVER
    if _MEANINGS.get(number, Meaning.BROKEN) is Meaning.BROKEN:
        return Return.NEVER
    if failed.startswith(_SYNC) and number not in _NO_DESCRIPTORS:  # no descriptor: nothing was synced, nor lost
        return Return.READ_AND_VERIFIED
    return Return.AS_AFTER_A_CRASH


def _number_in(text: str) -> int | None:
    """The errno in a message: Python writes its number, LMDB its text."""
    named = _PYTHONS.search(text)
    if named is not None:
        return int(named[1])
    return next((number for number in errno.errorcode if f": {os.strerror(number)}" in text), None)
