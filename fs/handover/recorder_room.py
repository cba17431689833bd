"""RecorderRoom: makes room in a full recorder, whatever becomes of the commits of its files.

While the recorder is full, each write commits itself. So, unless few records are left, their files are committed in the
background. Those that are refused, or take long, keep their records, which move to the beginning: no writer waits for
the file of another. The time limit decides only which of the two happens; the bytes are safe either way.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FLUSHES_IN_FLIGHT_MAX
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.handover.write_recorder import WriteRecorder

COMMIT_TIMEOUT_S: Final = 1.0  # after this time the commit goes on, and its records are moved


class RecorderRoom:
    """Commits files, and restarts the recorder, when it is full.

    ``find`` returns the file of an inode, if the mount has it.
    """

    def __init__(self, recorder: WriteRecorder, find: Callable[[InodeId], FileData | None]) -> None:
        self._recorder = recorder
        self._find = find
        self._committing: dict[FileData, trio.Event] = {}

    async def run(self) -> Never:
        recorder = self._recorder
        async with trio.open_nursery() as nursery:
            while True:
                while recorder.has_room:
                    await recorder.full.park()
                if not recorder.is_sparse:
                    await self._commit_files(nursery)
                if not recorder.has_room:
                    recorder.restart()
                if not recorder.has_room:
                    await trio.sleep(COMMIT_TIMEOUT_S)
        raise AssertionError("the loop never ends")

    async def _commit_files(self, nursery: trio.Nursery) -> None:
        """Commits that an earlier call has begun are slow already, and are not waited for again."""
        slots, begun = trio.CapacityLimiter(FLUSHES_IN_FLIGHT_MAX), []
        for ino in self._recorder.inodes:
            file = self._find(ino)
            if file is not None and file.kept and not file.is_refused and file not in self._committing:
                begun.append(self._committing.setdefault(file, trio.Event()))
                nursery.start_soon(self._commit, file, slots)
        with trio.move_on_after(COMMIT_TIMEOUT_S):
            for ended in begun:
                await ended.wait()

    async def _commit(self, file: FileData, slots: trio.CapacityLimiter) -> None:
        try:
            async with slots:
                with suppress(ShoalError):  # the file has logged it, and reports it to its programs
                    if file.kept:
                        await file.flush(durable=False)
        finally:
            self._committing.pop(file).set()
