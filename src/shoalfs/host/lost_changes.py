"""Reads from a mount what the caller has lost there, and acknowledges it (`fs/fuse/user_reports.py`).

The mount answers without the cluster, and nothing here makes the kernel ask for more.
"""

import errno
import os
import time
from typing import Final

import msgspec

from shoalfs.base.limits import LOSSES_BYTES_MAX
from shoalfs.host import mountpoint
from shoalfs.host.mount_attributes import ACKNOWLEDGE, LOSSES, LossPage, too_old

_SEARCH_S: Final = 20.0
_LOOK_S: Final = 0.2
_PAGES_MAX: Final = LOSSES_BYTES_MAX // 10_000


def first_page(point: str) -> LossPage:
    """Return the first page of the caller's losses. Raises OSError, and UserError if the mount is too old."""
    try:
        return _page(point, 0)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise too_old(point) from error
        raise


def read(point: str) -> LossPage:
    """All pages as one, after a short wait for paths that are being searched. Raises as :func:`first_page`."""
    give_up_s = time.monotonic() + _SEARCH_S
    while (first := first_page(point)).is_searching and time.monotonic() < give_up_s:
        time.sleep(_LOOK_S)
    page, changes = first, list(first.changes)
    for _ in range(_PAGES_MAX):
        if not page.has_more:
            break
        page = _page(point, changes[-1].number)
        changes += page.changes
    return msgspec.structs.replace(first, changes=tuple(changes), has_more=page.has_more)


def acknowledge(point: str, seen: LossPage) -> bool:
    """Acknowledge the losses that were ``seen``. Returns False, and does nothing, if more was lost since.

    Raises OSError.
    """
    return msgspec.json.decode(_get(point, b"%s.%d" % (ACKNOWLEDGE, seen.last)), type=bool)


def _page(point: str, after: int) -> LossPage:
    return msgspec.msgpack.decode(_get(point, b"%s.%d" % (LOSSES, after)), type=LossPage)


def _get(point: str, name: bytes) -> bytes:
    return mountpoint.answer_of(point, lambda: os.getxattr(point, name))
