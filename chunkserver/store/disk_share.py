"""DiskShare: what a target may fill of a disk that several filesystems use.

They divide what other programs leave of the disk. To tell their data from that of others, each target notes in the file
``used`` how much it has. The notes lag a little, and a target without one counts as another program. Either only makes
the shares smaller.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from shoalfs.base.filesystems import FOLDER
from shoalfs.base.limits import TARGET_FULL_PERCENT
from shoalfs.chunkserver.store.disk import Disk, Space, read_file, replace_file

_NOTE: Final = "used"
_NOTE_BYTES_MAX: Final = 32
_STEPS: Final = 1_000  # a note is written again when it is off by this part of the disk


class DiskShare:
    """``path``: of the target. ``percent`` returns its present share. ``size_bytes``: a limit for all together."""

    def __init__(self, disk: Disk, path: str, percent: Callable[[], int], size_bytes: int | None) -> None:
        self._disk = disk
        self._path = os.path.normpath(path)
        self._percent = percent
        self._size_bytes = size_bytes
        self._noted_bytes: int | None = None
        self._foreign_bytes = 0

    def limit_bytes(self, disk_bytes: int) -> int | None:
        """What the target's records may take; None: all of the disk."""
        if (percent := self._percent()) == 100:
            return self._size_bytes
        # Other programs get no part of the disk's reserve. So the disk is full only when all shares are.
        left_bytes = max(0, disk_bytes - self._foreign_bytes * 100 // TARGET_FULL_PERCENT)
        return min(self._size_bytes or disk_bytes, left_bytes) * percent // 100

    def whole_bytes(self, disk_bytes: int) -> int:
        """The capacity that the target would have alone; 0 if it is alone."""
        return 0 if self._percent() == 100 else min(self._size_bytes or disk_bytes, disk_bytes)

    def refresh(self, space: Space, used_bytes: Callable[[], int]) -> None:
        """Note what the target has, and read the notes of the others. It blocks, and raises no OSError."""
        if self._percent() == 100:
            return
        own_bytes = used_bytes()
        if self._noted_bytes is None or abs(own_bytes - self._noted_bytes) > space.capacity_bytes // _STEPS:
            with suppress(OSError):  # the next look tries again, and a failed disk shows in its other calls
                if "target.json" in self._disk.list_dir(self._path):  # or its disk was unmounted
                    replace_file(self._disk, f"{self._path}/{_NOTE}", b"%d\n" % own_bytes)
                    self._noted_bytes = own_bytes
        shared_bytes = own_bytes + sum(self._note_of(path) for path in self._others())
        self._foreign_bytes = max(0, space.capacity_bytes - space.free_bytes - shared_bytes)

    def _others(self) -> set[str]:
        above = os.path.dirname(self._path)
        with suppress(OSError):
            is_further = os.path.basename(above) == FOLDER and "target.json" in self._disk.list_dir(f"{above}/..")
            first = os.path.dirname(above) if is_further else self._path
            further = (f"{first}/{FOLDER}/{name}" for name in self._disk.list_dir(f"{first}/{FOLDER}"))
            return {first, *further} - {self._path}
        return set()

    def _note_of(self, path: str) -> int:
        with suppress(OSError, ValueError):
            return int(read_file(self._disk, f"{path}/{_NOTE}", _NOTE_BYTES_MAX))
        return 0
