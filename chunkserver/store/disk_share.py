"""DiskShare: what a target may fill of a disk that several filesystems use.

They divide what other programs leave of the disk. To tell their data from that of others, each target notes in the file
``used`` how much it has. What a note lacks counts as another program's, and could make the other filesystems purge
their trash. So a note is raised before a PUT goes beyond it, and lowered only after a deletion.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from shoalfs.base.filesystems import FOLDER
from shoalfs.base.limits import fill_bytes_max
from shoalfs.chunkserver.store.disk import Disk, Space, read_file, replace_file

_NOTE: Final = "used"
_NOTE_BYTES_MAX: Final = 32
_STEPS: Final = 1_000  # a note is too high by at most this part of the disk


class DiskShare:
    """``path``: of the target. ``percent`` returns its present share. ``size_bytes``: a limit for all together."""

    def __init__(self, disk: Disk, path: str, percent: Callable[[], int], size_bytes: int | None) -> None:
        self._disk = disk
        self._path = os.path.normpath(path)
        self._percent = percent
        self._size_bytes = size_bytes
        self._note_lock = threading.Lock()
        self._noted_bytes: int | None = None
        self._foreign_bytes = 0

    def limit_bytes(self, disk_bytes: int) -> int | None:
        """What the target's records may take; None: all of the disk."""
        if (percent := self._percent()) == 100:
            return self._size_bytes
        # The shares' reserves lie within what the disk takes of ordinary writes: using one takes no room from another.
        left_bytes = max(0, fill_bytes_max(disk_bytes) - self._foreign_bytes)
        return min(self._size_bytes or disk_bytes, left_bytes) * percent // 100

    def whole_bytes(self, disk_bytes: int) -> int:
        """The capacity that the target would have alone; 0 if it is alone."""
        return 0 if self._percent() == 100 else min(self._size_bytes or disk_bytes, disk_bytes)

    def announce(self, space: Space, used_bytes: Callable[[], int], more_bytes: int) -> None:
        """Let the note cover a record that is about to be written. It may block, and raises no OSError."""
        if self._percent() < 100:
            with self._note_lock:
                if (needed_bytes := used_bytes() + more_bytes) > (self._noted_bytes or 0):
                    self._note(needed_bytes + space.capacity_bytes // _STEPS // 2)

    def refresh(self, space: Space, used_bytes: Callable[[], int]) -> None:
        """Note what the target has, and read the notes of the others. It blocks, and raises no OSError."""
        if self._percent() == 100:
            return
        with self._note_lock:
            own_bytes = used_bytes()
            if self._noted_bytes is None or not 0 <= self._noted_bytes - own_bytes <= space.capacity_bytes // _STEPS:
                self._note(own_bytes)
        shared_bytes = own_bytes + sum(self._note_of(path) for path in self._others())
        self._foreign_bytes = max(0, space.capacity_bytes - space.free_bytes - shared_bytes)

    def _note(self, size_bytes: int) -> None:
        with suppress(OSError):  # the next look tries again, and a failed disk shows in its other calls
            if "target.json" in self._disk.list_dir(self._path):  # or its disk was unmounted
                replace_file(self._disk, f"{self._path}/{_NOTE}", b"%d\n" % size_bytes)
                self._noted_bytes = size_bytes

    def _others(self) -> set[str]:
        above, folder = os.path.split(os.path.dirname(self._path))
        with suppress(OSError):
            first = above if folder == FOLDER and "target.json" in self._disk.list_dir(above) else self._path
            further = (f"{first}/{FOLDER}/{name}" for name in self._disk.list_dir(f"{first}/{FOLDER}"))
            return {first, *further} - {self._path}
        return set()

    def _note_of(self, path: str) -> int:
        with suppress(OSError, ValueError):
            return int(read_file(self._disk, f"{path}/{_NOTE}", _NOTE_BYTES_MAX))
        return 0
