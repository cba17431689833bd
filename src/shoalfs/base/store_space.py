"""How many more bytes and files a metadata store can take before it counts as full. Pure."""

from typing import Final

from shoalfs.base.limits import DISK_RESERVE_BYTES, DISK_RESERVE_SHARE, INLINE_BYTES_MAX, STORE_FULL_PERCENT

FILE_BYTES: Final = 720  # the rows of a file with one chunk and three copies, as measured
_ASSUMED_FILES: Final = 100  # of that size, so that the fixed rows of a new store do not decide its mean


def reserve_bytes(disk_bytes: int) -> int:
    """What must stay free on a disk of this size."""
    return min(DISK_RESERVE_BYTES, disk_bytes // DISK_RESERVE_SHARE)


def bytes_left(bytes_max: int, disk_free_bytes: int, disk_bytes: int, used_bytes: int = 0, file_bytes: int = 0) -> int:
    """By how much the rows can grow. They take ``used_bytes`` of the store's file, whose other pages are used again."""
    if (on_disk := disk_free_bytes - reserve_bytes(disk_bytes)) < 0:
        return 0
    return max(0, min(on_disk + max(0, file_bytes - used_bytes), bytes_max * STORE_FULL_PERCENT // 100 - used_bytes))


def files_left(used_bytes: int, left_bytes: int, inodes: int) -> int:
    """Estimate how many more inodes fit, if they are like the present ones. So the share of inodes in use, which
    `df -i` shows, is that of the store. A few files with many extents do not make new ones count as more than the
    largest inline file."""
    mean_bytes = (used_bytes + _ASSUMED_FILES * FILE_BYTES) // (inodes + _ASSUMED_FILES)
    return -(-left_bytes // max(1, min(mean_bytes, FILE_BYTES + INLINE_BYTES_MAX)))
