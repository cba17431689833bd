"""ClosedSteps: turns a small pending file into a complete step, when its last handle is released.

A complete step has the file's content, so the file is at rest: further steps may remove it, or rename it over another.
That is how programs replace a file safely. Files of the native extension become steps when they are taken over
(`fs/pending/native_creates.py`).
"""

from collections.abc import Callable

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.local_names import LocalNames
from shoalfs.fs.pending.step_list import StepList


class ClosedSteps:
    """``released`` is called for the handle of each file that becomes a step."""

    def __init__(
        self, core: Core, steps: StepList, names: LocalNames, released: Callable[[InodeId, FileData | None], None]
    ) -> None:
        self._cache = core.cache
        self._handles = core.handles
        self._steps = steps
        self._names = names
        self._released = released

    def make(self, file: FileData) -> bool:
        """False: it stays a pending file."""
        ino, steps = file.ino, self._steps
        new = steps.files.get(ino)
        if new is None or new.was_sent or new.has_claim or steps.has_steps_behind(new) or ino in steps:
            return False
        if self._handles.holders(ino) != 1 or ino not in self._cache.writes:
            return False
        if file.size_bytes > file.committed_inode.inline_bytes_max or (whole := file.begin_whole()) is None:
            return False
        inode = None
        try:
            new.settle_times(file.inode)
            given = new.request.attributes
            if given is not None and whole.data is not None:
                attributes = replace(given, directory_ns=new.directory_ns)
                made = self._names.make_closed([replace(new.request, data=whole.data, attributes=attributes)])
                inode = made[0] if made else None
            if inode is not None:
                steps.remove(new)
        finally:
            file.end_whole(whole, inode)
        if inode is None:
            return False
        self._released(ino, file)
        self._cache.born(inode)  # the release has ended the write lease, which the step has from the start
        return True
