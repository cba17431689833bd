"""Sharing: directories and files that keep changing while they are contended (`mds/leases/conflicts.py`).

A lease on a whole inode would be recalled at every change there. So a **shared** inode is leased to no session, and its
writers hold parts of it: claims on names in a directory (`mds/leases/claims.py`), or byte ranges of a file
(`mds/leases/byte_ranges.py`). A request that could observe an uncommitted part waits until the holder has committed.
Sessions may cache what does not change (`mds/leases/partial_leases.py`).

* Sharing is a change that lasts (:class:`~shoalfs.mds.leases.lease_table.Change`): it recalls all leases on the inode,
  and its marks prevent new ones. No part is granted before these recalls have ended.
* A mutation **alters** the inode unless it only changes names in it, or commits bytes to fixed offsets. No part is
  granted from its admission to its end, and it waits for the holders.
* A recall ends all parts that the session holds of that inode, and it gets none meanwhile.
* Sharing ends with the contention, or when the changes pause. The next change of a contended inode begins it again.
"""

import stat
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter, itemgetter, ne
from typing import Final, NamedTuple, Protocol

import msgspec
import trio

from shoalfs.base.errors import DamagedRecord, ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import EXACT_STAT_MS, NEW_FILE_MS
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.leases.byte_ranges import ByteRanges
from shoalfs.mds.leases.claim_times import ClaimTimes
from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.conflicts import Conflicts
from shoalfs.mds.leases.lease_table import Change, LeaseTable
from shoalfs.mds.leases.needs import Needs
from shoalfs.mds.leases.partial_leases import PartialLeases
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.leases.subdirectories import Subdirectories
from shoalfs.mds.leases.write_backs import WriteBacks
from shoalfs.mds.locks.contention import Contention
from shoalfs.mds.locks.holdups import Holdups
from shoalfs.mds.model.step import is_removal
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.waiting import wait_for

SHARED_MAX: Final = 4_096  # inodes; further ones are leased and recalled as a whole
PAUSE_MS: Final = 3_000  # without a change; then readers get leases
ATTRIBUTES: Final = b""
"""In place of a name: the request is for the inode itself."""


_LOOK_MS: Final = 500
_APPENDS_PAUSE_MS: Final = 600_000  # instead of PAUSE_MS, for a file whose rights are leased: its times are exact
_STILL_READS_MAX: Final = 16  # of one session before a change; then the expected change is not coming
_UNUSED_MS: Final = 2 * NEW_FILE_MS + 8_000  # a mount commits its files, and releases an idle claim, sooner
_CREATING: Final = frozenset({m.Op.STEPS, m.Op.CREATE})
_ADDING: Final = _CREATING | {op for op, one in m.FOOTPRINTS.items() if one.effect is m.Effect.ADDS_NAMES} - {
    m.Op.RESTORE_OWN  # it has no session, and recalls all that an operator's restore does
}
_COMMITS: Final = frozenset({m.Op.COMMIT_INLINE, m.Op.COMMIT_EXTENTS})
_REPAIRING: Final = frozenset({m.Op.MEND, m.Op.MARK_REALM})  # may change a directory together with its names
_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_op_of: Final = attrgetter("op")
_code_of: Final = attrgetter("code")
_entry: Final = msgspec.msgpack.Decoder(m.Entry).decode
_set_attr: Final = msgspec.msgpack.Decoder(m.SetAttr).decode
_inline: Final = msgspec.msgpack.Decoder(m.CommitInline).decode
_commit: Final = msgspec.msgpack.Decoder(m.CommitExtents).decode


class Leases(Protocol):
    """What this module needs of :class:`~shoalfs.mds.leases.coherence.Coherence`."""

    table: LeaseTable
    conflicts: Conflicts
    recalls: Recalls
    write_backs: WriteBacks
    needs: Needs
    holdups: Holdups
    contention: Contention

    def opens_among(self, inos: set[InodeId]) -> Mapping[SessionId, object]: ...

    @property
    def is_over(self) -> bool: ...

    async def wait_settled(self, change: Change) -> None: ...

    def end(self, change: Change) -> None: ...


class Dating(NamedTuple):
    """The means to store the times that a shared directory has shown.

    ``now_ns``: the clock of the log. ``date`` returns whether the store has these times, or later ones; it raises
    ShoalError.
    """

    now_ns: Callable[[], int] = time.time_ns
    date: Callable[[m.DateDirectory], Awaitable[bool]] | None = None


