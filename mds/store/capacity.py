"""How much the metadata store may hold, and when it counts as full. Pure.

**A full store must be able to become empty again.** Removing writes, too: rows that say what to delete, copies of
changed pages, the log. So the store counts as full while there is still space for all of that, and then refuses what
enlarges it (`Context.check_growth`). The leader decides by its own store and disk, and records that in each log entry
(`mds/ops/log_entry.py`), so that all nodes do the same, although their files differ.

The file may exceed the limit: LMDB keeps pages that a checkpoint or a reader uses, and an entry in the log must be
applied in any case.
"""

from functools import lru_cache
from typing import Final

from shoalfs.base.limits import DISK_RESERVE_BYTES, MIB, STORE_FULL_PERCENT
from shoalfs.base.store_space import reserve_bytes
from shoalfs.mds.messages import StoreRoom

STORE_SLACK_BYTES: Final = 1024 * MIB  # how far the file may exceed its limit, at least: checkpoint pages, and the log


def map_bytes(bytes_max: int, file_bytes: int) -> int:
    """The address space for a file that has this size already."""
    return max(bytes_max, file_bytes) + slack_bytes(bytes_max)


def slack_bytes(bytes_max: int) -> int:
    """Return by how much the file may exceed the limit."""
    return max(bytes_max // 4, STORE_SLACK_BYTES)


@lru_cache(maxsize=1)  # each log entry asks, and the answer changes only with a commit
def room(used_bytes: int, bytes_max: int, disk_free_bytes: int, disk_bytes: int) -> StoreRoom:
    """Return the store's room, and whether it is full.

    ``used_bytes`` are taken by rows. ``disk_bytes`` is the size of the disk that holds the store.
    """
    is_full = is_filled(used_bytes, bytes_max) or lacks_disk(disk_free_bytes, disk_bytes)
    return StoreRoom(used_bytes, bytes_max, disk_free_bytes, is_full)


def is_filled(used_bytes: int, bytes_max: int) -> bool:
    """Whether the rows fill the store. Then it helps to remove some, which does not free space on the disk."""
    return used_bytes * 100 >= bytes_max * STORE_FULL_PERCENT


def backlog_bytes_max(room: StoreRoom, backlog_bytes: int) -> int:
    """How much of the log may be kept for members that are behind, when that takes ``backlog_bytes`` now. Beyond the
    size of the store a snapshot is less to send. It shrinks as the disk fills, and is gone before the store counts as
    full."""
    return max(0, min(room.used_bytes, (room.disk_free_bytes + backlog_bytes - 2 * DISK_RESERVE_BYTES) // 2))


def lacks_disk(disk_free_bytes: int, disk_bytes: int) -> bool:
    return disk_free_bytes < reserve_bytes(disk_bytes)
