"""`shoal`, with mounts whose timers never send a batch: ``patient_mount.py mount ...``.

A batch leaves when it is full, or when a call or another mount needs it. So a slow machine has no more requests than a
quick one, and tests can bound them by the number of calls alone.
"""

import sys

import pytest

from shoalfs.__main__ import main

NEVER_S = 3_600.0

patch = pytest.MonkeyPatch()
for timer in ("pending.queue_sender._PAUSE_S", "pending.closed_files._PAUSE_S", "data.writeback._PERIOD_S"):
    patch.setattr(f"shoalfs.fs.{timer}", NEVER_S)
sys.exit(main(sys.argv[1:]))