@dataclass(slots=True, eq=False)
class Shared:
    ino: InodeId
    parts: Claims | ByteRanges
    leases: PartialLeases
    changed_ms: int
    changer: SessionId | None = None  # the last
    altering: int = 0  # mutations
    guessed_in: InodeId | None = None  # its parent, if it is shared because writers have met beside it
    has_met: bool = False  # a second session has changed it
    is_changing: bool = False  # a name has changed or is about to, and no program has set the mtime since
    is_closing: bool = False  # no partial lease is granted any more
    is_ending: bool = False  # nor any part
    removing: set[bytes] = field(default_factory=set)  # names that admitted mutations may remove or replace
    times: ClaimTimes = field(default_factory=ClaimTimes)
    ready: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)
    calm: trio.Event = field(default_factory=trio.Event)
    recalling: dict[SessionId, trio.Event] = field(default_factory=dict)
    recalled_s: dict[SessionId, float] = field(default_factory=dict)  # since when, for each of them
    stuck: set[SessionId] = field(default_factory=set)  # those of them that have said that they cannot commit

    @property
    def is_stuck(self) -> bool:
        return self.is_ending and bool(self.stuck) and self.stuck.issuperset(self.parts.members)

    def may_grant(self, session: SessionId) -> bool:
        return self.ready.is_set() and not (self.altering or self.is_ending or session in self.recalling)


class _Admitted(msgspec.Struct):
    txn: ReadTxn  # always shows the present state
    only_commits: bool
    only_adds: bool
    altered: list[Shared] = msgspec.field(default_factory=list)


