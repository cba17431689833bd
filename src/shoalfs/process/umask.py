"""Makes what shoalfs writes private to its owner, whatever umask it was started with.

Metadata, chunks, logs, dumps and sockets reveal what users store. Only directories for others, such as mount points,
follow the user's umask.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_PRIVATE: Final = 0o077
_users: list[int] = []  # the user's umask, while the private one is in force; at most one


def keep_private() -> None:
    """Use the private umask from now on, until :func:`restore`."""
    if not _users:
        _users.append(os.umask(_PRIVATE))


def restore() -> None:
    if _users:
        os.umask(_users.pop())


@contextmanager
def for_others() -> Iterator[None]:
    """Use the user's own umask inside the ``with`` block."""
    covered = bool(_users)
    restore()
    try:
        yield
    finally:
        if covered:
            keep_private()
