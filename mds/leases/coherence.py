"""Keeps the caches of all clients coherent: grants leases with replies, and holds mutations until caches are dropped.

The steps of a mutation, from its arrival (docs/internals/leases.md says why they suffice):

1. **grace**: a session that an earlier leader knew may hold leases that this one does not know. Wait until it reports,
   or expires.
2. **admission**: mark what the mutation changes. First wait if one of its names is being changed, or if another session
   may have created a file of that name and not committed it yet.
3. **recall**: sessions with leases on what is marked drop it and acknowledge. One that keeps written bytes commits
   them.
4. **apply**, through Raft.
5. **end**: grant the session that sent the mutation leases on what the reply has, remove the marks, send the reply.

A read of a file, or of a name in a directory, on which another session has a write lease waits only until that session
has committed, or says that it owes other names only (`mds/leases/write_backs.py`).
`mds/leases/sharing.py` has the rules for inodes that several sessions write to.

Steps 2 to 5 belong to one leadership. If the next one begins before a mutation is proposed, it is refused with
NotLeader, which makes the client repeat it: it was admitted against leases that do not count any more.

No promise of Raft depends on any of this: the leases are lost with the leader, which costs a grace period.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import filterfalse
from operator import itemgetter
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import NotLeader, PosixError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import LEASES_PER_SESSION_MAX, SLOTS_PER_SESSION
from shoalfs.base.method import Message
from shoalfs.base.snapshot_numbers import is_list, is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.leases.bulk_recalls import BulkRecalls
from shoalfs.mds.leases.byte_ranges import ByteRanges
from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.conflicts import LISTING_READS, Conflicts
from shoalfs.mds.leases.directory_leases import Tree
from shoalfs.mds.leases.grace import Grace
from shoalfs.mds.leases.holds import Holds
from shoalfs.mds.leases.layout_turns import LayoutTurns
from shoalfs.mds.leases.lease_table import Change, LeaseTable
from shoalfs.mds.leases.looks import Looks
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.leases.sharing import ATTRIBUTES, Dating, Sharing, alters_directory, leaves_names
from shoalfs.mds.leases.write_backs import WriteBack, WriteBacks
from shoalfs.mds.locks.contention import Contention
from shoalfs.mds.locks.holdups import Holdups, Waiting
from shoalfs.mds.ops.answers import InodePrefix, inodes_in_reply
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.mds.query.stored_replies import StoredFetchedMany, StoredFoundMany, StoredListing
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.runner import Parked, park, wake
from shoalfs.transport.waiting import wait_for

log = logging.getLogger("shoal.mds.coherence")

THROUGH_MS: Final = 1_000  # a mount that is refused the write lease of a contended file asks again after this, at most
_READS_BEFORE_CHANGE_MAX: Final = 8  # a session that makes more is polling, and is not about to create the name


class _Made(Message, frozen=True):
    """The beginning of a reply to CREATE."""

    inode: InodePrefix
    created: bool


class _SteppedFile(Message, frozen=True):
    """The beginning of the outcome of a step that has created a file, or linked chunks to one."""

    inode: InodePrefix


class _Stepped(msgspec.Struct):
    """What the steps of one mutation have done."""

    changed: set[InodeId] = msgspec.field(default_factory=set)
    new_directories: list[InodeId] = msgspec.field(default_factory=list)


_stepped_file = msgspec.msgpack.Decoder(_SteppedFile)
_inode_prefix = msgspec.msgpack.Decoder(InodePrefix)
_made = msgspec.msgpack.Decoder(_Made)
_stepped = msgspec.msgpack.Decoder(m.RawStepped)


def _touched(txn: ReadTxn, session: SessionId, commands: Sequence[m.Command]) -> WriteSet:
    """Return the names and inodes that these commands will change."""
    touched = touched_by(txn, commands)
    for command in commands:
        if command.op == m.Op.CREATE and (ino := _created_before(txn, session, command)) is not None:
            touched.inodes.add(ino)  # it is leased as a new file, but others may have cached it meanwhile
    return touched


def _created_before(txn: ReadTxn, session: SessionId, command: m.Command) -> InodeId | None:
    """The file that this CREATE has made, if it is a repetition."""
    if 0 < session <= keys.U64_MAX and 0 <= command.slot < SLOTS_PER_SESSION:
        recorded = records.RECORDED.load(txn, keys.slot(session, command.slot))
        if recorded is not None and recorded.seq == command.seq and not recorded.outcome.code:
            with suppress(msgspec.DecodeError):  # the slot was used for another operation
                made = _made.decode(recorded.outcome.body)
                return made.inode.ino if made.created else None
    return None


class Admission(msgspec.Struct):
    """A mutation that was admitted, on its way through Raft. :meth:`end` must follow."""

    _coherence: Coherence
    _change: Change | None
    _commands: Sequence[m.Command]
    is_valid: Callable[[], bool]  # whether the leadership that admitted it still lasts, just before it is proposed
    inodes: Iterable[InodeId] = ()  # that it changes, with the directories of its names

    def end(self, outcomes: Sequence[m.Outcome] | None) -> tuple[tuple[bool, ...], tuple[InodeId, ...]]:
        """Remove the mutation's marks, and lease its results to its session.

        ``outcomes`` is None if it will never be applied, or if that is unknown, and then another leader decides.
        Returns for each outcome whether the session may cache its inodes; and the inodes that it may cache besides: the
        directories with changed names, and all that steps have changed.
        """
        change = self._change
        if change is None:
            return (), ()
        leased: tuple[bool, ...] = ()
        directories: tuple[InodeId, ...] = ()
        if outcomes is not None:
            self._coherence.sharing.applied(change, self._commands, outcomes)
        if outcomes is not None and change.session:
            stepped = _Stepped()
            leased = self._coherence.lease_outcomes(change, self._commands, outcomes, stepped)
            if stepped.changed or change.touched.names:
                directories = self._coherence.lease_directories(change, stepped.changed)
            if stepped.new_directories:
                self._coherence.share_new(change, stepped.new_directories)
            self._coherence.turns.applied(change, self._commands, outcomes)
        self._coherence.end(change)
        return leased, directories


async def _wait_in(parked: Parked) -> None:
    await park(parked)
    await trio.lowlevel.checkpoint_if_cancelled()  # the request's connection may have been replaced meanwhile


class Coherence:
    """The leases of one leadership: grants them with replies, and recalls them before changes.

    ``is_current`` returns whether that leadership still lasts.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        sessions: SessionTable,
        is_current: Callable[[], bool],
        now_ms: Callable[[], int],
        dating: Dating | None = None,
        tree: Tree | None = None,
    ) -> None:
        self._now_ms = now_ms
        self.table = LeaseTable(LEASES_PER_SESSION_MAX, tree)
        self.write_backs = WriteBacks()
        self.holds = Holds()
        # Recalls and sharing need each other: sharing sends recalls, and an answer may say that a session is stuck.
        self.recalls = Recalls(nursery, sessions, is_current, self.table.drop_write, self._note_owed)
        self.needs = sessions.needs
        self.contention = Contention(now_ms)
        self.holdups = Holdups(now_ms, self.contention.waited)
        self.sharing: Sharing = Sharing(nursery, self, now_ms, dating or Dating())
        self.conflicts = Conflicts(self.sharing.calm)
        self.bulk = BulkRecalls(nursery, self)
        self.looks = Looks(self)
        self.turns = LayoutTurns(nursery, self, sessions)
        self._sessions = sessions
        self.is_current = is_current
        self._blocked: Parked = {}  # until a change ends; the oldest tries first, so that none starves
        self._grace = Grace(sessions, is_current)

    @property
    def is_over(self) -> bool:
        return not self.is_current()

    def opens_among(self, inos: set[InodeId]) -> Mapping[SessionId, object]:
        """Return the sessions that have any of these inodes open."""
        return self._sessions.opens_among(inos)

    def _note_owed(self, session: SessionId, directory: InodeId, owed: m.OwedNames) -> None:
        """Record that a session is stuck in the recall of a directory, and which names it still owes."""
        self.write_backs.note_owed(session, directory, owed)
        if (shared := self.sharing.inodes.get(directory)) is not None and session in shared.recalling:
            shared.stuck.add(session)

    # --- replies under leases ----------------------------------------------------------------------------------------

    def looked_up(self, request: m.Lookup, inode: m.Inode | None) -> m.LookedUp:
        """Return the reply to a lookup, with the leases that the session can have.

        A name that is missing in a contended directory gets none, since it is likely to be created next. That would
        recall a lease on the directory's names, and with it all names in the session's kernel.
        """
        session, parent = request.session, request.parent
        if parent in self.sharing.inodes:
            self.conflicts.stepped(parent, session)
        self.conflicts.read(parent, session, is_poll=inode is None)
        shares = self.sharing.shares_subdirectories(parent)
        if parent in self.sharing.inodes:
            leased = inode is not None and self.lease(session, inode)
            return m.LookedUp(inode, leased, is_shared=True, shares_subdirectories=shares)
        is_claimable = (
            inode is None
            and self.conflicts.is_contended(parent)
            and self.conflicts.reads(parent, session) <= _READS_BEFORE_CHANGE_MAX
            and not self.table.has_names(session, parent)
        )
        # In a grace period, a session may have created files there that it has not reported yet.
        may_lease = not (is_claimable or self._sessions.in_grace(session))
        name_leased = may_lease and self.table.lease_names(session, parent, request.name)
        leased = inode is not None and self.lease(session, inode)
        self.relieve(session)
        return m.LookedUp(inode, leased, name_leased, is_claimable, shares_subdirectories=shares)

    def found_many(self, request: m.LookupMany, answer: StoredFoundMany) -> StoredFoundMany:
        """Add the leases that the session can have to the reply to a LookupMany."""
        session, items = request.session, []
        is_known = not self._sessions.in_grace(session)
        for (parent, name), item in zip(request.items, answer.items, strict=False):
            prefix = None if item.inode is None else _inode_prefix.decode(item.inode)
            is_name = item.errno in (0, errno.ENOENT) and name not in (b".", b"..")
            name_leased = is_known and is_name and self.table.lease_names(session, parent, name)
            leased = (
                is_known and prefix is not None and self._may_last(session, prefix) and self._lease(session, prefix)
            )
            items.append(msgspec.structs.replace(item, leased=leased, name_leased=name_leased))
        self.relieve(session)
        return StoredFoundMany(tuple(items))

    def lease(self, session: SessionId, inode: m.Inode | InodePrefix) -> bool:
        """Lease an inode to the session if possible. Returns whether it may cache the inode as the reply has it."""
        if not session or not self._may_last(session, inode):
            return False
        leased = not self._sessions.in_grace(session) and self._lease(session, inode)
        self.relieve(session)
        return leased

    def _lease(self, session: SessionId, inode: m.Inode | InodePrefix, own: Change | None = None) -> bool:
        leased = self.table.lease_inode(session, inode.ino, own)
        if leased:
            self.table.note_name(session, inode.ino, has_name=bool(inode.nlink))
        return leased

    def _may_last(self, session: SessionId, inode: m.Inode | InodePrefix) -> bool:
        """Whether the session may cache the inode at all.

        One without a name is removed without a recall, unless open.
        """
        return bool(inode.nlink) or self._sessions.may_have_open(session, inode.ino)

    def listed(self, request: m.ReadDir, listing: StoredListing) -> StoredListing:
        """Add the leases that the session can have to a page of a listing."""
        session = request.session
        if not session:
            return listing
        grace = bool(self._sessions.unreported)
        begins_shared = request.ino in self.sharing.inodes and not request.cookie
        self.conflicts.read(request.ino, session, LISTING_READS if begins_shared else 0)
        inos = [_inode_prefix.decode(entry.inode).ino for entry in listing.entries if not entry.damaged]
        if request.is_uncached and not grace:
            return msgspec.structs.replace(
                listing, unleased=tuple(self.table.lease_inodes(session, inos, dry_run=True))
            )
        leased = not grace and self.table.lease_names(session, request.ino, None)
        unleased = inos if grace else self.table.lease_inodes(session, inos)
        self.relieve(session)
        return msgspec.structs.replace(listing, leased=leased, unleased=tuple(unleased))

    def fetched(self, request: m.FetchFiles, answer: StoredFetchedMany) -> StoredFetchedMany:
        """Grant the leases that ``answer`` proposes, and clear those that cannot be granted."""
        session = request.session
        inos = [ino for ino, item in zip(request.inos, answer.items, strict=False) if item.leased]
        is_known = session and not self._sessions.in_grace(session)
        refused = set(self.table.lease_inodes(session, inos, compact=request.is_compact) if is_known else inos)
        self.relieve(session)
        if not refused:
            return answer
        pairs = zip(request.inos, answer.items, strict=False)
        return StoredFetchedMany(
            tuple(msgspec.structs.replace(item, leased=False) if ino in refused else item for ino, item in pairs)
        )

    def lease_outcomes(
        self, change: Change, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome], stepped: _Stepped
    ) -> tuple[bool, ...]:
        """Grant the session of ``change`` leases on all inodes in the outcomes, except on those that are removed.
        Adds to ``stepped`` what steps have changed."""
        leased = []
        for command, outcome in zip(commands, outcomes, strict=True):
            if command.op == m.Op.STEPS and not outcome.code:
                reply = _stepped.decode(outcome.body)
                stepped.changed.update(reply.changed)
                stepped.new_directories += [ino for ino, is_dir in reply.made if is_dir]
                leased.append(not (reply.made or reply.removed) or self._lease_made(change.session, reply))
                continue
            inodes = () if outcome.code else inodes_in_reply(command.op, outcome.body)
            each = []
            for inode in inodes:
                if not inode.nlink and command.op in (m.Op.UNLINK, m.Op.RENAME):
                    self._sessions.note_removed(change.session, inode.ino)
                if self._may_last(change.session, inode):
                    each.append(self._lease(change.session, inode, change))
                else:
                    self.table.drop_inode(change.session, inode.ino)
            if command.op == m.Op.CREATE and not outcome.code:
                made = _made.decode(outcome.body)
                if made.created:
                    self.table.directories.leave_out(made.inode.ino)
                    each.append(self.table.lease_write(change.session, made.inode.ino))
            leased.append(bool(each) and all(each))
        self.relieve(change.session)
        return tuple(leased)

    def _lease_made(self, session: SessionId, reply: m.RawStepped) -> bool:
        """Grant the write leases of the inodes that steps have made. Returns whether all were granted.

        The session has relied on them since it made the inodes. No other session knows their numbers yet.
        """
        for ino in reply.removed:
            self.table.drop_inode(session, ino)
            self._sessions.note_removed(session, ino)
        if reply.removed:
            made = {_stepped_file.decode(body).inode.ino for body in reply.with_files()}
            for ino in made.intersection(reply.removed):  # a program may still have it open
                self._sessions.hold(session, ino)
        is_dir = dict(reply.made)
        granted = self.table.lease_writes(session, self._sessions.hold_all(session, list(is_dir)))
        has_names = [self.table.hold_names(session, ino) for ino in filter(is_dir.get, granted)]
        return len(granted) == len(is_dir) and all(has_names)

    def lease_directories(self, change: Change, stepped: set[InodeId]) -> tuple[InodeId, ...]:
        """Grant the session of ``change`` leases on the directories in which it changed names: after a create, the
        kernel next requests the directory's times. Also on the inodes of ``stepped``."""
        changed = stepped.union(filterfalse(is_list, set(map(itemgetter(0), change.touched.names))))
        return tuple(changed.difference(self.table.lease_inodes(change.session, changed, change)))

    def share_new(self, change: Change, directories: Iterable[InodeId]) -> None:
        """Share those of the directories that steps have made for which other writers are about to ask.

        One message recalls all their write leases, and no program waits for it.
        """
        shared = self.sharing.inherit_stepped(change, directories)
        self._recall_writes({ino: change.session for ino in shared if self.table.writer(ino) == change.session})

    def keep_within(self, total_max: int, sessions_max: int) -> bool:
        """Recall old leases of some sessions, also of idle ones, while all together hold more than ``total_max``.
        Returns whether there were any."""
        crowded = self.table.share_out(total_max)
        for session in crowded[:sessions_max]:
            self.relieve(session)
        return bool(crowded)

    def relieve(self, session: SessionId) -> None:
        """Recall old leases of a session that holds too many, in the background."""
        surplus = self.table.crowded(session)
        if surplus is not None:
            self._recall(self.table.call_back(session, surplus), self.end)

    def attributes_changed(self, ino: InodeId) -> None:
        """Invalidate an inode in all caches, in the background: no client has to wait for this change."""
        change = self.table.begin(SessionId(0), WriteSet(inodes={ino}))
        if change.recalls:
            self._recall(change, self.end)
        else:
            self.end(change)

    @contextmanager
    def withholding(self, inos: Iterable[InodeId]) -> Iterator[bool]:
        """Recall the leases on these inodes in the background, and grant none within the block. Gives whether there
        were any."""
        change = self.table.begin(SessionId(0), WriteSet(inodes=set(inos)))
        try:
            has_recalls = bool(change.recalls)
            self._recall(change, lambda _: None)
            yield has_recalls
        finally:
            self.end(change)

    # --- written bytes -----------------------------------------------------------------------------------------------

    def must_settle(self, session: SessionId, ino: InodeId, name: bytes | None = ATTRIBUTES) -> bool:
        """Whether the stored state of ``ino``, or of a name in it (None: of any), may lack what another session has
        written: see :meth:`settle`."""
        if self.table.writer(ino) not in (None, session) and not self.write_backs.is_free(ino, name):
            return True
        if self._sessions.unreported and self._sessions.in_grace(session):
            return True
        if name != ATTRIBUTES and self.holds.against(session, ino):
            return True
        return ino in self.sharing.inodes and bool(self.sharing.others(session, ino, name))

    async def settle(self, session: SessionId, ino: InodeId, name: bytes | None = ATTRIBUTES) -> None:
        """Have other sessions commit what they keep of an inode or a name, and wait until they have, or never will.

        In a grace period the writers are not known, so this first waits for their reports.
        """
        if self._sessions.in_grace(session):
            await self._grace.wait_for_reports(session)
        if name != ATTRIBUTES:
            await self.holds.wait(session, ino)
        writer = self.table.writer(ino)
        if writer is not None and writer != session:
            with self.holdups.waiting(session, writer, "write", ino), self.needs.waiting(session, lambda: (writer,)):
                await wait_for((recall := self.recall_write(writer, ino)).answered)
                if not self.write_backs.is_free(ino, name):
                    await wait_for(recall.done)
        parts = self.sharing.inodes[ino].parts if name and self.sharing.others(session, ino, name) else None
        if name and isinstance(parts, Claims):
            await self.looks.for_claim(session, parts, ino, name)
        if holders := self.sharing.others(session, ino, name):
            await self.sharing.wait_for(session, self.sharing.inodes[ino], holders)

    def may_look(self, session: SessionId, ino: InodeId) -> bool:
        """Whether all that the store may lack of ``ino`` is with a holder of its write lease that is not being
        recalled: see :class:`Looks`."""
        is_written = self.table.writer(ino) not in (None, session) and ino not in self.write_backs
        return is_written and not self._sessions.in_grace(session)

    def may_write_at_once(self, session: SessionId, ino: InodeId) -> bool:
        """Grant the write lease, if that takes no recall."""
        free = ino not in self.write_backs and not self.conflicts.is_contended(ino)
        return free and not self._sessions.in_grace(session) and self.table.lease_write(session, ino)

    def lease_free(self, request: m.LeaseFree) -> m.FreeLeased:
        """Grant write leases that take no recall."""

        session, table = request.session, self.table
        if self._sessions.in_grace(session):
            return m.FreeLeased(())

        def grant(inos: Iterable[InodeId]) -> Sequence[InodeId]:
            free = [ino for ino in inos if ino not in self.write_backs and not self.conflicts.is_contended(ino)]
            leased = table.lease_writes(session, free)
            granted = self._sessions.hold_all(session, leased)
            for ino in set(leased).difference(granted) if len(granted) < len(leased) else ():
                table.drop_write(session, ino)
            return granted

        needed = grant(request.needed)
        return m.FreeLeased((*needed, *(grant(request.wanted) if len(needed) == len(request.needed) else ())))

    async def lease_write(
        self, session: SessionId, ino: InodeId, *, directory: bool, replaces: bool = False, appends: bool = False
    ) -> m.WriteLeased:
        """Grant the write lease, once no other session holds any lease on the inode or, for a directory, on its names;
        then the session gets one on these, too. Raises NotLeader. Cancelled: nothing is left behind."""
        conflicts, is_in_grace = self.conflicts, self._sessions.in_grace(session)
        if self.table.holders(ino, names=True) - {session} and ino not in self.sharing.inodes:
            conflicts.recalled_caches(ino, session, for_lease=True)
        is_contended = conflicts.is_contended(ino) and not is_in_grace and not is_shown(ino)
        has_writers = bool(conflicts.turns(ino, session))
        if directory and await self.share_directory(session, ino):
            return m.WriteLeased(granted=False, is_shared=True)
        if is_contended and not directory and has_writers and appends:
            self.sharing.share(ino, ByteRanges, session)
        if ino in self.sharing.inodes or (is_contended and not directory and (has_writers or not replaces)):
            return m.WriteLeased(granted=False, through_ms=THROUGH_MS)
        if is_in_grace:
            return m.WriteLeased(granted=False)
        if ino in self.write_backs:
            with self.needs.waiting(session, lambda: filter(None, [self.table.writer(ino)])):
                await wait_for(self.write_backs[ino].answered)
            self._check_current()
            if self.write_backs.is_free(ino):
                return m.WriteLeased(granted=False)
        wanted = WriteSet(inodes={ino}, directories={ino} if directory else set())
        change = self.table.begin(session, wanted)
        change.may_keep = wanted.directories
        try:
            await self.wait_settled(change, or_owed=True)
            self._check_current()
            granted = ino not in self.write_backs and self.table.lease_write(session, ino)
        finally:
            self.end(change)
        if change.kept and not granted:
            conflicts.refused(ino, session)
            await self.share_directory(session, ino)
            return m.WriteLeased(granted=False, is_shared=True)  # so the mount asks again, unless it gets claims
        if granted and directory and not self.table.hold_names(session, ino):
            self.table.drop_write(session, ino)
            granted = False
        return m.WriteLeased(granted)

    async def share_directory(self, session: SessionId, ino: InodeId) -> bool:
        """Share it if it is contended, and wait until claims are granted, or a stuck writer prevents that. False,
        without a wait: it is not shared."""
        if self.conflicts.is_contended(ino) and not self._sessions.in_grace(session) and not is_shown(ino):
            self.sharing.share(ino, Claims, session)
        if (shared := self.sharing.inodes.get(ino)) is not None:
            with self.needs.waiting(session, lambda: filter(None, [self.table.writer(ino)])):
                if not shared.ready.is_set() and (writer := self.table.writer(ino)) is not None:
                    await wait_for(self.recall_write(writer, ino).answered)
                if not self.write_backs.is_free(ino):
                    await wait_for(shared.ready)
        return shared is not None

    def restore_writes(self, session: SessionId, inodes: Iterable[InodeId]) -> None:
        """Give a session back the write leases that it had from an earlier leader.

        The grace period still lasts, so no other session has got a lease on these inodes.
        """
        for ino in inodes:
            if not self.table.lease_write(session, ino):
                log.warning("session %d has uncommitted writes to inode %d without a lease", session, ino)

    def recall_write(self, writer: SessionId, ino: InodeId, *, for_quota: bool = False) -> WriteBack:
        """Recall the write lease, unless that is under way. The holder keeps nothing that is written after the recall,
        so later callers need no second one."""
        if ino not in self.write_backs:
            self.recalls.write_back(writer, ino, self._begin_recall(writer, ino), for_quota)
        return self.write_backs[ino]

    def _recall_writes(self, writers: Mapping[InodeId, SessionId]) -> None:
        """As :meth:`recall_write` for each inode, with one message to each writer."""
        new = [(writer, ino) for ino, writer in writers.items() if ino not in self.write_backs]
        self.recalls.write_back_many([(*one, self._begin_recall(*one)) for one in new])

    def _begin_recall(self, writer: SessionId, ino: InodeId) -> Callable[[], None]:
        """Record that the write lease on an inode is being recalled.

        Returns the function to call when the recall is done.
        """
        self.write_backs[ino] = WriteBack(writer)

        def done() -> None:
            self.table.drop_write(writer, ino)
            self.write_backs.end(ino)

        self.conflicts.recalled_write(ino, writer)
        self.looks.recalled(ino)
        self.contention.recalled(ino)
        return done

    # --- mutations ---------------------------------------------------------------------------------------------------

    async def admit(self, request: m.Mutate, txn: ReadTxn) -> Admission:
        """Wait until no other session caches what a mutation changes: steps 1 to 3 of the module's description.

        ``txn`` always shows the present state. Raises NotLeader if the leadership ends meanwhile, and
        PosixError(EWOULDBLOCK) if the request may not wait. A cancellation leaves nothing behind.
        """
        session, commands = request.session, request.commands
        while True:
            if not (touched := _touched(txn, session, commands)):
                return Admission(self, None, commands, self.is_current)
            if (wait := self._in_the_way(session, touched)) is None:
                break
            if request.at_once:
                raise PosixError(errno.EWOULDBLOCK)
            await wait()
            self._check_current()
        change = self.table.begin(session, touched, txn, only_adds=leaves_names(commands))
        try:
            for directory, _ in self.table.written_names(session, touched) if change.writers else ():
                if directory in change.writers and not alters_directory(directory, commands, txn):
                    del change.writers[directory]  # its writer is stuck, and owes other names
            holders = self.sharing.begin(change, commands, txn)
            if change.recalls or change.writers or holders:
                if request.at_once:
                    raise PosixError(errno.EWOULDBLOCK)
                if change.recalls and session:
                    self.sharing.count_recalls(change)
                await (self.wait_settled(change) if change.writers or holders else self._wait_recalled(change))
                for shared, sessions in holders:
                    await self.sharing.wait_for(session, shared, sessions)
                self._check_current()
        except BaseException:
            self.end(change)
            raise
        return Admission(self, change, commands, self.is_current, touched.inodes.union(dict(touched.names)))

    def _in_the_way(self, session: SessionId, touched: WriteSet) -> Callable[[], Awaitable[object]] | None:
        """Return what the mutation has to wait for before it sets its marks, or None."""
        if self._sessions.unreported and self._sessions.in_grace(session):
            return partial(self._grace.wait_for_reports, session)
        if touched.names:
            for name in self.table.written_names(session, touched):
                if not self.write_backs.is_free(*name):
                    return partial(self.settle, session, *name)
            if (claimed := self.sharing.claimed(session, touched)) is not None:
                return partial(self.settle, session, *claimed)
            if self.table.blocked(touched):
                return partial(_wait_in, self._blocked)
        return partial(_wait_in, self._blocked) if self.turns.holds_back(session, touched) else None

    def end(self, change: Change) -> None:
        """Remove the marks of a change, and wake the mutations that wait for them."""
        self.sharing.end(change)
        self.table.end(change)
        wake(self._blocked)

    async def wait_settled(self, change: Change, *, or_owed: bool = False) -> None:
        """Return when no other session caches what ``change`` touches, or keeps written bytes of it. ``or_owed``:
        or is stuck, and has said which names it owes."""
        if len(change.writers) > 1:
            self._recall_writes(change.writers)
        recalls = {ino: self.recall_write(writer, ino) for ino, writer in change.writers.items()}
        pending = [(one.writer, ino, one.answered if or_owed else one.done) for ino, one in recalls.items()]
        with self.needs.waiting(change.session, lambda: (writer for writer, _, done in pending if not done.is_set())):
            if change.recalls:
                await self._wait_recalled(change)
            for writer, ino, event in pending:
                with self.holdups.waiting(change.session, writer, "write", ino):
                    await wait_for(event)

    async def _wait_recalled(self, change: Change) -> None:
        """Send the recalls of a change, and wait until all are acknowledged."""
        dropped = trio.Event()
        ino = next(iter(change.recalls.values())).subject
        self.contention.recalled(ino, len(change.recalls))
        wait = self.holdups.begin(change.session, change.recalls, "cache", ino)
        self._recall(change, lambda _: dropped.set(), wait)
        await wait_for(dropped)

    def _recall(self, change: Change, then: Callable[[Change], None], wait: Waiting | None = None) -> None:
        """Recall the leases of all sessions in ``change``; call ``then`` when all have acknowledged."""
        for session, what in list(change.recalls.items()):

            def acknowledged(session: SessionId = session) -> None:
                self.table.acknowledged(change, session)
                if (unused := self.table.call_back_unused(change, session)) is not None:
                    self._recall(unused, self.end)
                if not change.recalls:
                    if wait is not None:
                        self.holdups.end(wait, session)
                    then(change)

            self.recalls.push(session, what, acknowledged, marks=change)

    def _check_current(self) -> None:
        if not self.is_current():
            raise NotLeader

    # --- sessions ----------------------------------------------------------------------------------------------------

    def ended(self, session: SessionId) -> None:
        """Forget the leases of a session that has ended. Its client does not rely on them any more."""
        self.table.forget(session)
        self.holds.end(session)
        self.sharing.ended(session)
        self.recalls.ended(session)

    def evict(self, session: SessionId, dropped: Callable[[], None]) -> None:
        """Have the session drop all caches; ``dropped`` is called when it has done so, is silent, or has ended."""
        self._sessions.fence(session)
        self.recalls.push(session, WriteSet(), dropped, everything=True)
