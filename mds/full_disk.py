"""What a metadata node does when its disk is full: it closes everything, waits for free space, and starts again.

If the process ended instead, the service manager would restart it again and again, always with a full disk, and give up
in the end. In a group, the other nodes go on meanwhile.
"""

import errno
import logging
import os
import tempfile
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import StorageFailed, leaves

log: Final = logging.getLogger("shoal.mds.full_disk")

_NEEDED_BYTES: Final = 64 << 20  # a segment of the log, and part of the store
_LOOK_S: Final = 5.0
_TIMEOUT_S: Final = 10.0
_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


async def is_cause(error: BaseException, directory: Path) -> bool:
    """Whether the full disk of ``directory`` caused ``error``, and the error is about disks only."""
    if not all(isinstance(leaf, StorageFailed | OSError) for leaf in leaves(error)):
        return False
    has_room = True  # what is assumed of a disk that hangs
    with trio.move_on_after(_TIMEOUT_S):
        has_room = await trio.to_thread.run_sync(_has_room, directory, abandon_on_cancel=True)
    return not has_room


async def wait_for_room(error: BaseException, directory: Path) -> None:
    """Log the cause once, and return when there is free space again."""
    log.error(
        "the disk of %s is full: this node waits until %d MiB are free there: %s",
        directory,
        _NEEDED_BYTES >> 20,
        next(leaves(error)),
    )
    has_room = False
    while not has_room:
        await trio.sleep(_LOOK_S)
        has_room = await trio.to_thread.run_sync(_has_room, directory, abandon_on_cancel=True)
    log.info("%s has free space again: restarting", directory)


def _has_room(directory: Path) -> bool:
    """Found out by allocating some: not all free space can be used, and quotas count, too."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, _NEEDED_BYTES)
    except OSError as error:
        return error.errno not in _NO_ROOM
    return True
