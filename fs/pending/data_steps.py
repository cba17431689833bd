"""DataSteps: turns what programs have written to a small file into a complete step.

A complete step has the bytes, so the file is at rest: further steps may overwrite it, remove it, or rename it over
another. A pending file becomes a CREATE when its last handle is released; one of the native extension when it is taken
over (`fs/pending/native_creates.py`). The writes, appends and truncation of an older file become a COMMIT_INLINE at
each close or fsync.

Bytes that go into chunks are no complete steps: the leader may refuse their receipts, and the mount then has to store
them again (`fs/pending/closed_files.py`). Nor are those that a full metadata store may refuse.
"""

import stat

from msgspec.structs import replace

from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending import step_effects as effects
from shoalfs.fs.pending.change_queue import ChangeQueue, step_of
from shoalfs.fs.pending.closed_files import ClosedFiles
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.local_names import LocalNames
from shoalfs.mds import messages as m


class DataSteps:
    def __init__(
        self,
        core: Core,
        queue: ChangeQueue,
        closes: ClosedFiles,
        names: LocalNames,
        creates: LocalCreates,
        *,
        is_enabled: bool,
    ) -> None:
        self._is_enabled = is_enabled
        self._closes = closes
        self._creates = creates
        self._session = core.session
        self._cache = core.cache
        self._handles = core.handles
        self._queue = queue
        self._names = names

    def create(self, file: FileData) -> None:
        """The last handle of a closed file is released. If it can, a complete step takes the place of its close."""
        ino, queue = file.ino, self._queue
        new = queue.files.get(ino) if self._is_enabled else None
        if new is None or new.was_sent or new.has_claim or ino in queue or ino not in self._cache.writes:
            return
        if self._handles.holders(ino) != 1 or (data := self._closes.last_content(file)) is None:
            return
        new.settle_times(file.inode)
        if (given := new.request.attributes) is not None:
            attributes = replace(given, directory_ns=new.directory_ns)
            for inode in self._names.make_closed([replace(new.request, data=data, attributes=attributes)]):
                self._closes.replaced(ino, inode)
                self._cache.born(inode)  # the release has ended the write lease, which the step has from the start

    def takes(self, file: FileData) -> bool:
        """Whether :meth:`write` would make a step now."""
        return self._base_of(file) is not None and file.inline_changes() is not None

    def _base_of(self, file: FileData) -> m.Inode | None:
        """The inode to which a step would apply the file's changes. None: they need a command of their own."""
        session = self._session
        is_taken = session.takes_data_steps or (session.room.takes_promises and not session.room.is_store_full)
        if not (self._is_enabled and file.kept and is_taken and self._queue.has_room_for_files):
            return None
        if file.ino in self._queue.files or file.ino in self._closes:
            return None
        if session.has_doubtful:  # such a command might land on the step's bytes
            return None
        if self._cache.has_quotas and not session.room.takes_promises:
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
