"""The leases on what does not change in one shared inode. Pure.

* The **rights**: all attributes but the size, the times and a directory's link count.
* A single **name** that exists in a directory. So no new name needs a recall.
* Under the name WHOLE_FILE, all attributes of a file, until the next commit. An appender's own commit needs no recall.
"""

from collections.abc import Collection, Iterable
from typing import Final

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.leases.lease_table import Change
from shoalfs.mds.messages import WHOLE_FILE
from shoalfs.mds.ops.write_set import WriteSet

NAMES_PER_SESSION_MAX: Final = 1_024  # half of them are kept for subdirectories, through which paths lead

# For each session. Appenders that have overlapped do so again in their next rounds, and each recall delays a commit.
_OVERLAPPING_COMMITS: Final = 16


class PartialLeases:
    """The leases on what does not change in one shared inode. ``sessions``: all that may have one."""

    def __init__(self, ino: InodeId) -> None:
        self._ino = ino
        self._names: dict[bytes, set[SessionId]] = {}  # no set is empty
        self._counts: dict[SessionId, int] = {}  # Invariant: in how many of those sets each is
        self.sessions = self._counts.keys()
        self._commits_to_skip = 0  # before WHOLE_FILE is leased to appenders again
        self._readers: set[SessionId] = set()

    def note_reader(self, session: SessionId) -> None:
        """Record that the session has opened the file only for reading. That counts only if there are appenders."""
        if self.sessions:
            self._readers.add(session)

    def committed(self, session: SessionId) -> None:
        """A mutation of the session has recalled WHOLE_FILE, and is applied."""
        self.end_names((WHOLE_FILE,))
        self._commits_to_skip = max(0, self._commits_to_skip - 1)
        self._readers.discard(session)

    def is_worth_whole(self, session: SessionId) -> bool:
        """Whether a lease on WHOLE_FILE is likely to save more requests than its recall costs."""
        return session in self._readers or (session in self.sessions and not self._commits_to_skip)

    def lease_rights(self, session: SessionId) -> None:
        self._counts.setdefault(session, 0)

    def lease_name(self, session: SessionId, name: bytes, *, is_dir: bool) -> bool:
        if session not in self._names.get(name, ()):
            count = self._counts.get(session, 0)
            if count >= (NAMES_PER_SESSION_MAX if is_dir else NAMES_PER_SESSION_MAX // 2):
                return False
            self._counts[session] = count + 1
            self._names.setdefault(name, set()).add(session)
        return True

    def has_name(self, name: bytes) -> bool:
        return name in self._names

    def holders_of(self, name: bytes) -> Collection[SessionId]:
        return self._names.get(name, ())

    def recall_all(self, change: Change) -> None:
        """Have the change recall all these leases, also from its own sender.

        The sender may have yet to process a reply with the rights from before.
        """
        for session in self.sessions:
            change.recall_of(session).add(WriteSet(inodes={self._ino}, directories={self._ino}))

    def recall_name(self, change: Change, name: bytes) -> None:
        """Have the change recall one name from the other sessions. Its sender has dropped the name already."""
        for session in self._names.get(name, ()):
            if session != change.session:
                change.recall_of(session).names.add((self._ino, name))
                if session not in self._readers:
                    self._commits_to_skip = _OVERLAPPING_COMMITS * len(self.sessions)

    def end_names(self, names: Iterable[bytes], only: Collection[SessionId] | None = None) -> None:
        for name in self._names.keys() & names:
            holders = self._names[name]
            for session in tuple(holders) if only is None else holders.intersection(only):
                holders.remove(session)
                self._counts[session] -= 1
            if not holders:
                del self._names[name]

    def drop(self, session: SessionId) -> None:
        self._readers.discard(session)
        if session in self._counts:
            self.end_names(tuple(self._names), (session,))
            del self._counts[session]
