"""Maps every failure of a request to the errno that the kernel gets.

An unexpected exception is a bug in shoalfs that affects one request: the program gets EIO, the log gets one line with
the error and its place, and the mount continues. If the mount ended, all programs that use it would fail, and again
after each remount if the cause is on the disks. Even so, no wrong data is written, because two cases are handled
elsewhere:

* if tracking the uncommitted bytes of a file fails, they are dropped (`fs/data/dirty_file.py`);
* what all requests share (the session, the order of mutations, recalls of leases) runs in separate tasks. An exception
  there ends the process, because it would be unknown which changes were applied and which caches are valid.
"""

import errno
import logging
import time
from collections.abc import Callable
from typing import Final

from shoalfs.base.errors import PosixError, ShoalError, leaves
from shoalfs.base.printable import printable

log = logging.getLogger("shoal.fs.request_errors")

_AGAIN_S: Final = 60.0  # the time until a repeated fault is logged again
_FAULTS_MAX: Final = 256
_LOGGED_CHARACTERS_MAX: Final = 200  # the length of an exception's text in the log

_OPTIONAL: Final = frozenset(
    {
        "fallocate", "copy_file_range", "copy_file_range_64", "tmpfile",
        "getxattr", "setxattr", "listxattr", "removexattr",
    }
)  # fmt: skip
"""Requests for which EOPNOTSUPP is a valid result: programs then use another way."""

_LOOKS: Final = frozenset(
    {
        "lookup", "getattr", "statx", "access", "readlink", "read", "lseek", "readdir", "readdirplus",
        "getxattr", "listxattr",
    }
)  # fmt: skip
"""Requests that need no free space: they never return ENOSPC or the like, even if they wait for a commit that does."""
_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


def errno_of(request: str, about: object, error: Exception) -> int:
    """The errno for a failed ``request``, a name in lower case; ``about`` is the inode or the handle that it names.

    Never ENOSYS: the kernel takes that for "not implemented". While the mount lasts, it sends no such request again and
    reports success for each to programs (no_fsync, no_flush and others, fs/fuse/fuse_i.h). Requests that really are not
    implemented never reach a handler: libfuse and the native extension answer them."""
    known = error if isinstance(error, PosixError) else _expected(error)
    if known is None:
        _faults.note(request, about, error)
        return errno.EIO
    if not isinstance(known, PosixError):
        log.warning("%s: %s: %s", request, type(known).__name__, known)
    if known.errno == errno.ENOSYS:
        return errno.EOPNOTSUPP if request in _OPTIONAL else errno.EIO
    if known.errno in _NO_ROOM and request in _LOOKS:
        return errno.EIO
    return known.errno


def _expected(error: Exception) -> ShoalError | None:
    """The first of the errors if all of them are ShoalErrors, otherwise None."""
    first = None
    for leaf in leaves(error):
        if not isinstance(leaf, ShoalError):
            return None
        first = first or leaf
    return first


class Faults:
    """Logs each fault in one line, at most once a minute, with the traceback in the debug log. Faults are distinguished
    by the type and place of their exceptions."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._logged: dict[tuple[object, ...], tuple[float, int]] = {}  # when last logged, and how often since

    def note(self, request: str, about: object, error: Exception) -> None:
        places = tuple((type(leaf).__name__, *_origin(leaf)) for leaf in leaves(error))
        now = self._clock()
        logged_at, since = self._logged.get(places, (now - _AGAIN_S, 0))
        if now - logged_at < _AGAIN_S:
            self._logged[places] = logged_at, since + 1
            return
        if len(self._logged) >= _FAULTS_MAX:
            self._logged.clear()
        self._logged[places] = now, 0
        kind, file, line = places[0]
        log.error(
            "%s of %s failed with EIO because of a bug in shoalfs, other requests are not affected: %s: %s "
            "(%s:%d%s); please report it",
            request,
            about,
            kind,
            printable(str(next(leaves(error)))[:_LOGGED_CHARACTERS_MAX]),
            file,
            line,
            f", {since} more since the last report" if since else "",
        )
        log.debug("traceback:", exc_info=error)


def _origin(error: BaseException) -> tuple[str, int]:
    """The file and line that raised the error."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return ("", 0) if trace is None else (trace.tb_frame.f_code.co_filename, trace.tb_lineno)


_faults = Faults()
