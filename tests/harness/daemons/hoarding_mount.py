"""`failing_mount.py`, which does not even send a full batch by itself: ``hoarding_mount.py DIRECTORY mount ...``.

So at any pace its queue fills up as it does behind a slow leader, until a call or another mount needs it.
"""

import runpy
from pathlib import Path

import pytest

from shoalfs.fs.pending.queue.change_queue import ChangeQueue

make_queue = ChangeQueue.__init__


def make_unhurried_queue(self, records, added, take_closed) -> None:
    make_queue(self, records, lambda _is_urgent: added(False), take_closed)


patch = pytest.MonkeyPatch()
patch.setattr(ChangeQueue, "__init__", make_unhurried_queue)
patch.setattr("shoalfs.fs.pending.ownership.entry_leases._HELD_S", 3_600.0)
runpy.run_path(str(Path(__file__).with_name("failing_mount.py")))
