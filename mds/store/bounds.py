"""Limits on what one command may do, and on what a file may have. Pure.

A node does nothing else while it applies a command, so that work is bounded. All nodes must reach the same state from a
log entry, so the limits change only with the format of entries (:mod:`shoalfs.mds.store.replay`).
"""

from dataclasses import dataclass
from typing import Final

from shoalfs.base.limits import CHUNK_LIST_MAX, COMMAND_ITEMS_MAX, EXTENTS_PER_FILE_MAX, REPAIR_ROWS_MAX, STEP_ITEMS_MAX

_ANY: Final = 1 << 60


@dataclass(frozen=True, slots=True)
class Bounds:
    """Limits of one command."""

    rows_max: int  # extents that it may replace with others, or with a hole
    extents_max: int  # of a file; EFBIG beyond
    cut_max: int  # extents that a truncation or TRIM may remove
    reaped_max: int = 1_000  # extents of an orphan
    swept_max: int = 400  # kept rows of a removed snapshot
    stepped_max: int = _ANY  # STEPS ends when its steps have linked and replaced so many extents
    compared_max: int = 0  # old extents that it reads, to see that it fits a full quota; 0: ``rows_max``
    cloned_max: int = _ANY  # extents; CLONE_EXTENTS_MAX holds, too
    xattrs_max: int = _ANY  # extended attributes of an orphan
    ranges_max: int = _ANY  # of chunk numbers that a session keeps, all of which its end removes
    discarded_max: int = CHUNK_LIST_MAX
    repaired_max: int = REPAIR_ROWS_MAX


BOUNDS: Final = Bounds(
    rows_max=COMMAND_ITEMS_MAX,
    extents_max=EXTENTS_PER_FILE_MAX,
    cut_max=STEP_ITEMS_MAX,
    reaped_max=STEP_ITEMS_MAX,
    swept_max=STEP_ITEMS_MAX,
    stepped_max=2 * COMMAND_ITEMS_MAX,
    compared_max=4_096,
    cloned_max=COMMAND_ITEMS_MAX,
    xattrs_max=STEP_ITEMS_MAX,
    ranges_max=2 * COMMAND_ITEMS_MAX,
    discarded_max=2 * COMMAND_ITEMS_MAX,
    repaired_max=2 * COMMAND_ITEMS_MAX,
)
UNBOUNDED: Final = Bounds(_ANY, _ANY, _ANY)
