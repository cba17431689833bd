"""`hoarding_mount.py`, whose server is killed at points of its journal: ``journal_mount.py DIRECTORY mount ...``.

``DIRECTORY/points`` has one of POINTS on each line. The server dies at the first, as soon as its queue has been full,
and removes that line. Its successor goes on with the next. The journal is small, unless ``DIRECTORY/large`` exists.
"""

import math
import os
import runpy
import signal
import sys
from pathlib import Path

from shoalfs.fs.handover import journal
from shoalfs.fs.handover.buffered import KeptBuffered
from shoalfs.fs.handover.records import Records
from shoalfs.fs.pending.calls.native_files import NativeFiles
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.queue.batches import Batches
from shoalfs.fs.pending.queue.change_queue import ChangeQueue

FULL_FILES = 500  # the extension is crowded at 576
LATER = "when the queue fills again"  # its new files have the blocks of committed ones

_CALLS = {
    "a commit": (journal.Journal, "append"),
    "a checkpoint": (Records, "_checkpoint"),
    "emptying": (journal.Journal, "clear"),
    "queueing": (ChangeQueue, "add_native"),
    "an adoption": (NativeFiles, "_adopt_one"),
    "storing": (ClosedFiles, "begin"),
    "a reply": (NativeFiles, "end_applied"),
    "learning": (Batches, "_learn"),
    "caching": (NativeFiles, "committed"),
    "a takeover": (KeptBuffered, "take_left"),
    "taking a file": (KeptBuffered, "_record_left"),
}
POINTS = [f"{when} {name}" for name in _CALLS for when in ("before", "after")] + [LATER]

was_full, left_files = False, math.inf  # the fewest that it has had since


def passes(point: str) -> None:
    path = Path(directory, "points")
    if (was_full or "tak" in point) and (points := path.read_text().splitlines())[:1] == [point]:
        path.write_text("\n".join(points[1:]))
        os.kill(os.getpid(), signal.SIGKILL)


def watch(name: str, owner: type, method: str) -> None:
    real = getattr(owner, method)

    def watched(*arguments, **options):
        passes(f"before {name}")
        result = real(*arguments, **options)
        passes(f"after {name}")
        return result

    setattr(owner, method, watched)


def queue_and_look(self: NativeFiles, *arguments) -> None:
    global was_full, left_files
    queue_closed(self, *arguments)
    was_full |= len(self.inodes) >= FULL_FILES
    if was_full and len(self.inodes) < FULL_FILES:
        left_files = min(left_files, len(self.inodes))
    if len(self.inodes) >= left_files + 50:
        passes(LATER)


if __name__ == "__main__":
    directory, queue_closed = sys.argv[1], NativeFiles.queue_closed
    NativeFiles.queue_closed = queue_and_look
    if not Path(directory, "large").exists():
        journal.JOURNAL_BYTES = 256 << 10
    for name, (owner, method) in _CALLS.items():
        watch(name, owner, method)
    runpy.run_path(str(Path(__file__).parents[1] / "daemons/hoarding_mount.py"))
