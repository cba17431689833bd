"""The leader's table of leases: which session may cache what. Pure.

A **lease** is the leader's promise to a session: before this changes, the leader recalls the lease, and waits until the
session has dropped what it cached. There are three kinds, each on one inode:

* on an **inode**: its attributes, its inline bytes, its extents;
* on the **names** of a directory: the inode of each name, and that a name does not exist;
* to **write** a file: its holder may keep written bytes, which the leader has it commit before any other session reads
  or changes the file;
* to write a **directory**, which is the same lease on a directory: its holder may create files in it, which the leader
  has it commit before any other session learns whether a name in the directory exists.

A lease may also cover all inodes in a directory (`mds/leases/directory_leases.py`). One on names may be
reduced to those that exist (`mds/leases/older_names.py`).

A mutation goes through three steps. The table has a :class:`Change` for each mutation between the first and the last:

1. :meth:`LeaseTable.begin` marks what the mutation touches, and says which sessions hold leases on it;
2. these sessions drop it, and :meth:`LeaseTable.acknowledged` removes their leases;
3. the mutation is applied, and :meth:`LeaseTable.end` removes the marks.

Coherence follows from these rules:

* nothing that is marked is leased, except what a mutation returns to its own session at its end;
* a marked name is not marked again: the second mutation waits for the first (:meth:`LeaseTable.blocked`). So the inode
  of a name cannot change between ``begin`` and the end;
* the session that sends a mutation keeps its leases, because the reply has the new state;
* while one session holds the write lease on an inode, no other holds a lease on that inode, or on the names of that
  directory. So its commit needs no recall, and waits for no other session;
* a mutation of a name waits until the write lease on its directory is recalled, *before* it marks the name
  (:meth:`LeaseTable.written_names`): the holder may have created a file of that very name.

A session holds at most ``per_session_max`` leases on inodes, as many on names, and as many blocks of compact leases on
inodes (`mds/leases/compact_leases.py`). When it comes near,
:meth:`LeaseTable.crowded` says which ones to recall: the least recently requested or used. Inodes that do not exist any
more take no place (:meth:`LeaseTable.removed`).
"""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Sequence, Set
from operator import itemgetter
from typing import Final

from msgspec import Struct, field

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.snapshot_numbers import INOS_MAX, SNAPSHOTS_NAME, is_list, is_shown
from shoalfs.mds.leases import fair_share
from shoalfs.mds.leases.compact_leases import CompactLeases
from shoalfs.mds.leases.directory_leases import DirectoryLeases, NoTree, Tree
from shoalfs.mds.leases.older_names import OlderNames
from shoalfs.mds.ops.write_set import Name, WriteSet
from shoalfs.mds.store.txn import ReadTxn

_MANY: Final = 4  # inodes or names: from here on, operations on sets cost less than a look at each
_UNHELD: Final[frozenset[SessionId]] = frozenset()


class _Held(Struct):
    """The leases of one session, the least recently requested or used first. ``until_closed``: those of ``inodes``
    without a name, which end with the last close. ``surplus``: old ones that are being recalled, if any."""

    inodes: dict[InodeId, None] = field(default_factory=dict)
    names: dict[InodeId, None] = field(default_factory=dict)
    writes: set[InodeId] = field(default_factory=set)
    until_closed: set[InodeId] = field(default_factory=set)
    surplus: WriteSet | None = None


class Change(Struct, eq=False):
    """A mutation between its admission and its end. ``recalls``: what each session has to drop before it may be
    applied, until the session acknowledges. ``writers``: which session has to commit its written bytes of which
    inode."""

    session: SessionId  # whose leases stay; 0: of no session
    touched: WriteSet
    recalls: dict[SessionId, WriteSet] = field(default_factory=dict)
    writers: dict[InodeId, SessionId] = field(default_factory=dict)
    ended: bool = False
    # The recalled directories in which sessions keep the names that exist, or may choose to; and who has done so,
    # with the names if it has listed them. ``unused``: the inodes that a session has asked to have recalled as well.
    keeps: Set[InodeId] = frozenset()
    may_keep: Set[InodeId] = frozenset()
    kept: dict[tuple[SessionId, InodeId], Collection[bytes] | None] = field(default_factory=dict)
    unused: dict[SessionId, Collection[InodeId]] = field(default_factory=dict)

    def recall_of(self, session: SessionId) -> WriteSet:
        recall = self.recalls.get(session)
        if recall is None:
            recall = self.recalls[session] = WriteSet()
        return recall


