"""OlderNames: leases on the names of a directory that are reduced to the names which existed then. Pure.

A new name cannot outdate one that exists. So when others begin to add names to a directory, a session may keep those
that it has cached. It caches no further ones, and no missing ones. The leader recalls such a name before it is removed
or replaced, and recalls nothing for the names that are made later: writers rename and remove these all the time.

The entries of a directory have rising cookies, which tell the two kinds apart. A session that has few names lists
them, so that it holds up no change of the others if it stops answering.
"""

from collections.abc import Collection, Set
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.ops.write_set import Name, entry_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_LISTED_MAX: Final = 1 << 20  # names of all sessions; beyond, a lease covers all older ones


class OlderNames:
    """The reduced leases among those of a :class:`~shoalfs.mds.leases.lease_table.LeaseTable`.

    ``directories``: all that have one.
    """

    def __init__(self) -> None:
        # The cookie before which a session's names lie. Invariant: no inner collection is empty.
        self._ends: dict[InodeId, dict[SessionId, int]] = {}
        self._unbounded: dict[InodeId, set[SessionId]] = {}  # their cookie is that at the next change
        self._listed: dict[tuple[SessionId, InodeId], frozenset[bytes]] = {}
        self._listed_count = 0
        self.directories = self._ends.keys()

    def has(self, session: SessionId, directory: InodeId) -> bool:
        return session in self._ends.get(directory, ())

    def reduce(self, session: SessionId, directory: InodeId, names: Collection[bytes] | None = None) -> None:
        """Reduce the session's lease to the names that exist now; with ``names``, to those among them."""
        if not self.has(session, directory):
            if names is not None and self._listed_count + len(names) <= _LISTED_MAX:
                listed = self._listed[session, directory] = frozenset(names)
                self._listed_count += len(listed)
            self._ends.setdefault(directory, {})[session] = keys.U64_MAX
            self._unbounded.setdefault(directory, set()).add(session)

    def drop(self, session: SessionId, directory: InodeId) -> None:
        """Forget that the lease is reduced: it has ended, or covers all names again."""
        if self.has(session, directory):
            self._listed_count -= len(self._listed.pop((session, directory), ()))
            del self._ends[directory][session]
            if not self._ends[directory]:
                del self._ends[directory]
            if directory in self._unbounded:
                self._unbounded[directory].discard(session)
                if not self._unbounded[directory]:
                    del self._unbounded[directory]

    def bound(self, txn: ReadTxn, directory: InodeId, writer: SessionId | None) -> None:
        """Note which names exist, before one in the directory changes.

        ``writer`` has the write lease of the directory. It may have cached names that it has yet to commit.
        """
        if directory not in self._unbounded:
            return
        with suppress(DamagedRecord):  # the leases then cover all names that exist
            if (inode := records.INODE.load(txn, keys.inode(directory))) is not None:
                for session in self._unbounded.pop(directory):
                    if session == writer:
                        self._unbounded[directory] = {session}
                    else:
                        self._ends[directory][session] = inode.next_cookie

    def concerned(self, txn: ReadTxn, name: Name, holders: Set[SessionId], *, only_adds: bool) -> Set[SessionId]:
        """Those of the ``holders`` of the directory's names that have to drop this one before a mutation of it.

        ``only_adds``: the mutation leaves a name that exists as it is.
        """
        ends = self._ends.get(name[0], {})
        if not (ends or only_adds):
            return holders
        try:
            entry = entry_of(txn, *name)
        except DamagedRecord:
            return holders
        if entry is None:
            return holders - ends.keys()
        older = () if only_adds else (one for one in holders if entry.cookie < ends.get(one, keys.U64_MAX))
        return {one for one in older if name[1] in self._listed.get((one, name[0]), (name[1],))}
