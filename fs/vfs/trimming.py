"""Repeats a chown, link or rename that a quota has refused for extents which a truncation has cut off.

These count until the leader has removed them (`mds/ops/data/trim.py`). It does not move them into an account that has
no room for them, or the other writers there would be refused meanwhile.
"""

import errno
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import NOT_CUT_OFF, Inode

TRIM_WAIT_S: Final = 30.0  # then the refusal stands; the kernel keeps the call's directories locked meanwhile
_LOOK_S: Final = 0.1


async def again_after_trim[T](move: Callable[[], Awaitable[T]], *moved: Callable[[], Awaitable[Inode | None]]) -> T:
    """Run ``move``; after EDQUOT, wait until the inodes are trimmed and run it once more. Each of ``moved`` returns the
    present attributes of one. Raises ShoalError."""
    try:
        return await move()
    except PosixError as error:
        if error.errno != errno.EDQUOT:
            raise
    with trio.move_on_after(TRIM_WAIT_S):
        for look in moved:
            while (inode := await look()) is not None and inode.cut_off_bytes != NOT_CUT_OFF:  # noqa: ASYNC110 - cached
                await trio.sleep(_LOOK_S)
    return await move()  # also without a wait: the trimming may have ended just after the refusal
