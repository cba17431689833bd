"""Sharing: directories and files that several sessions write to at the same time.

A lease on a whole inode would be recalled at every change there. So a **shared** inode is leased to no session, and its
writers hold parts of it: claims on names in a directory (`mds/leases/claims.py`), or byte ranges of a file
(`mds/leases/byte_ranges.py`). A request that could observe an uncommitted part waits until the holder has committed.

* Sharing is a change that lasts (:class:`~shoalfs.mds.leases.lease_table.Change`): it recalls all leases on the inode,
  and its marks prevent new ones. No part is granted before these recalls have ended.
* A mutation **alters** the inode unless it only changes names in it, or commits bytes to fixed offsets. No part is
  granted from its admission to its end, and it waits for the holders.
* A recall ends all parts that the session holds of that inode, and it gets none meanwhile.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

import msgspec
import trio

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import NEW_FILE_MS
from shoalfs.mds import messages as m
from shoalfs.mds.leases.byte_ranges import ByteRanges
from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.lease_table import CONTENDED_MS, Change, LeaseTable
from shoalfs.mds.leases.needs import Needs
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.locks.contention import Contention
from shoalfs.mds.locks.holdups import Holdups
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.write_set import WriteSet, child_of
from shoalfs.mds.store.txn import ReadTxn

SHARED_MAX: Final = 4_096  # inodes; further ones are leased and recalled as a whole
LOOKS_PER_S_MAX: Final = 1_000  # into one directory; more would keep its holder busy, so it is shared instead
ATTRIBUTES: Final = b""
"""In place of a name: the request is for the inode itself."""

View = Callable[[], AbstractContextManager[ReadTxn]]

_LOOK_S: Final = CONTENDED_MS / 2000
_BUSY_CLAIMS_PER_S: Final = 80  # from this rate on, a holder keeps its lease beside readers
_UNUSED_MS: Final = 2 * NEW_FILE_MS  # a mount commits a file sooner, so an older claim is of a call that has failed
_CREATING: Final = frozenset({m.Op.STEPS, m.Op.CREATE})
_commit: Final = msgspec.msgpack.Decoder(m.CommitExtents).decode


class Leases(Protocol):
    """Of :class:`~shoalfs.mds.leases.coherence.Coherence`."""

    table: LeaseTable
    recalls: Recalls
    needs: Needs
    holdups: Holdups
    contention: Contention

    @property
    def is_over(self) -> bool: ...

    async def wait_settled(self, change: Change) -> None: ...

    def end(self, change: Change) -> None: ...


@dataclass(slots=True)
class _Use:
    """Of a directory, within _LOOK_S."""

    changers: set[SessionId] = field(default_factory=set)
    claims: int = 0  # while a mount would request the lease of the whole directory
    reads: int = 0  # of sessions that do not change it

    @property
    def is_of_one_writer(self) -> bool:
        """Whether it is cheaper to lease the directory, and to ask its holder for each read (`mds/leases/looks.py`)."""
        is_busy = self.claims >= _BUSY_CLAIMS_PER_S * _LOOK_S
        return len(self.changers) == 1 and is_busy and self.reads <= LOOKS_PER_S_MAX * _LOOK_S / 2


@dataclass(slots=True, eq=False)
class Shared:
    """``until_ms``: it is shared so long; ``changed_ms`` and ``user``: its last change, and who used it last."""

    ino: InodeId
    parts: Claims | ByteRanges
    until_ms: int
    changed_ms: int
    user: SessionId | None = None
    altering: int = 0  # mutations
    is_ending: bool = False
    lately: _Use = field(default_factory=_Use)
    ready: trio.Event = field(default_factory=trio.Event)
    recalling: dict[SessionId, trio.Event] = field(default_factory=dict)

    def used(self, session: SessionId, now_ms: int, *, changes: bool) -> None:
        """It stays shared while it changes and the sessions alternate, unless :attr:`_Use.is_of_one_writer`."""
        if changes:
            self.changed_ms = now_ms
            self.lately.changers.add(session)
        elif session not in self.lately.changers:
            self.lately.reads += 1
        if session != self.user and now_ms - self.changed_ms < CONTENDED_MS:
            self.user, self.until_ms = session, now_ms + CONTENDED_MS

    def may_grant(self, session: SessionId) -> bool:
        return self.ready.is_set() and not (self.altering or self.is_ending or session in self.recalling)


class Sharing:
    """``nursery`` runs one task for each shared inode."""

    def __init__(self, nursery: trio.Nursery, leases: Leases, now_ms: Callable[[], int]) -> None:
        self.inodes: dict[InodeId, Shared] = {}
        self._nursery = nursery
        self._leases = leases
        self._now_ms = now_ms
        self._admitted: dict[Change, tuple[View, list[Shared]]] = {}  # with what each alters

    def share(self, ino: InodeId, kind: type[Claims | ByteRanges], *, is_needed: bool = False) -> Shared | None:
        """Begin to share the inode, unless it is shared. None: too many are, and it is not ``is_needed``."""
        if ino in self.inodes or (len(self.inodes) >= SHARED_MAX and not is_needed):
            return self.inodes.get(ino)
        now_ms = self._now_ms()
        shared = self.inodes[ino] = Shared(ino, kind(), now_ms + CONTENDED_MS, now_ms)
        for change, (_, altered) in self._admitted.items():
            if ino in change.touched.inodes:
                shared.altering += 1
                altered.append(shared)
        whole = WriteSet(inodes={ino}, directories={ino} if kind is Claims else set())
        self._nursery.start_soon(self._last, shared, self._leases.table.begin(SessionId(0), whole, now_ms))
        return shared

    async def _last(self, shared: Shared, change: Change) -> None:
        parts = shared.parts
        try:
            await self._leases.wait_settled(change)
            shared.ready.set()
            while not self._leases.is_over and (parts.members or not shared.is_ending):
                await trio.sleep(_LOOK_S)
                now_ms = self._now_ms()
                has_writers = isinstance(parts, ByteRanges) and len(parts.holders()) > 1
                use, shared.lately = shared.lately, _Use()
                shared.is_ending = (now_ms >= shared.until_ms and not has_writers) or use.is_of_one_writer
                if shared.is_ending:
                    for recalled in [self.recall(shared, member) for member in parts.members]:
                        await recalled.wait()  # no client needs these parts, so a silent member keeps them
                elif isinstance(parts, Claims):
                    for holder in parts.idle_holders(now_ms - _UNUSED_MS):
                        self.recall(shared, holder)
        finally:
            shared.is_ending = True
            shared.ready.set()
            del self.inodes[shared.ino]
            self._leases.end(change)

    def used(self, session: SessionId, ino: InodeId) -> bool:
        """The session reads the inode, or names in it. Returns whether it is shared."""
        shared = self.inodes.get(ino)
        if shared is not None:
            shared.used(session, self._now_ms(), changes=False)
        return shared is not None

    def shown(self, txn: ReadTxn, inode: m.Inode) -> m.Inode:
        """The attributes of a directory with the files that are claimed in it, for a stat."""
        shared = self.inodes.get(inode.ino)
        if shared is None or not isinstance(claims := shared.parts, Claims):
            return inode
        if claims.version_seen != inode.version:
            claims.note_stored(partial(child_of, txn, inode.ino))
            claims.version_seen = inode.version
        return claims.shown(inode)

    # --- waiting for holders -----------------------------------------------------------------------------------------

    def others(self, session: SessionId, ino: InodeId, name: bytes | None) -> list[SessionId]:
        """The sessions that have to commit before this one reads the name (None: all names), or ATTRIBUTES."""
        shared = self.inodes.get(ino)
        return [] if shared is None else [holder for holder in shared.parts.holders(name) if holder != session]

    def claimed(self, session: SessionId, touched: WriteSet) -> tuple[InodeId, bytes] | None:
        """A name in ``touched`` that another session has claimed."""
        return next((name for name in touched.names if self.others(session, *name)), None) if self.inodes else None

    def recall(self, shared: Shared, holder: SessionId) -> trio.Event:
        """Have the holder commit its parts, unless that is under way; the event: they have ended."""
        if holder not in shared.recalling:
            shared.recalling[holder] = trio.Event()

            def done() -> None:
                shared.parts.drop(holder)
                shared.recalling.pop(holder).set()

            self._leases.contention.recalled(shared.ino)
            self._leases.recalls.write_back(holder, shared.ino, done)
        return shared.recalling[holder]

    async def wait_for(self, session: SessionId, shared: Shared, holders: Iterable[SessionId]) -> None:
        """Recall the parts of all these holders at the same time."""
        pending = [(holder, self.recall(shared, holder)) for holder in holders]
        with self._leases.needs.waiting(session, lambda: (holder for holder, done in pending if not done.is_set())):
            for holder, recalled in pending:
                with self._leases.holdups.waiting(session, holder, "write", shared.ino):
                    await recalled.wait()

    # --- mutations ---------------------------------------------------------------------------------------------------

    def begin(
        self, change: Change, commands: Sequence[m.Command], view: View
    ) -> list[tuple[Shared, Collection[SessionId]]]:
        """A mutation is admitted. Returns the holders for which it has to wait. :meth:`end` must follow."""
        altered: list[Shared] = []
        self._admitted[change] = view, altered
        if not self.inodes:
            return []
        for parent, name in change.touched.names:
            if (shared := self.inodes.get(parent)) is not None and isinstance(shared.parts, Claims):
                shared.parts.committing.add(name)
        awaited: list[tuple[Shared, Collection[SessionId]]] = []
        for ino in self.inodes.keys() & change.touched.inodes:
            shared = self.inodes[ino]
            shared.used(change.session, self._now_ms(), changes=True)
            written = _written(ino, commands, view) if isinstance(shared.parts, ByteRanges) else None
            if isinstance(shared.parts, Claims):
                # Also the sender: it may have yet to process the reply to a claim, with the permissions from before.
                alters = _alters(ino, commands, view)
                holders = set(shared.parts.members if alters else ())
            else:
                alters = written is None
                holders = {*(shared.parts.holders() if written is None else shared.parts.holders_in(written))}
                holders.discard(change.session)
                shared.parts.note_commit(change, change.session, written or ())
            if alters:
                shared.altering += 1
                altered.append(shared)
            if holders:
                awaited.append((shared, holders))
        return awaited

    def end(self, change: Change) -> None:
        """End the claims on the names that the mutation has made."""
        if change not in self._admitted:
            return
        view, altered = self._admitted.pop(change)
        for shared in altered:
            shared.altering -= 1
        for ino in self.inodes.keys() & change.touched.inodes if self.inodes else ():
            if isinstance(ranges := self.inodes[ino].parts, ByteRanges):
                ranges.committing.pop(change, None)
        names: dict[InodeId, list[bytes]] = {}
        for parent, name in change.touched.names if self.inodes else ():
            if parent in self.inodes:
                names.setdefault(parent, []).append(name)
        for parent, changed in names.items():
            if isinstance(claims := self.inodes[parent].parts, Claims):
                claims.committing.difference_update(changed)
                try:
                    with view() as txn:
                        claims.end_stored(changed, partial(child_of, txn, parent))
                except DamagedRecord:
                    continue  # the claims end as unused ones, and the next request for the name reports the damage

    # --- sessions ----------------------------------------------------------------------------------------------------

    def closed(self, session: SessionId, inos: Iterable[InodeId]) -> None:
        """The session does not have these files open any more."""
        for ino in self.inodes.keys() & inos if self.inodes else ():
            if isinstance(parts := self.inodes[ino].parts, ByteRanges):
                parts.drop(session)

    def ended(self, session: SessionId) -> None:
        for shared in self.inodes.values():
            shared.parts.drop(session)


def _each_that_touches(ino: InodeId, commands: Sequence[m.Command], view: View) -> list[tuple[m.Command, WriteSet]]:
    with view() as txn:
        each = [(command, touched_by(txn, (command,))) for command in commands]
    return [(command, touched) for command, touched in each if ino in touched.inodes]


def _alters(directory: InodeId, commands: Sequence[m.Command], view: View) -> bool:
    """Other steps than new files need a write lease, which no session has of a shared directory."""
    others = [command for command in commands if command.op not in _CREATING]
    each = _each_that_touches(directory, others, view) if others else ()
    return any(all(parent != directory for parent, _ in touched.names) for _, touched in each)


def _written(ino: InodeId, commands: Sequence[m.Command], view: View) -> list[tuple[int, int]] | None:
    """The bytes of the file that the commands write; None if they alter it."""
    ranges: list[tuple[int, int]] = []
    for command, _ in _each_that_touches(ino, commands, view):
        if command.op != m.Op.COMMIT_EXTENTS:
            return None
        commit = _commit(command.body)
        if commit.append or commit.inline_version is not None or commit.size_bytes is not None:
            return None
        ranges += [(extent.offset_bytes, extent.end_bytes) for extent in commit.extents]
    return ranges
