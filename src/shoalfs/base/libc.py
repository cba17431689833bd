"""The C library, for the system calls that Python's own modules lack.

``libc.name`` is shared by all callers. To set the types of a function's arguments, take a copy: ``libc["name"]``.
"""

import ctypes
import os
from typing import Final

libc: Final = ctypes.CDLL(None, use_errno=True)


def last_error(where: str | None = None) -> OSError:
    """The error of this thread's last call of the library."""
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number), where)


def checked(result: int, where: str | None = None) -> int:
    """Return the result of a call. Raises its OSError if that is negative."""
    if result < 0:
        raise last_error(where)
    return result