class Sharing:
    """Begins and ends the sharing of inodes, and admits the changes of those that are shared.

    ``nursery`` runs one task for each shared inode.
    """

    def __init__(self, nursery: trio.Nursery, leases: Leases, now_ms: Callable[[], int], dating: Dating) -> None:
        self.inodes: dict[InodeId, Shared] = {}
        self.now_ns, self._date = dating
        self._subdirectories = Subdirectories()
        self._nursery = nursery
        self._leases = leases
        self._now_ms = now_ms
        self._admitted: dict[Change, _Admitted] = {}

    def share(
        self, ino: InodeId, kind: type[Claims | ByteRanges], changer: SessionId, *, is_needed: bool = False
    ) -> Shared | None:
        """Begin to share the inode, unless it is shared. None: too many are, and it is not ``is_needed``."""
        if ino in self.inodes or (len(self.inodes) >= SHARED_MAX and not is_needed):
            return self.inodes.get(ino)
        self._leases.conflicts.assume(ino, changer)
        shared = self.inodes[ino] = Shared(ino, kind(), PartialLeases(ino), self._now_ms())
        for change, admitted in self._admitted.items():
            if ino in change.touched.inodes:
                shared.altering += 1
                admitted.altered.append(shared)
        table = self._leases.table
        change = table.begin_sharing(ino) if kind is Claims else table.begin(SessionId(0), WriteSet(inodes={ino}))
        if not change.recalls and not change.writers:
            shared.ready.set()
        self._nursery.start_soon(self._last, shared, change)
        return shared

    def calm(self, ino: InodeId) -> None:
        """Let the sharing of an inode end, because it is not contended any more."""
        if (shared := self.inodes.get(ino)) is not None:
            shared.calm.set()
            if shared.guessed_in is not None and not shared.has_met:
                self._subdirectories.forget(shared.guessed_in)

    async def end_directory(self, session: SessionId, ino: InodeId) -> None:
        """Return when the present sharing of this directory has ended, if there is one, or if only stuck mounts keep it
        from ending."""
        if (shared := self.inodes.get(ino)) is not None and isinstance(claims := shared.parts, Claims):
            shared.is_closing = True
            shared.calm.set()
            with self._leases.needs.waiting(session, lambda: {*claims.members} - {session}):
                while not (shared.ended.is_set() or shared.is_stuck or self._leases.write_backs.is_free(ino)):
                    with trio.move_on_after(_LOOK_MS / 1000):
                        await wait_for(shared.ended)

    async def _last(self, shared: Shared, change: Change) -> None:
        try:
            await self._leases.wait_settled(change)
            shared.ready.set()
            await self._wait_unused(shared)
            shared.is_closing = True
            await self._recall_partial(shared)
            shared.is_ending = True
            while shared.parts.members and not self._leases.is_over:
                for recalled in [self.recall(shared, member) for member in shared.parts.members]:
                    await wait_for(recalled)  # no client needs these parts, so a silent member keeps them
            await self._store_times(shared)
        finally:
            shared.is_closing = shared.is_ending = True
            shared.ready.set()
            del self.inodes[shared.ino]
            if shared.guessed_in is not None:
                self._leases.conflicts.forget(shared.ino)  # it has had none of its own
            self._leases.end(change)
            shared.ended.set()

    async def _wait_unused(self, shared: Shared) -> None:
        """All inodes are checked at the same moments, so that their recalls and log entries travel together."""
        parts = shared.parts
        while not (self._leases.is_over or shared.is_closing):
            pause_ms = _APPENDS_PAUSE_MS if isinstance(parts, ByteRanges) and shared.leases.sessions else PAUSE_MS
            wait_ms = _LOOK_MS if pause_ms == PAUSE_MS else 10 * PAUSE_MS
            with trio.move_on_after((wait_ms - self._now_ms() % _LOOK_MS) / 1000):
                await shared.calm.wait()
                shared.calm = trio.Event()
            now_ms = self._now_ms()
            if isinstance(parts, Claims):
                for holder in parts.idle_holders(now_ms - _UNUSED_MS):
                    self.recall(shared, holder)
            elif len(parts.holders()) > 1:
                continue
            if now_ms - shared.changed_ms >= pause_ms or not self._leases.conflicts.is_contended(shared.ino):
                return

    def _openers(self, shared: Shared) -> set[SessionId]:
        """Return the sessions that have a shared file open.

        Their kernels may have pages of the file without a lease. The pages must go before the file shrinks: a mount
        that drops them during a GETATTR makes the kernel discard the reply, and nothing else lowers its size.
        """
        return set(self._leases.opens_among({shared.ino}) if isinstance(shared.parts, ByteRanges) else ())

    async def _recall_partial(self, shared: Shared) -> None:
        dropped = {session: trio.Event() for session in shared.leases.sessions | self._openers(shared)}
        for session, event in dropped.items():
            partial_leases = {shared.ino} if session in shared.leases.sessions else set()
            what = WriteSet(inodes={shared.ino}, directories=partial_leases)
            self._leases.recalls.push(session, what, event.set, keeps=partial_leases)
        for event in dropped.values():
            await wait_for(event)
        shared.leases = PartialLeases(shared.ino)

    async def _store_times(self, shared: Shared) -> None:
        request = m.DateDirectory(shared.ino, shared.times.ahead_ns)
        while any(request.times_ns) and self._date is not None and not self._leases.is_over:
            with suppress(ShoalError):  # the log is overloaded
                if await self._date(request):
                    return
            await trio.sleep(_LOOK_MS / 1000)

    # --- reads -------------------------------------------------------------------------------------------------------

    def lease_rights(self, session: SessionId, inode: m.Inode) -> bool:
        """Lease the rights of a shared inode to the session, if that is safe. Returns whether it has the lease.

        A directory's are leased only while it is changing. A file's are leased only if no commit can change them.
        """
        shared = self.inodes.get(inode.ino)
        if shared is None or shared.is_closing or not shared.ready.is_set() or not inode.nlink:
            return False
        if inode.is_dir:
            if not shared.is_changing and self._leases.conflicts.reads(inode.ino, session) > _STILL_READS_MAX:
                shared.changed_ms = self._now_ms() - PAUSE_MS
                shared.calm.set()
            if shared.altering or not shared.is_changing:
                return False
        elif inode.xattr_bytes or inode.mode & _SET_ID or (shared.altering and _changes_rights(shared, self._admitted)):
            return False
        shared.leases.lease_rights(session)
        return True

    def lease_for_stat(self, session: SessionId, inode: m.Inode) -> bool:
        """See :class:`Stat`. A file only if it is a log: each open, fstat, lseek and read asks for its size."""
        if inode.is_dir or (shared := self.inodes.get(inode.ino)) is None:
            return self.lease_rights(session, inode)
        if not isinstance(ranges := shared.parts, ByteRanges) or shared.altering or ranges.committing or ranges.members:
            return False
        if not shared.leases.is_worth_whole(session) or not self.lease_rights(session, inode):
            return False
        return shared.leases.lease_name(session, m.WHOLE_FILE, is_dir=False)

    def lease_name(self, session: SessionId, directory: InodeId, name: bytes, found: m.Inode) -> bool:
        shared = self.inodes.get(directory)
        if shared is None or shared.is_closing or not shared.ready.is_set() or name == SNAPSHOTS_NAME:
            return False
        is_changing = shared.altering or name in shared.removing or self.others(session, directory, name)
        return not is_changing and shared.leases.lease_name(session, name, is_dir=found.is_dir)

    def shown(self, session: SessionId, inode: m.Inode, changed_ns: int = 0) -> m.Inode:
        """The attributes of a directory with its claims, for a stat by the session. ``changed_ns``: as in GetAttr."""
        shared = self.inodes.get(inode.ino)
        if shared is None or not isinstance(claims := shared.parts, Claims):
            return inode
        if changed_ns > inode.ctime_ns and session in claims.holders():
            shared.times.changed(min(changed_ns, self.now_ns()))
        return shared.times.shown(claims.shown(inode), session, claims.holders())

    # --- waiting for holders -----------------------------------------------------------------------------------------

    def others(self, session: SessionId, ino: InodeId, name: bytes | None) -> list[SessionId]:
        """The sessions that have to commit before this one reads the name (None: all names), or ATTRIBUTES."""
        shared = self.inodes.get(ino)
        holders = () if shared is None else shared.parts.holders(name)
        return list(filter(partial(ne, session), holders))

    def claimers(self, session: SessionId, ino: InodeId) -> list[SessionId]:
        """The other sessions that have claims in the inode, if it is a shared directory."""
        is_directory = ino in self.inodes and isinstance(self.inodes[ino].parts, Claims)
        return self.others(session, ino, None) if is_directory else []

    async def commit_claims(self, session: SessionId, ino: InodeId) -> None:
        """Have these commit, for a stat. No stat waits for a recall that has lasted EXACT_STAT_MS, because it may
        be a part of any path."""
        if holders := self.claimers(session, ino):
            shared = self.inodes[ino]
            for holder, recalled in [(holder, self.recall(shared, holder)) for holder in holders]:
                if not recalled.is_set():
                    await wait_for(recalled, shared.recalled_s[holder] + EXACT_STAT_MS / 1000)

    def claimed(self, session: SessionId, touched: WriteSet) -> tuple[InodeId, bytes] | None:
        """A name in ``touched`` that another session has claimed."""
        for name in touched.names if self.inodes else ():
            if name[0] in self.inodes and self.others(session, *name):
                return name
        return None

    def recall(self, shared: Shared, holder: SessionId, *, for_quota: bool = False) -> trio.Event:
        """Have the holder commit its parts, unless that is under way; the event: they have ended."""
        if holder not in shared.recalling:
            shared.recalling[holder], shared.recalled_s[holder] = trio.Event(), trio.current_time()

            def done() -> None:
                shared.parts.drop(holder)
                shared.stuck.discard(holder)
                del shared.recalled_s[holder]
                shared.recalling.pop(holder).set()

            self._leases.contention.recalled(shared.ino)
            self._leases.recalls.write_back(holder, shared.ino, done, for_quota)
        return shared.recalling[holder]

    async def wait_for(self, session: SessionId, shared: Shared, holders: Iterable[SessionId]) -> None:
        """Recall the parts of all these holders at the same time."""
        pending = [(holder, self.recall(shared, holder)) for holder in holders]
        with self._leases.needs.waiting(session, lambda: (holder for holder, done in pending if not done.is_set())):
            for holder, recalled in pending:
                with self._leases.holdups.waiting(session, holder, "write", shared.ino):
                    await wait_for(recalled)

    # --- mutations ---------------------------------------------------------------------------------------------------

    def begin(
        self, change: Change, commands: Sequence[m.Command], txn: ReadTxn
    ) -> list[tuple[Shared, Collection[SessionId]]]:
        """A mutation is admitted. Adds the partial leases to its recalls, and returns the holders of parts for which
        it has to wait. :meth:`end` must follow."""
        ops = set(map(_op_of, commands))
        only_adds = ops <= _ADDING and not any(map(is_removal, commands))
        admitted = self._admitted[change] = _Admitted(txn, not change.touched.names and ops <= _COMMITS, only_adds)
        if not self.inodes:
            return []
        for parent, name in () if only_adds else change.touched.names:
            if (shared := self.inodes.get(parent)) is not None and isinstance(shared.parts, Claims):
                shared.removing.add(name)
                shared.leases.recall_name(change, name)
        awaited: list[tuple[Shared, Collection[SessionId]]] = []
        for ino in self.inodes.keys() & change.touched.inodes:
            shared = self.inodes[ino]
            written = _written(ino, commands, txn) if isinstance(shared.parts, ByteRanges) else None
            if isinstance(shared.parts, Claims):
                # Also the sender: it may have yet to process the reply to a claim, with the permissions from before.
                alters = not ops <= _CREATING and alters_directory(ino, commands, txn)
                holders = set(shared.parts.members if alters else ())
            else:
                alters = written is None
                holders = {*(shared.parts.holders() if written is None else shared.parts.holders_in(written))}
                holders.discard(change.session)
                shared.parts.note_commit(change, change.session, written or ())
                if not admitted.only_commits and _may_shrink(shared, commands, txn):
                    for session in self._openers(shared) - {change.session}:
                        change.recall_of(session).inodes.add(ino)
            if alters:
                shared.altering += 1
                admitted.altered.append(shared)
            if alters and not admitted.only_commits:
                shared.leases.recall_all(change)
                change.keeps = change.keeps | ({ino} - change.touched.directories)
            elif isinstance(shared.parts, ByteRanges):
                shared.leases.recall_name(change, m.WHOLE_FILE)
            if holders:
                awaited.append((shared, holders))
        return awaited

    def count_recalls(self, change: Change) -> None:
        """An admitted mutation waits for other sessions to drop their caches."""
        inos = set(map(itemgetter(0), change.touched.names))
        for ino in change.touched.inodes if self._admitted[change].only_commits else inos:
            # A reduced lease says nothing of what its holder is doing now, and must not keep the sharing from ending.
            recalls, is_reduced = change.recalls.items(), self._leases.table.is_reduced
            if any(
                ino in one.inodes or (any(parent == ino for parent, _ in one.names) and not is_reduced(holder, ino))
                for holder, one in recalls
            ):
                inode = _stored(self._admitted[change].txn, ino) if inos else None
                self._leases.conflicts.recalled_caches(ino, change.session, 0 if inode is None else inode.size_bytes)

    def changed(self, shared: Shared, session: SessionId) -> None:
        """The session has got a part."""
        if isinstance(shared.parts, Claims):
            shared.times.claimed(session, self.now_ns())
        self._note_change(shared, session)
        self._leases.conflicts.changed(shared.ino, session)

    def _note_change(self, shared: Shared, session: SessionId) -> None:
        if shared.changer not in (None, session):  # no recall shows it, but alone the session would not have to ask
            self._leases.contention.waited(shared.ino, 0)
            if shared.guessed_in is not None and not shared.has_met:
                self._subdirectories.confirm(shared.guessed_in)
            shared.has_met = True
        shared.changer, shared.changed_ms, shared.is_changing = session, self._now_ms(), True

    def applied(self, change: Change, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> None:
        """A mutation has these outcomes, and its marks are still set."""
        admitted, conflicts, session = self._admitted[change], self._leases.conflicts, change.session
        if self.inodes or admitted.altered:
            self._end_recalled(change)
        changed = list(change.touched.inodes if admitted.only_commits else map(itemgetter(0), change.touched.names))
        are_steps, is_done = commands[0].op == m.Op.STEPS, not any(map(_code_of, outcomes))
        for ino in dict.fromkeys(changed) if session else ():
            if ino not in conflicts.inodes and ino not in self.inodes:
                continue
            if not (are_steps and ino in self.inodes):  # those were counted as claims
                is_turn = not (are_steps or admitted.only_commits) and conflicts.is_turn(ino, session)
                if is_turn and ino not in self.inodes and (directory := _stored(admitted.txn, ino)) is not None:
                    self._took_turn(admitted.txn, directory, session)
                conflicts.changed(ino, session, changed.count(ino))
            if is_done and not are_steps and ino in change.touched.inodes and self._leases.table.writer(ino) is None:
                self._go_on(ino, session, admitted, commands)
        for command, outcome in zip(commands, outcomes, strict=True):
            if outcome.code:
                continue
            if command.op == m.Op.SETATTR and admitted.altered:
                with suppress(msgspec.DecodeError):  # a repetition gets the first outcome, whatever its request is
                    request = _set_attr(command.body)
                    if request.mtime_ns is not None and request.ino in self.inodes:
                        self.inodes[request.ino].is_changing = False
            elif command.op == m.Op.MKDIR and self.inodes:
                self._inherit(change, outcome)

    def _end_recalled(self, change: Change) -> None:
        admitted = self._admitted[change]
        for shared in () if admitted.only_commits else admitted.altered:
            shared.leases = PartialLeases(shared.ino)
            if (inode := _stored(admitted.txn, shared.ino)) is None or not inode.nlink:
                shared.is_changing = False
                self._leases.conflicts.forget(shared.ino)
        for ino in self.inodes.keys() & change.touched.inodes:
            if isinstance(self.inodes[ino].parts, ByteRanges):
                self.inodes[ino].leases.committed(change.session)
        if not admitted.only_adds:
            for parent, name in change.touched.names:
                if parent in self.inodes:
                    self.inodes[parent].leases.end_names((name,))

    def _go_on(self, ino: InodeId, session: SessionId, admitted: _Admitted, commands: Sequence[m.Command]) -> None:
        """The leader has changed the bytes of a file, or a name in a directory. A small file that is written in place
        is not shared: its writers read it too, which takes ten requests without a lease."""
        conflicts = self._leases.conflicts
        is_due = ino not in self.inodes and conflicts.is_contended(ino)
        if is_due and admitted.only_commits:
            is_due = bool(conflicts.turns(ino, session)) and not all(map(_overwrites_inline, commands))
        if is_due and (inode := _stored(admitted.txn, ino)) is not None:
            self.share(ino, Claims if inode.is_dir else ByteRanges, session)
        if (shared := self.inodes.get(ino)) is not None:
            self._note_change(shared, session)

    def before_lease(self, txn: ReadTxn, session: SessionId, directory: m.Inode) -> None:
        """Share a directory whose write lease is requested, if writers have met in those beside it."""
        if directory.ino in self.inodes or directory.parent == directory.ino or is_shown(directory.ino):
            return
        if self._leases.conflicts.is_turn(directory.ino, session):
            self._took_turn(txn, directory, session)
        if self._leases.table.writer(directory.ino) != session and self._subdirectories.guess(directory.parent):
            self._share_guessed(directory, session)

    def shares_subdirectories(self, ino: InodeId) -> bool:
        """Whether other writers are about to ask for a new directory in this one, so that the leader should make it."""
        return self._subdirectories.meet_in_newest(ino)

    def _took_turn(self, txn: ReadTxn, directory: m.Inode, session: SessionId) -> None:
        is_newest = (parent := _stored(txn, directory.parent)) is not None and parent.mtime_ns <= directory.btime_ns
        self._subdirectories.took_turn(directory, session, self.now_ns(), is_newest=is_newest)

    def _share_guessed(self, directory: m.Inode, session: SessionId) -> Shared | None:
        if (shared := self.share(directory.ino, Claims, session)) is not None:
            shared.guessed_in = directory.parent
        return shared

    def _inherit(self, change: Change, outcome: m.Outcome) -> None:
        """Share a new directory in a shared one, if writers have met in those beside it."""
        with suppress(msgspec.DecodeError):
            made = _entry(outcome.body).inode
            is_new = made.is_dir and _stored(self._admitted[change].txn, made.ino) == made  # or this is a repetition
            if is_new and (shared := self._share_new(made, change.session)) is not None:
                shared.is_changing = shared.ready.is_set()

    def inherit_stepped(self, change: Change, directories: Iterable[InodeId]) -> list[InodeId]:
        """As :meth:`_inherit`, for directories that steps have made. Returns those that are now shared.

        Their maker relies on their write leases, so it must have got these first.
        """
        txn, inherited = self._admitted[change].txn, []
        for ino in directories if self.inodes else ():
            made = _stored(txn, ino)
            if made is not None and (shared := self._share_new(made, change.session)) is not None:
                self._nursery.start_soon(self._expect_changes, shared, txn)
                inherited.append(ino)
        return inherited

    def _share_new(self, made: m.Inode, session: SessionId) -> Shared | None:
        if made.ino in self.inodes or made.parent not in self.inodes or not self._subdirectories.guess(made.parent):
            return None
        return self._share_guessed(made, session)

    async def _expect_changes(self, shared: Shared, txn: ReadTxn) -> None:
        """Count a new directory as changing once its maker has committed all, unless that has set its mtime."""
        await wait_for(shared.ready)
        if not self._leases.is_over and (directory := _stored(txn, shared.ino)) is not None:
            shared.is_changing |= directory.mtime_ns == directory.ctime_ns

    def end(self, change: Change) -> None:
        """A mutation that was admitted has ended."""
        if change not in self._admitted:
            return
        admitted = self._admitted.pop(change)
        for shared in admitted.altered:
            shared.altering -= 1
        for ino in self.inodes.keys() & change.touched.inodes if self.inodes else ():
            if isinstance(ranges := self.inodes[ino].parts, ByteRanges):
                ranges.committing.pop(change, None)
        for parent, name in change.touched.names if self.inodes else ():
            if parent in self.inodes:
                self.inodes[parent].removing.discard(name)

    # --- sessions ----------------------------------------------------------------------------------------------------

    def end_claim(self, session: SessionId, directory: InodeId, serial: int) -> None:
        """The session gives up a claim."""
        if (shared := self.inodes.get(directory)) is not None and isinstance(shared.parts, Claims):
            shared.parts.end(session, serial)

    def closed(self, session: SessionId, inos: Iterable[InodeId]) -> None:
        """The session does not have these files open any more."""
        for ino in self.inodes.keys() & inos if self.inodes else ():
            if isinstance(parts := self.inodes[ino].parts, ByteRanges):
                parts.drop(session)

    def ended(self, session: SessionId) -> None:
        for shared in self.inodes.values():
            shared.parts.drop(session)
            shared.leases.drop(session)


def leaves_names(commands: Sequence[m.Command]) -> bool:
    """Whether these commands leave each name that exists as it is."""
    return all(command.op in _ADDING and command.op != m.Op.STEPS for command in commands)


def _changes_rights(file: Shared, admitted: Mapping[Change, _Admitted]) -> bool:
    return any(file in one.altered and not one.only_commits for one in admitted.values())


def _stored(txn: ReadTxn, ino: InodeId) -> m.Inode | None:
    with suppress(DamagedRecord):
        return records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
    return None


def _may_shrink(file: Shared, commands: Sequence[m.Command], txn: ReadTxn) -> bool:
    each = _each_that_touches(file.ino, commands, txn)
    sizes = [_set_attr(command.body).size_bytes for command, _ in each if command.op == m.Op.SETATTR]
    if (least := min((size for size in sizes if size is not None), default=None)) is None:
        return False
    inode = _stored(txn, file.ino)
    return bool(file.parts.members) or (inode is not None and least < inode.size_bytes)


def _overwrites_inline(command: m.Command) -> bool:
    with suppress(msgspec.DecodeError):  # a repetition gets the first outcome, whatever its request is
        return command.op == m.Op.COMMIT_INLINE and not _inline(command.body).append
    return False


def _each_that_touches(ino: InodeId, commands: Sequence[m.Command], txn: ReadTxn) -> list[tuple[m.Command, WriteSet]]:
    return [(command, touched) for command in commands if ino in (touched := touched_by(txn, (command,))).inodes]


def alters_directory(directory: InodeId, commands: Sequence[m.Command], txn: ReadTxn) -> bool:
    """Steps that change the directory itself need its write lease, which no session has of a shared one."""
    others = [command for command in commands if command.op not in _CREATING]
    each = _each_that_touches(directory, others, txn) if others else ()
    return any(one.op in _REPAIRING or all(name[0] != directory for name in touched.names) for one, touched in each)


def _written(ino: InodeId, commands: Sequence[m.Command], txn: ReadTxn) -> list[tuple[int, int]] | None:
    """The bytes that the commands write of a file that they touch; None if they alter it."""
    ranges: list[tuple[int, int]] = []
    for command in commands if len(commands) == 1 else map(itemgetter(0), _each_that_touches(ino, commands, txn)):
        if command.op != m.Op.COMMIT_EXTENTS:
            return None
        commit = _commit(command.body)
        if commit.append or commit.inline_version is not None or commit.size_bytes is not None:
            return None
        ranges += [(extent.offset_bytes, extent.end_bytes) for extent in commit.extents]
    return ranges
