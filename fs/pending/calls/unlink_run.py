"""UnlinkRun: unlinks that one program makes in one directory without a pause, as rm(1) does.

Each is decided before its reply, by the rules of `fs/pending/calls/local_names.py`, but they enter the list and the
caches together. So **no other code of the mount may run before** :meth:`UnlinkRun.end`, and the native extension may
only answer from what was offered to it. Each is recorded for a successor at once, under the number that it will get.
A run takes only the last name of a file; it leaves all else to single calls.
"""

from collections.abc import Callable, Container
from stat import S_ISDIR
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.step_records import RecordedStep
from shoalfs.fs.pending.queue.change_queue import ChangeQueue, step_of
from shoalfs.fs.pending.queue.step_effects import with_entries
from shoalfs.mds import messages as m

_UNLINK: Final = int(m.Op.UNLINK)


class UnlinkRun:
    """Turns one program's consecutive unlinks in a directory into steps, with the checks made once.

    ``directory`` is its inode as the steps so far have left it; another step may change it. ``at_leader`` has the
    inodes that requests are changing. ``ended`` gets the directory after the run, and the number of unlinks.
    """

    def __init__(
        self,
        core: Core,
        queue: ChangeQueue,
        who: m.Credentials,
        directory: m.Inode,
        at_leader: Container[InodeId],
        ended: Callable[[m.Inode, int], None],
    ) -> None:
        self._cache = core.cache
        self._names = core.cache.names(directory.ino)
        self._is_dirty = core.files.is_dirty
        self._handles = core.handles
        self._records = core.records
        self._queue = queue
        self._room = queue.room
        self._who = who
        self._directory = directory
        self._at_leader = at_leader
        self._ended = ended
        self._now_ns = core.metadata.now_ns
        self._at_ns = directory.ctime_ns
        self._removed: dict[bytes, m.Inode] = {}
        self._steps: list[m.Step] = []

    def unlink(self, name: bytes, removal: m.Removal | None = None, unique: int = 0) -> int | None:
        """The time of the change. None: the run does not take it. The leases must not have expired. ``unique``: the
        kernel's number of the request."""
        ino, cache, queue, removed = self._names.get(name), self._cache, self._queue, self._removed
        if ino is None or ino not in cache.writes or (inode := cache.inode(ino)) is None:
            return None
        if ino in queue.files or ino in self._at_leader or name in removed or len(removed) >= self._room:
            return None
        if ino in queue.inodes:
            inode = queue.shown(inode)
        if inode.nlink != 1 or S_ISDIR(inode.mode) or self._is_dirty(ino) or self._handles.holders(ino):
            return None
        self._handles.invalidator.attributes(ino)  # without these it does not answer for the name either
        self._at_ns = at_ns = max(self._now_ns(), self._at_ns + 1, inode.ctime_ns + 1)
        removed[name] = inode = replace(inode, nlink=0, ctime_ns=at_ns)
        request = m.Unlink(self._who, self._directory.ino, name, removal=removal)
        self._steps.append(step := step_of(_UNLINK, request, ino, at_ns))
        self._records.put(queue.last + len(removed), RecordedStep(step, (inode, self._directory)))
        self._records.removed_at_once(unique, _UNLINK, inode)
        self._records.commit()
        return at_ns

    def end(self) -> list[InodeId]:
        """Append the steps, and show their effects. Returns the files that were removed."""
        parent, removed = self._directory.ino, self._removed
        if not removed:
            return []
        inos = [file.ino for file in removed.values()]
        directory = with_entries(self._directory, self._at_ns, -len(removed))
        self._queue.add_unlinks(self._steps, removed.values(), directory)
        self._cache.own_removals(parent, removed, inos)
        self._ended(directory, len(removed))
        return inos