class LeaseTable:
    def __init__(self, per_session_max: int, tree: Tree | None = None) -> None:
        assert per_session_max >= 16, per_session_max
        self._max = per_session_max
        self._share = per_session_max  # of inodes, and of directories; see share_out
        self._held = defaultdict[SessionId, _Held](_Held)
        # Invariants: the sessions whose ``_Held`` has the inode; no empty sets.
        self._inode_holders: dict[InodeId, set[SessionId]] = {}
        self._names_holders: dict[InodeId, set[SessionId]] = {}
        self._older = OlderNames()
        self._compact = CompactLeases(per_session_max)
        # Invariant: the session whose ``_Held.writes`` has the inode; and then neither ``_inode_holders`` nor
        # ``_names_holders`` has another.
        self._writers: dict[InodeId, SessionId] = {}
        self.writer = self._writers.get
        # What is marked. Invariants: the sum over all changes that have not ended; no zero entries.
        self._changing_names: set[Name] = set()
        self._names_changing_in: dict[InodeId, int] = {}  # the number of changes
        self._changing_inodes: dict[InodeId, tuple[SessionId, ...]] = {}  # the session of each change
        self._changing_directories: dict[InodeId, int] = {}
        self.directories = DirectoryLeases(tree or NoTree(), self._compact.add, (self._changing_inodes, self._writers))

    # --- leases ------------------------------------------------------------------------------------------------------

    def lease_inode(self, session: SessionId, ino: InodeId, own: Change | None = None) -> bool:
        """Grant a lease on ``ino``. False: the session may not cache the inode. ``own``: a change of this session that
        was applied and has not ended yet."""
        mine = own is not None and ino in own.touched.inodes
        if len(self._changing_inodes.get(ino, ())) > mine or self._writers.get(ino, session) != session or is_list(ino):
            return False
        held = self._held[session]
        if ino in held.inodes:
            del held.inodes[ino]  # it comes after the others
        elif len(held.inodes) >= self._max:
            return False
        else:
            self._inode_holders.setdefault(ino, set()).add(session)
        held.inodes[ino] = None
        return True

    def lease_inodes(
        self,
        session: SessionId,
        inos: Iterable[InodeId],
        own: Change | None = None,
        *,
        compact: bool = False,
        dry_run: bool = False,
    ) -> list[InodeId]:
        """As :meth:`lease_inode`, for many. Returns those that the session may not cache. ``dry_run``: none is
        granted, and only those are returned that another session may be changing."""
        held, holders = self._held[session].inodes, self._inode_holders
        changing, writers, mine = self._changing_inodes, self._writers, () if own is None else own.touched.inodes
        refused, as_bits = [], []
        for ino in inos:
            if (ino in changing and len(changing[ino]) > (ino in mine)) or writers.get(ino, session) != session:
                refused.append(ino)
            elif dry_run:
                continue
            elif compact:
                as_bits.append(ino)
            elif ino in held:
                del held[ino]
                held[ino] = None
            else:
                if len(held) >= self._max:
                    refused.append(ino)
                    continue
                held[ino] = None
                others = holders.get(ino)
                if others is None:
                    holders[ino] = {session}
                else:
                    others.add(session)
        return refused + self._compact.grant(session, as_bits) if as_bits else refused

    def lease_names(self, session: SessionId, directory: InodeId, name: bytes | None) -> bool:
        """Grant a lease on all names of ``directory``. False: the session may not cache what was found for ``name``
        (None: for all of them)."""
        if not self.hold_names(session, directory):
            return False
        if name is not None:
            return (directory, name) not in self._changing_names and name != SNAPSHOTS_NAME
        return directory not in self._names_changing_in

    def hold_names(self, session: SessionId, directory: InodeId) -> bool:
        """As :meth:`lease_names`, if nothing was found yet. False: the session has no lease."""
        if directory in self._changing_directories:
            return False
        if self._writers.get(directory, session) != session or is_list(directory):
            return False
        held = self._held[session]
        if directory in held.names:
            del held.names[directory]
            self._older.drop(session, directory)
        elif len(held.names) >= self._max:
            return False
        else:
            self._names_holders.setdefault(directory, set()).add(session)
        held.names[directory] = None
        return True

    def lease_directories(self, session: SessionId, inos: Sequence[InodeId]) -> tuple[list[InodeId], set[InodeId]]:
        """Grant directory leases. Returns on which, and the inodes in them that are not covered."""
        leases, granted, all_busy = self.directories, [], set[InodeId]()
        leases.shrink(session, max(0, self._share - len(inos)))
        for ino in inos if leases.place_busy() else ():
            if leases.count(session) >= self._share or ino in self._writers or (busy := leases.busy_in(ino)) is None:
                continue
            if self.lease_names(session, ino, None):
                leases.grant(session, ino)
                granted.append(ino)
                all_busy.update(busy)
        return granted, all_busy

    def lease_write(self, session: SessionId, ino: InodeId) -> bool:
        """Grant the write lease on ``ino``, unless another session holds a lease on it, or is changing it. Changes of
        the session itself do not matter: one that creates file after file can have its directory."""
        if self.others_change(session, ino):
            return False
        if ino in self._writers:
            return self._writers[ino] == session
        if self.directories.holders:
            self.directories.split_off((ino,))
        may_be_cached = ino in self._inode_holders or ino in self._names_holders or self._compact.sessions
        if is_shown(ino) or (may_be_cached and not self.holders(ino, names=True) <= {session}):
            return False
        held = self._held[session]
        if len(held.writes) >= self._max:
            return False
        held.writes.add(ino)
        self._writers[ino] = session
        self.directories.note_busy((ino,))
        return True

    def lease_writes(self, session: SessionId, inos: Sequence[InodeId]) -> Sequence[InodeId]:
        """As :meth:`lease_write`, for many. Returns those whose write leases the session has now."""
        held, changing, mine = self._held[session], self._changing_inodes, (session,)
        if len(inos) < _MANY or len(held.writes) + len(inos) > self._max or max(inos) >= INOS_MAX:
            return [ino for ino in inos if self.lease_write(session, ino)]
        if self.directories.holders:
            self.directories.split_off(inos)
        free = set(inos)
        doubtful = self._held_by_others(session, free).union(
            self._names_holders.keys() & free, [ino for ino in free if changing.get(ino, mine) != mine]
        )
        free -= doubtful
        held.writes |= free
        self._writers.update(dict.fromkeys(free, session))
        self.directories.note_busy(free)
        return [ino for ino in inos if ino in free or self.lease_write(session, ino)] if doubtful else inos

    def _held_by_others(self, session: SessionId, inos: Set[InodeId]) -> set[InodeId]:
        """Return at least those of the inodes that other sessions may cache or write. Their parts of directory leases
        must be split off."""
        holders, own = self._inode_holders, {session}
        found = self._writers.keys() & inos
        found.update([ino for ino in holders.keys() & inos if holders[ino] != own], self._compact.near(inos))
        return found

    def others_change(self, session: SessionId, ino: InodeId) -> bool:
        """Whether the inode is marked for a change that is not the session's."""
        changers = self._changing_inodes.get(ino, ())
        return changers.count(session) < len(changers)

    def holders(self, ino: InodeId, *, names: bool = False) -> Set[SessionId]:
        """The sessions that may cache the inode; ``names``: or names in it."""
        if self.directories.holders:
            self.directories.split_off((ino,))
        holders, compact = (
            self._inode_holders.get(ino, _UNHELD),
            self._compact.holders(ino) if self._compact.sessions else (),
        )
        if names:
            return holders.union(compact, self._names_holders.get(ino, ()))
        return holders.union(compact) if compact else holders

    def name_holders(self, txn: ReadTxn, name: Name) -> Set[SessionId]:
        """The sessions whose leases on the names of its directory cover this one."""
        return self._older.concerned(txn, name, self._names_holders.get(name[0], _UNHELD), only_adds=False)

    def has_names(self, session: SessionId, directory: InodeId) -> bool:
        """Whether the session's lease covers all names of the directory, also the missing ones."""
        return session in self._names_holders.get(directory, _UNHELD) and not self._older.has(session, directory)

    def is_reduced(self, session: SessionId, directory: InodeId) -> bool:
        """Whether the session's lease covers only the older names of the directory."""
        return self._older.has(session, directory)

    def sessions(self) -> list[SessionId]:
        return list(self._held)

    def written(self, session: SessionId) -> set[InodeId]:
        """The inodes whose write leases the session has."""
        held = self._held.get(session)
        return set() if held is None else set(held.writes)

    def written_names(self, session: SessionId, touched: WriteSet) -> list[Name]:
        """The names in ``touched`` that another session may have changed without a commit."""
        writers = self._writers
        written = {one for one in set(map(itemgetter(0), touched.names)) if writers.get(one, session) != session}
        return [name for name in touched.names if name[0] in written] if written else []

    def drop_write(self, session: SessionId, ino: InodeId) -> None:
        """End the write lease: the session keeps no written bytes of ``ino`` any more, or never had the lease."""
        if self._writers.get(ino) == session:
            del self._writers[ino]
            self._held[session].writes.discard(ino)

    def removed(self, ino: InodeId) -> None:
        """The inode does not exist any more. Nothing of it can change, so its leases end without a recall."""
        self.directories.removed(ino)
        for session in tuple(self.holders(ino)):
            self.drop_inode(session, ino)
        for session in self._names_holders.pop(ino, _UNHELD):
            del self._held[session].names[ino]
            self._older.drop(session, ino)
        writer = self._writers.pop(ino, None)
        if writer is not None:
            self._held[writer].writes.discard(ino)

    def removed_files(self, inos: Set[InodeId]) -> None:
        """As :meth:`removed`, for many that were no directories."""
        for table in (self._inode_holders, self._names_holders, self._writers):
            for ino in table.keys() & inos:
                self.removed(ino)
        for ino in self._compact.near(inos):
            self.removed(ino)

    def used(self, session: SessionId, inos: Iterable[InodeId]) -> None:
        """The session used these from its cache: they are recalled after the others."""
        held = self._held.get(session)
        if held is not None:
            for ino in held.inodes.keys() & set(inos):
                del held.inodes[ino]
                held.inodes[ino] = None

    def drop_inode(self, session: SessionId, ino: InodeId) -> None:
        """End the session's lease on ``ino``."""
        self._compact.drop(session, ino)
        held = self._held.get(session)
        if held is not None and ino in held.inodes:
            del held.inodes[ino]
            held.until_closed.discard(ino)
            _discard(self._inode_holders, ino, session)

    def note_name(self, session: SessionId, ino: InodeId, *, has_name: bool) -> None:
        """Record whether an inode that the session has leased has a name. The lease on one without a name ends with the
        last close: see :meth:`closed`."""
        held = self._held[session]
        if not has_name:
            held.until_closed.add(ino)
        elif held.until_closed:
            held.until_closed.discard(ino)

    def closed(self, session: SessionId, inos: Collection[InodeId]) -> None:
        """The session does not have these inodes open any more."""
        if (held := self._held.get(session)) is None:
            return
        written = held.writes.intersection(inos)
        held.writes -= written
        for ino in written:
            del self._writers[ino]
        for ino in held.until_closed.intersection(inos) if held.until_closed else ():
            self.drop_inode(session, ino)

    def forget(self, session: SessionId) -> None:
        self._compact.forget(session)
        self.directories.forget(session)
        held = self._held.pop(session, None)
        if held is not None:
            for ino in held.writes:
                del self._writers[ino]
            for ino in held.inodes:
                _discard(self._inode_holders, ino, session)
            for directory in held.names:
                _discard(self._names_holders, directory, session)
                self._older.drop(session, directory)

    def crowded(self, session: SessionId) -> WriteSet | None:
        """The oldest leases of a session that holds nearly as many as it may; None if it does not, or if some are being
        recalled already."""
        held = self._held.get(session)
        if held is None or held.surplus is not None:
            return None
        some = max(1, self._share // 16)
        blocks = self._compact.blocks(session) if session in self._compact.sessions else 0
        if max(len(held.inodes), len(held.names), blocks) <= self._share - some:
            return None
        found = WriteSet()
        if len(held.inodes) > self._share - some:
            found.inodes.update(_oldest(held.inodes, some, self._changing_inodes))
        if blocks > self._share - some:
            found.inodes.update(self._compact.oldest(session, some, self._changing_inodes))
        if len(held.names) > self._share - some:
            found.directories.update(_oldest(held.names, some, self._changing_directories))
        return found or None

    def share_out(self, total_max: int) -> list[SessionId]:
        """Divide ``total_max`` leases on inodes and names among the sessions. Returns the sessions beyond their share.

        If all together hold more, those with the most count as crowded from now on. No lease is refused for this.
        """
        blocks = self._compact.blocks
        sizes = {session: (len(held.inodes), len(held.names), blocks(session)) for session, held in self._held.items()}
        counts = [count for of_session in sizes.values() for count in of_session]
        self._share = min(self._max, fair_share.level(counts, total_max) or self._max)
        if self._share == self._max:
            return []
        return [one for one, held in self._held.items() if held.surplus is None and max(sizes[one]) > self._share]

    # --- changes -----------------------------------------------------------------------------------------------------

    def blocked(self, touched: WriteSet) -> bool:
        """Whether a name in ``touched`` is being changed: then try again when a change has ended."""
        return not self._changing_names.isdisjoint(touched.names)

    def begin(
        self, session: SessionId, touched: WriteSet, txn: ReadTxn | None = None, *, only_adds: bool = False
    ) -> Change:
        """Admit a mutation of ``session``, which must not be blocked, and mark what it touches.

        With ``txn``, a name is recalled only from those whose copy it can outdate: see :meth:`OlderNames.concerned`.
        """
        assert self._changing_names.isdisjoint(touched.names)
        change = Change(session, touched)
        if self.directories.holders:
            self.directories.split_off(touched.inodes)
        held = self._held.get(session)  # no other session holds a lease on what this one may write
        inos = touched.inodes if held is None else touched.inodes - held.writes
        for ino in inos if len(inos) < _MANY else self._held_by_others(session, inos):
            for holder in self.holders(ino):
                if holder != session:
                    change.recall_of(holder).inodes.add(ino)
            writer = self._writers.get(ino, session)
            if writer != session:
                change.writers[ino] = writer
        for directory in touched.directories:
            for holder in self._names_holders.get(directory, ()):
                if holder != session:
                    change.recall_of(holder).directories.add(directory)
        for name in touched.names if len(touched.names) < _MANY else self._watched(session, touched.names):
            holders: Set[SessionId] = self._names_holders.get(name[0], _UNHELD)
            if txn is not None and name[0] in self._older.directories:
                self._older.bound(txn, name[0], self._writers.get(name[0]))
            if txn is not None and len(holders) > (session in holders):
                holders = self._older.concerned(txn, name, holders, only_adds=only_adds)
            for holder in holders:
                if holder != session:
                    change.recall_of(holder).names.add(name)
        self._mark(change)
        return change

    def _watched(self, session: SessionId, names: Set[Name]) -> list[Name]:
        """Return the names in directories on whose names another session has a lease, or any a reduced one."""
        directories = {
            one
            for one in set(map(itemgetter(0), names))
            if one in self._older.directories or not self._names_holders.get(one, _UNHELD) <= {session}
        }
        return [name for name in names if name[0] in directories] if directories else []

    def begin_sharing(self, directory: InodeId) -> Change:
        """As :meth:`begin`, for all of a directory in which sessions keep the names that exist."""
        change = self.begin(SessionId(0), WriteSet(inodes={directory}, directories={directory}))
        change.keeps = {directory}
        for session in [one for one in change.recalls if self._older.has(one, directory)]:
            change.recalls[session].directories.clear()
            if not change.recalls[session]:
                del change.recalls[session]
        return change

    def call_back(self, session: SessionId, surplus: WriteSet) -> Change:
        """A change that only recalls leases of one session (see :meth:`crowded`)."""
        assert not surplus.names, surplus
        change = Change(SessionId(0), surplus, {session: surplus})
        self._held[session].surplus = surplus
        if self.directories.holders:
            self.directories.split_off(surplus.inodes)
        self._mark(change)
        return change

    def call_back_unused(self, change: Change, session: SessionId) -> Change | None:
        """As :meth:`call_back`, of the inodes that the session has offered with its acknowledgement; None if none."""
        if not (offered := change.unused.pop(session, ())):
            return None
        held = self._held.get(session)
        if held is None or not (inos := {one for one in offered if one in held.inodes} - held.writes):
            return None
        unused = WriteSet(inodes=inos)
        if self.directories.holders:
            self.directories.split_off(inos)
        self._mark(recall := Change(SessionId(0), unused, {session: unused}))
        return recall

    def acknowledged(self, change: Change, session: SessionId) -> None:
        """The session has dropped what ``change`` recalled, is silent, or has ended. If the change was given up
        meanwhile, its marks are gone and the session may have new leases on the same inodes: these stay."""
        recall = change.recalls.pop(session, None)
        held = self._held.get(session)
        if recall is None or held is None:
            return
        if recall is held.surplus:
            held.surplus = None
        if change.ended:
            return
        for ino in recall.inodes:
            self.drop_inode(session, ino)
        for directory in recall.directories:
            if directory not in held.names:
                continue
            if (session, directory) not in change.kept:
                del held.names[directory]
                _discard(self._names_holders, directory, session)
                self._older.drop(session, directory)
            elif directory in change.touched.directories:  # or the session may have leased all names again meanwhile
                self._older.reduce(session, directory, change.kept[session, directory])

    def end(self, change: Change) -> None:
        """The mutation was applied, or never will be. Further calls have no effect."""
        if change.ended:
            return
        change.ended = True
        self._mark(change)

    # --- for operators -----------------------------------------------------------------------------------------------

    def held_by(self, session: SessionId) -> int:
        held = self._held.get(session)
        if held is None:
            return 0
        return len(held.inodes) + len(held.names) + len(held.writes) + self._compact.blocks(session)

    def _mark(self, change: Change) -> None:
        """Set its marks or, once it has ended, remove them."""
        touched, count = change.touched, _take if change.ended else _put
        self._changing_names ^= touched.names  # no name is marked twice
        changing, mine = self._changing_inodes, (change.session,)
        if change.ended:
            for ino in touched.inodes:
                if len(sessions := changing.pop(ino)) > 1:
                    at = sessions.index(change.session)
                    changing[ino] = sessions[:at] + sessions[at + 1 :]
        elif changing.keys().isdisjoint(touched.inodes):
            changing.update(dict.fromkeys(touched.inodes, mine))
        else:
            for ino in touched.inodes:
                changing[ino] = changing[ino] + mine if ino in changing else mine
        if self.directories.unplaced is not None:
            self.directories.note_busy(touched.inodes)
        if touched.names:
            count(self._names_changing_in, set(map(itemgetter(0), touched.names)))
        if touched.directories:
            count(self._changing_directories, touched.directories)


def _discard(holders: dict[InodeId, set[SessionId]], ino: InodeId, session: SessionId) -> None:
    sessions = holders[ino]
    sessions.discard(session)
    if not sessions:
        del holders[ino]


def _put[T](marks: dict[T, int], marked: Iterable[T]) -> None:
    for each in marked:
        marks[each] = marks.get(each, 0) + 1


def _take[T](marks: dict[T, int], marked: Iterable[T]) -> None:
    for each in marked:
        if left := marks.pop(each) - 1:
            marks[each] = left


def _oldest(held: Iterable[InodeId], count: int, marked: Container[InodeId]) -> list[InodeId]:
    found: list[InodeId] = []
    for ino in held:
        if len(found) == count:
            break
        if ino not in marked:
            found.append(ino)
    return found
