"""DataSteps: turns what programs have written to a small file into a complete step.

A complete step has the bytes, so the file is at rest: further steps may overwrite it, remove it, or rename it over
another. A pending file becomes a CREATE when its last handle is released; one of the native extension when it is taken
over (`fs/pending/native_creates.py`). The writes, appends and truncation of an older file become a COMMIT_INLINE at
each close or fsync.

Bytes that go into chunks are no steps: the leader may refuse their receipts, and the mount then has to store them
again. Nor are those that a quota or a full metadata store may refuse.
"""

import stat
from collections.abc import Callable

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending import step_effects as effects
from shoalfs.fs.pending.deferred_close import DeferredCloses
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.local_names import LocalNames
from shoalfs.fs.pending.step_list import StepList, step_of
from shoalfs.mds import messages as m


class DataSteps:
    """``released`` is called for the handle of each pending file that becomes a step."""

    def __init__(
        self,
        core: Core,
        steps: StepList,
        closes: DeferredCloses,
        names: LocalNames,
        creates: LocalCreates,
        released: Callable[[InodeId, FileData | None], None],
        *,
        is_enabled: bool,
    ) -> None:
        self._is_enabled = is_enabled
        self._closes = closes
        self._creates = creates
        self._session = core.session
        self._cache = core.cache
        self._handles = core.handles
        self._steps = steps
        self._names = names
        self._released = released

    def create(self, file: FileData) -> bool:
        """False: it stays a pending file."""
        ino, steps = file.ino, self._steps
        new = steps.files.get(ino) if self._is_enabled else None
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

    def takes(self, file: FileData) -> bool:
        """Whether :meth:`write` would make a step now."""
        return self._base_of(file) is not None and file.inline_changes() is not None

    def _base_of(self, file: FileData) -> m.Inode | None:
        """The inode to which a step would apply the file's changes. None: they need a command of their own."""
        session = self._session
        if not (self._is_enabled and file.kept and session.takes_data_steps and self._steps.has_room_for_files):
            return None
        if file.ino in self._steps.files or file.ino in self._closes:
            return None
        if self._cache.has_quotas or session.has_doubtful:  # such a command might land on the step's bytes
            return None
        inode, known = self._names.writable(file.ino), file.committed_inode
        if inode is None or inode.data_version != known.data_version or inode.version < known.version:
            return None
        if inode.mode & (stat.S_ISUID | stat.S_ISGID) or inode.xattr_bytes or inode.is_sealed:
            return None  # the commit may take privileges away, or fail
        # A commit names no user: a grant allows it if any user of this machine may write.
        return inode if session.ids.may_open(m.Credentials(inode.uid, inode.gid), inode, False, True) else None

    def write(self, file: FileData) -> bool:
        """Make a step of an older file's changes. False: they stay with the file."""
        if (inode := self._base_of(file)) is None or (request := file.inline_changes()) is None:
            return False
        written = effects.written(inode, request, file.inode.ctime_ns)
        # In this order: a holder must have the step when it drops its copy of the bytes.
        self._names.add(step_of(m.Op.COMMIT_INLINE, request, file.ino, written.ctime_ns), (written,), {})
        file.stepped(request, written)
        self._creates.written(file.ino)
        return True
