"""What the leader remembers besides the replicated state. Each leadership begins with an empty memory."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, cast

import msgspec

from shoalfs.base.ids import InodeId, PoolId, SessionId
from shoalfs.base.limits import (
    BACKGROUND_PERCENT_DEFAULT,
    CONTROL_BYTES_MAX,
    GARBAGE_GRACE_MS_DEFAULT,
    SCRUB_BYTES_PER_S_DEFAULT,
    SCRUB_PERIOD_MS_DEFAULT,
)
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_cache import MapCache
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.locks.service import LeaderLocks
from shoalfs.mds.messages import Absence, GetMap, MapUpdate, Mutate, NearlyFull, Outcome
from shoalfs.mds.messages.admin import PoolUsage
from shoalfs.mds.model.history.coverage import NO_HISTORY, History
from shoalfs.mds.model.history.view import with_snapshots
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy.misplaced_replicas import MisplacedReplicas
from shoalfs.mds.redundancy.re_replication import ReReplication
from shoalfs.mds.redundancy.space_pressure import Pressure
from shoalfs.mds.redundancy.target_table import GarbageWindow, TargetTable
from shoalfs.mds.redundancy.trash_tally import Tally
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

CARRIED_BYTES_MAX: Final = CONTROL_BYTES_MAX // 2  # of the map's changes in the reply to a renewal


@dataclass
class LeaderState:
    """The leader can rebuild all of this from the store, from renewals and from heartbeats."""

    sessions: SessionTable
    targets: TargetTable = field(default_factory=TargetTable)
    garbage: GarbageWindow = field(default_factory=GarbageWindow)
    repairs: ReReplication = field(default_factory=ReReplication)
    evictions: MisplacedReplicas = field(default_factory=lambda: MisplacedReplicas(GARBAGE_GRACE_MS_DEFAULT))
    # Inodes whose removal is proposed: no client may open them any more.
    reaping: set[InodeId] = field(default_factory=set)
    # Directories that are about to become copies of mirrors: no client gets a write lease there any more.
    closing: Counter[InodeId] = field(default_factory=Counter)
    # Unreferenced chunks on targets, which are to be added to the garbage.
    strays: set[int] = field(default_factory=set)
    locks: LeaderLocks = field(default_factory=LeaderLocks)
    # Leases; None before this node has led.
    coherence: Coherence | None = None
    # The leadership (Raft term) to which all of this belongs.
    term: int = 0
    # From the last pass of background tasks: targets that are down, and pools that are nearly full.
    absences: tuple[Absence, ...] = ()
    nearly_full: tuple[NearlyFull, ...] = ()
    pressure: Pressure = field(default_factory=Pressure)
    trash_tally: Tally = field(default_factory=Tally)
    reserved_bytes: dict[PoolId, int] = field(default_factory=dict)  # as `mds/space/preallocations.py` has counted
    # The entries or files in one reply to a bulk read, as FairShares sets it; 0: as many as fit.
    batch_cost_max: int = 0
    # Settings; the same for all leaderships of this process.
    scrub_period_ms: int = SCRUB_PERIOD_MS_DEFAULT
    scrub_bytes_per_s: int = SCRUB_BYTES_PER_S_DEFAULT
    background_percent: int = BACKGROUND_PERCENT_DEFAULT
    # For how long the leader's thread has had work; None: that is not measured.
    busy_s: Callable[[], float] | None = None
    # Keeps the cluster map in memory; None: the whole map is read again for each epoch.
    map_rows: MapCache | None = None
    # The snapshots of directories, as the state machine has them; and why each schedule's last attempt has failed.
    history: Callable[[], History] = lambda: NO_HISTORY
    schedule_failures: dict[str, str] = field(default_factory=dict)
    readers: Callable[[], tuple[str, ...]] = lambda: ("",)  # as in DirectoriesLeased
    # Set by `mds/space/service.py`.
    on_mutated: Callable[[Mutate, list[Outcome]], None] = lambda request, outcomes: None
    pool_usage: Callable[[ReadTxn], tuple[PoolUsage, ...]] = lambda txn: ()
    _index: MapIndex | None = None

    def shown(self, txn: BulkTxn) -> BulkTxn:
        """The view that clients have: with the files in snapshots."""
        return with_snapshots(history, txn) if (history := self.history()).shown else txn

    def map_index(self, txn: ReadTxn) -> MapIndex:
        """The store's cluster map, indexed; kept as long as its epoch stays."""
        if self.map_rows is not None:
            return self.map_rows.index(txn)
        if self._index is None or self._index.epoch != map_store.load_epoch(txn):
            self._index = MapIndex(map_store.load_map(txn))
        return self._index

    def setting[T](self, txn: ReadTxn, load: Callable[[ReadTxn], T]) -> T:
        """As :meth:`MapCache.setting`."""
        return load(txn) if self.map_rows is None else self.map_rows.setting(txn, load)

    def map_update(self, txn: ReadTxn, request: GetMap) -> MapUpdate | msgspec.Raw:
        """The reply to GET_MAP."""
        return self.map_index(txn).encoded_map if self.map_rows is None else self.map_rows.update(txn, request)

    def map_changes(self, txn: ReadTxn, known_epoch: int) -> MapUpdate | None:
        """The changes of the map since an epoch, for the reply to a renewal.

        They are only to be sent: they are encoded already.
        """
        changes = None if self.map_rows is None else self.map_rows.changes(txn, known_epoch)
        return None if changes is None or len(changes) > CARRIED_BYTES_MAX else cast("MapUpdate", changes)

    def session_ended(self, session: SessionId) -> None:
        """The session was fenced and has ended: release what it had open and locked, and its leases."""
        self.sessions.ended(session)
        self.locks.ended(session)
        if self.coherence is not None:
            self.coherence.ended(session)

    def lead(self, txn: ReadTxn, term: int, now_ms: int, coherence: Coherence | None = None) -> None:
        """Begin a leadership: drop what is known from the last one."""
        sessions = scans.sessions(txn)
        self.sessions.lead(sessions, now_ms, scans.session_owners(txn), scans.silent_sessions(txn))
        self.locks.lead(term, [session for session, _ in sessions])
        self.targets.lead(now_ms)
        self.garbage.clear()
        self.repairs.clear()
        self.evictions.clear()
        self.strays.clear()
        self.reaping.clear()
        self.schedule_failures.clear()
        self.absences = self.nearly_full = ()
        self.trash_tally = Tally(self.sessions.is_open_in_live)
        self.pressure = Pressure()
        self.coherence = coherence
        self.term = term


@dataclass(frozen=True)
class ShownStore:
    """The store as clients see it."""

    store: LmdbStore
    state: LeaderState

    @contextmanager
    def read(self) -> Iterator[BulkTxn]:
        with self.store.read() as txn:
            yield self.state.shown(txn)
