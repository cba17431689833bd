"""`shoal`, with mounts whose timers never send a batch: ``patient_mount.py [--bursts] mount ...``.

A batch leaves when it is full, or when a call or another mount needs it. So a slow machine has no more requests than a
quick one, and tests can bound them by the number of calls alone. Nor does its pace decide which leases it holds, or
which calls are in a burst: all are, unless ``--bursts`` is given.
"""

import sys
from unittest.mock import AsyncMock

import pytest

from shoalfs.__main__ import main

NEVER_S = 3_600.0

patch = pytest.MonkeyPatch()
for timer in (
    "pending.queue.queue_sender._PAUSE_S",
    "pending.closing.closed_files._PAUSE_S",
    "data.writeback._PERIOD_S",
):
    patch.setattr(f"shoalfs.fs.{timer}", NEVER_S)
for timer in (
    "ownership.directory_leases._WITHIN_S",
    "ownership.directory_leases._IDLE_S",
    "queue.queue_sender._OPEN_S",
):
    patch.setattr(f"shoalfs.fs.pending.{timer}", NEVER_S)
patch.setattr("shoalfs.fs.meta.release_queue._DELAY_S", NEVER_S)
patch.setattr("shoalfs.fs.data.extent_mover.ExtentMover.compact", AsyncMock(return_value=0))  # the leader's timer
if "--bursts" in sys.argv:
    sys.argv.remove("--bursts")
else:
    patch.setattr("shoalfs.fs.fuse.mount.WAITING_CALLS", 0)
sys.exit(main(sys.argv[1:]))
