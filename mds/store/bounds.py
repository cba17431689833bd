"""Limits on what one command may do, and on what a file may have. Pure.

A node does nothing else while it applies a command, so that work is bounded. All nodes must reach the same state from a
log entry, so the limits change only with the version of entries (:mod:`shoalfs.mds.ops.log_entry`).
"""

from dataclasses import dataclass
from typing import Final

from shoalfs.base.limits import EXTENT_ROWS_MAX, EXTENTS_PER_FILE_MAX


@dataclass(frozen=True, slots=True)
class Bounds:
    """Limits of one command. ``rows_max``: extents that it may remove. ``extents_max``: extents of a file; EFBIG
    beyond."""

    rows_max: int
    extents_max: int


BOUNDS: Final = Bounds(EXTENT_ROWS_MAX, EXTENTS_PER_FILE_MAX)
UNBOUNDED: Final = Bounds(1 << 60, 1 << 60)
"""For entries from before there were limits: all nodes must reach the same state from them, whatever their release."""
