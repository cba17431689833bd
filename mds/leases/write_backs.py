"""WriteBacks: the write leases that are being recalled, and what other sessions may do meanwhile.

A mount has created `d/f`, and no chunkserver takes the file. The recall of its lease on `d` then lasts as long as the
outage. So the mount replies with the names that it **owes**. Other sessions wait for these, for a listing, and for a
change of `d` itself. They may look up and change all other names.

The mount still counts as the writer of `d`. So no other session caches or claims anything there, and the late commit
has no recall to wait for.
"""

from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m


@dataclass(slots=True, eq=False)
class WriteBack:
    writer: SessionId
    owed: m.OwedNames | None = None
    answered: trio.Event = field(default_factory=trio.Event)  # it is done, or ``owed`` is known
    done: trio.Event = field(default_factory=trio.Event)


class WriteBacks(dict[InodeId, WriteBack]):
    """The recalls of write leases that are under way, by inode.

    Invariant: the writer of each was asked, and gets no new lease meanwhile.
    """

    def note_owed(self, session: SessionId, directory: InodeId, owed: m.OwedNames) -> None:
        if (recall := self.get(directory)) is not None and recall.writer == session:
            recall.owed = owed
            recall.answered.set()

    def end(self, ino: InodeId) -> None:
        recall = self.pop(ino)
        recall.done.set()
        recall.answered.set()

    def is_free(self, directory: InodeId, name: bytes | None = b"") -> bool:
        """Whether other sessions may use this name (None: all; empty: the attributes) before the recall is done."""
        recall = self.get(directory)
        if recall is None or recall.owed is None or name is None:
            return False
        return not name or not recall.owed.has(name)

    def shown(self, session: SessionId, inode: m.Inode) -> m.Inode:
        """The inode as a stat shows it while its writer owes a commit.

        As with a shared directory, the times hide no change, and the link count is 1, for unknown.
        """
        recall = self.get(inode.ino)
        if recall is None or recall.owed is None or recall.writer == session:
            return inode
        if (changed_ns := recall.owed.changed_ns) > inode.ctime_ns:
            inode = replace(inode, mtime_ns=changed_ns, ctime_ns=changed_ns)
        return replace(inode, nlink=1)
