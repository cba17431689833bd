"""Tells whoever sets up a metadata node how many files its disk can hold: `df` shows only the space of the pool."""

from shutil import disk_usage

from shoalfs.base.limits import INLINE_BYTES_DEFAULT
from shoalfs.base.store_space import FILE_BYTES, bytes_left
from shoalfs.cli.readable import size
from shoalfs.process.config import MdsTable


def describe(table: MdsTable) -> str:
    """Raises OSError."""
    disk_bytes, _, free_bytes = disk_usage(table.data_dir)
    left = bytes_left(int(table.store_bytes_max), free_bytes, disk_bytes)
    large, small = (_about(left // (FILE_BYTES + inline)) for inline in (0, INLINE_BYTES_DEFAULT))
    return (
        f"the metadata in {table.data_dir} has room for {size(left)}: about {large} files, but only {small} of "
        f"{size(INLINE_BYTES_DEFAULT)}, since it also holds the contents of files up to that size by default. `df` "
        "does not count these: watch `df -i`"
    )


def _about(count: int) -> str:
    return f"{round(count, 2 - len(str(count))):,}"
