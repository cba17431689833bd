"""MdsService: the leader's answers to clients.

A **read** (:meth:`MdsService._answer`) is answered from the leader's store, without Raft, once other clients have
committed what they keep of it. A **mutation** (:meth:`MdsService._mutate`) waits until other clients have dropped what
it changes (`mds/leases/coherence.py`), and then goes into the log (`mds/leader/group_commit.py`).

What only the leader remembers (leases, open files, usage) is recorded in the same task step as the read to which it
belongs, so that no unlink can come between.
"""

import errno
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.buffers import Payload
from shoalfs.base.errors import NotLeader, Overloaded, PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.base.limits import CLAIMS_MAX, CLOSED_BYTES_MAX, FETCH_BATCH_MAX, READS_NOTED_MAX
from shoalfs.base.method import Method, Nothing
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.versions import PREALLOCATION
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.leader import peer_pace
from shoalfs.mds.leader.cache_eviction import CacheEviction
from shoalfs.mds.leader.directory_grants import StoredTree, lease_directories
from shoalfs.mds.leader.expiry import Expiry
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.heartbeats import Beside, Heartbeats
from shoalfs.mds.leader.insight_service import InsightService
from shoalfs.mds.leader.job_service import JobService
from shoalfs.mds.leader.locked_files import LockedFiles
from shoalfs.mds.leader.mirror_service import MirrorService
from shoalfs.mds.leader.quota_leases import QuotaLeases, with_quotas
from shoalfs.mds.leader.reservations import Reservations
from shoalfs.mds.leader.senders import authorised
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leader.tier_service import TierService
from shoalfs.mds.leader.upgrades import check_serves
from shoalfs.mds.leader.write_leases import WriteLeases
from shoalfs.mds.leases.coherence import Admission, Coherence
from shoalfs.mds.leases.sharing import ATTRIBUTES, Dating
from shoalfs.mds.locks.service import LockService
from shoalfs.mds.messages.insight import LIST_USAGE
from shoalfs.mds.messages.protection import GET_PROTECTION, GetProtection, Protection
from shoalfs.mds.messages.readers import LEASE_DIRECTORIES, LeaseDirectories
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access.grants import load_policy
from shoalfs.mds.ops.namespace.note_reads import is_news
from shoalfs.mds.ops.write_set import child_of
from shoalfs.mds.query import history, protection, reads, scans, trash
from shoalfs.mds.query.directory_names import DirectoryNames
from shoalfs.mds.query.stored_replies import (
    StoredFetchedMany,
    StoredFoundMany,
    StoredListing,
    StoredListings,
    StoredMutated,
)
from shoalfs.mds.query.usage import get_usage, list_owners, list_quotas, list_usage, statfs
from shoalfs.mds.raft.interfaces import ReplicatedLog
from shoalfs.mds.redundancy import protected_garbage
from shoalfs.mds.redundancy.target_owners import check_announcements, check_registrations, check_reports
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.read_ahead import ReadAhead
from shoalfs.mds.store.txn import BulkTxn, ReadTxn
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.runner import Parked, park, wake

LATE_READS_PER_TURN: Final = 8

# Sets of classes, because isinstance() asks the metaclass of each message in a union, at every request.
_OF_SESSION = {m.Open, m.FetchFiles, m.Renew, m.Release, m.LeaseFree, m.Claim, LeaseDirectories}
"""Requests of a session that must be alive."""
_SETTLING = {m.GetAttr, m.Open, m.ReadDir}
"""Requests whose replies programs see: what other sessions have written to the inode is committed first. The attributes
in the reply to a LOOKUP or a listing are "not leased" instead, and the kernel requests them again before it shows
them."""
_PERIODIC = {m.Renew, m.Heartbeat, m.GetStatus}
"""Requests whose number depends on time, and not on what programs do."""
_REMEMBERED = {m.Op.CREATE, m.Op.TMPFILE, m.Op.OPEN_SESSION, m.Op.REGISTER_TARGET, m.Op.END_SESSION}
_REMEMBERED |= {m.Op.SET_SCRATCH, m.Op.SET_SCRATCH_RULE}
_RECALLING = {m.GetAttr, m.Claim, m.LeaseFree}
_LOOKING = {m.Lookup, m.GetAttr, m.ReadDir}
_REPORTING = {m.GetAttr, m.ReadDir}
"""Requests that may ask for what is stored, so that they end no silent writer's session."""
_AFTER_LOOKUP = {m.GetAttr, m.Open, m.ReadLink, m.GetXattr}
"""Requests that a call makes for the inode which it has just looked up."""
_LEASING = {m.Lookup, m.LookupMany, m.GetAttr, m.ReadDir, m.ReadDirMany}
"""Requests that ask for leases if they name a session."""


def _unsettled(txn: ReadTxn, coherence: Coherence, request: Any) -> Iterator[tuple[SessionId, InodeId, bytes | None]]:
    """Yield what other sessions must commit before a read, as arguments of :meth:`Coherence.settle`.

    Each is looked for only after the caller has settled the one before. Raises PosixError.
    """
    if type(request) in _REPORTING and request.is_as_stored:
        return
    session: SessionId = getattr(request, "session", SessionId(0))
    concerned: Iterable[tuple[InodeId, bytes | None]] = ()
    if type(request) is m.Lookup:
        concerned = ((request.parent, request.name),)
    elif type(request) in _SETTLING:  # a listing need not show files that were created after its first page
        concerned = ((request.ino, None if type(request) is m.ReadDir and not request.cookie else ATTRIBUTES),)
    elif type(request) is m.LookupMany and session:
        concerned = request.items
    elif type(request) is m.ResolvePath:
        concerned = _names_of(txn, request.path)
    for ino, name in concerned:
        if coherence.must_settle(session, ino, name):
            yield session, ino, name
    if type(request) is m.Lookup and request.with_content and request.parent in coherence.sharing.inodes:
        # A small file that is about to be opened comes with its name, even if it is new.
        child = child_of(txn, request.parent, request.name)
        file = _find(txn, child) if child is not None and coherence.must_settle(session, child) else None
        if file is not None and file.is_file and file.size_bytes <= CLOSED_BYTES_MAX:
            yield session, file.ino, ATTRIBUTES


def _names_of(txn: ReadTxn, path: bytes) -> Iterator[tuple[InodeId, bytes]]:
    """Yield each directory and name of a path, looking it up after the caller has settled it. Raises PosixError."""
    ino = ROOT_INODE
    for name in reads.names_of(path):
        yield ino, name
        ino = reads.lookup(txn, m.Lookup(m.ROOT_CREDENTIALS, ino, name)).inode.ino


def _find(txn: ReadTxn, ino: InodeId) -> m.Inode | None:
    with suppress(PosixError):
        return inodes.load(txn, ino)
    return None


def _readdir_many(coherence: Coherence, txn: BulkTxn, request: m.ReadDirMany, entries_max: int) -> StoredListings:
    """List several directories, and lease what is listed.

    The reply ends with the directory that reaches ``entries_max``; if that is 0, only when the reply is full.
    """
    listings, entries = [], 0
    for one, listing in reads.readdir_many(txn, request, partial(coherence.must_settle, request.session, name=None)):
        listings.append(listing and coherence.listed(one, listing))
        entries += 0 if listing is None else len(listing.entries)
        if entries >= entries_max > 0:
            break
    return StoredListings(tuple(listings))


async def _date(txn: ReadTxn, batcher: GroupCommit, is_current: Callable[[], bool], request: m.DateDirectory) -> bool:
    """See :class:`Dating`."""

    def is_done() -> bool:
        stored = _find(txn, request.ino)
        return stored is None or not stored.nlink or stored.ctime_ns >= request.times_ns[1]

    if not is_done():
        ended, command = trio.Event(), m.command_of(m.Op.DATE_DIRECTORY, request)
        batcher.begin(
            SessionId(0), [command], lambda *_: ended.set(), lambda _: ended.set(), is_current, (request.ino,)
        )
        await ended.wait()
    return is_done()


class _Result(msgspec.Struct):
    parked: Parked
    value: StoredMutated | ShoalError | None = None

    def set(self, value: StoredMutated | ShoalError) -> None:
        self.value = value
        wake(self.parked)


class MdsService:
    """Serves the requests of clients and chunkservers while this node leads. :meth:`run` must be running."""

    _coherence: Coherence  # of the last leadership of this node

    def __init__(
        self,
        store: LmdbStore,
        log: ReplicatedLog,
        batcher: GroupCommit,
        state: LeaderState,
        now_ms: Callable[[], int],
        beside: Beside | None = None,
        is_overdue: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._txn = store.now
        self._log = log
        self._batcher = batcher
        batcher.on_tmpfile = self._remember
        self._state = state
        self._now_ms = now_ms
        self._is_overdue = is_overdue  # whether Raft waits for this thread
        self._late_reads = trio.Semaphore(LATE_READS_PER_TURN)
        self._late_heartbeats = trio.Semaphore(LATE_READS_PER_TURN)
        self._late_repairs = trio.Semaphore(1)  # heartbeats with inventories or copies, which take milliseconds
        self._heartbeats = Heartbeats(state, now_ms, beside)
        self._quotas = QuotaLeases(store.now, state, now_ms)
        self._writes = WriteLeases(store.now, state, self._quotas, self.leading, self._hear, now_ms)
        self._caches = CacheEviction(store, state, self._apply, now_ms)
        self._expiry = Expiry(store, state, self._apply, now_ms, batcher.now_ns, batcher.is_full)
        self._read_ahead = ReadAhead()
        self._directory_names = DirectoryNames()
        self._reservations = Reservations()
        self.counters: Counter[str] = Counter()
        self.jobs = JobService(store, state, self.leading, now_ms, self.counters)

    def install(self, service: Service) -> None:
        """Add the methods of the metadata service to ``service``."""
        self._service = service
        answers: list[tuple[Method[Any, Any], Callable[[BulkTxn, Any], Any]]] = [
            (m.LOOKUP, self._lookup),
            (m.LOOKUP_MANY, self._lookup_many),
            (m.GETATTR, self._getattr),
            (m.READLINK, reads.readlink),
            (m.READDIR, self._readdir),
            (m.READDIR_MANY, self._readdir_many),
            (m.ACCESS, reads.access),
            (m.GET_EXTENTS, reads.get_extents),
            (m.GETXATTR, reads.getxattr),
            (m.GETXATTR_MANY, reads.getxattr_many),
            (m.LISTXATTR, reads.listxattr),
            (m.GET_MAP, self._state.map_update),
            (m.CLASSIFY_CHUNKS, scans.classify_chunks),
            (m.RESOLVE, reads.resolve),
            (m.POOL_USERS, reads.pool_users),
            (m.LIST_TRASH, partial(trash.list_trash, names=self._directory_names)),
            (m.LIST_OWN_TRASH, partial(trash.list_own_trash, names=self._directory_names, searches=trash.Searches())),
            (m.LIST_SNAPSHOTS, history.list_snapshots),
            (m.LIST_SCHEDULES, lambda txn, _: history.schedules(txn, time.time_ns(), self._state.schedule_failures)),
            (m.GET_USAGE, get_usage),
            (m.GET_SCRATCH, self._expiry.status),
            (GET_PROTECTION, self._protection),
            (m.GET_CREDITS, self._quotas.account_credits),
            (m.LIST_QUOTAS, list_quotas),
            (m.LIST_OWNERS, list_owners),
            (LIST_USAGE, list_usage),
            (m.STATFS, self._statfs),
            (m.STATUS, self._status),
            (m.GET_GAPS, self._heartbeats.gaps),
            (m.OPEN, self._open),
            (m.FETCH_FILES, self._fetch_files),
            (LEASE_DIRECTORIES, partial(lease_directories, self._state)),
            (m.RENEW, self._renew),
            (m.LEASE_FREE, self._writes.lease_free),
            (m.CLAIM, self._writes.claim),
            (m.HEARTBEAT, self._heartbeats.heartbeat),
            (m.REPORT_REPLICAS, self._heartbeats.report_replicas),
        ]
        for method, function in answers:
            service.add(method, partial(self._answer, function))
        self._install_others(service)

    def _install_others(self, service: Service) -> None:
        """Add the methods that do more than read."""
        service.add(m.RELEASE, self._release_files)
        service.add(m.MUTATE, self._mutate)
        locks = LockService(
            self._state.locks,
            self._state.sessions,
            self.leading,
            self._hear,
            self._now_ms,
            LockedFiles(self._state, lambda ino: _find(self._state.shown(self._txn), ino)),
            self.leads,
        )
        locks.install(service)
        self.jobs.install(service)
        InsightService(self._state, locks.holdups, self.leading).install(service)
        TierService(self._store, self._state, self.leading, self._hear, self._now_ms).install(service)
        MirrorService(self._txn, self._state, self.leading, self._apply, self._batcher.now_ns).install(service)
        service.add(m.LEASE_WRITE, self._writes.lease_write)
        service.add(m.NOTE_READS, self._note_reads)
        service.add(m.EVICT, self._evict)

    async def run(self) -> None:
        """Send invalidations and recalls to clients, evict from caches and let files expire, until cancelled."""
        async with trio.open_nursery() as self._pushes:
            self._pushes.start_soon(self._expiry.run)
            await self._caches.run()

    # --- answering with and without waiting --------------------------------------------------------------------------

    async def _answer[Q: msgspec.Struct](
        self, function: Callable[[BulkTxn, Q], Any], call: Call, request: Q, _: memoryview
    ) -> Any:
        """Answer a read by ``function``, once the store has all that was acknowledged, and what others keep of it."""
        if type(request) in _RECALLING and self._writes.needs_recall(request):
            await self._writes.recall_first(call, request)
        if not (has_lease := self.leads() and not self._is_overdue()):
            await self._lead_with_room(request)
        txn, coherence = self._state.shown(self._txn), self._coherence
        for session, ino, name in _unsettled(txn, coherence, request):
            self._hear_asking(call, request)
            if coherence.may_look(session, ino) and (reply := await self._look(function, call, request, ino)):
                return reply
            await self._coherence.settle(session, ino, name)
            await self._lead_with_room(request)
            if self._coherence is not coherence:
                raise NotLeader  # the writers of the rest are not known any more
            txn, has_lease = self._state.shown(self._txn), False
        reply = self._read(function, txn, call, request)
        if has_lease and not self._log.may_serve_reads():  # the process was stopped in between
            return await self._answer(function, call, request, _)
        return reply

    async def recall_first(self, call: Call, request: Any) -> None:
        """Recall the leases of other sessions that are in the way of a request's answer."""
        await self._writes.recall_first(call, request)

    async def _look[Q: msgspec.Struct](
        self, function: Callable[[BulkTxn, Q], Any], call: Call, request: Any, ino: InodeId
    ) -> Any:
        """Answer a read of a directory without ending another session's write lease; None if that is not possible."""
        if type(request) not in _LOOKING or not request.session or not getattr(_find(self._txn, ino), "is_dir", False):
            return None
        coherence = self._coherence

        def read() -> Any:
            is_current = self.leads() and not coherence.is_over
            return self._read(function, self._state.shown(self._txn), call, request) if is_current else None

        reply = await coherence.looks.answer(request, ino, read, partial(_find, self._txn, ino))
        if reply is None or not self.leads():
            await self._lead_with_room(request)
            return None
        return reply

    def _must_make_room(self, request: object) -> bool:
        """Whether a request has to queue, so that Raft gets its turn.

        Trio runs all tasks that are ready before it looks at timers and sockets again. After a failover those are the
        requests of all mounts, for seconds, which would cost this leadership, too. So once Raft is overdue, the rest is
        answered a few in each turn; heartbeats in a queue of their own, because their delay would take targets down. A
        renewal costs less than its waiting would.
        """
        return self._is_overdue() and not isinstance(request, m.Renew)

    async def _lead_with_room(self, request: object) -> None:
        """Wait as :meth:`leading` does, and then for the request's turn if Raft is overdue.

        The group is not asked again in the queue: only a few requests would pass in each round.
        """
        if self._is_overdue() and not self._log.term_as_leader():  # in an election all peers ask all the time
            raise NotLeader(self._log.leader_address())
        await self.leading()
        if self._must_make_room(request):
            term, queue = self._state.term, self._late_reads
            if isinstance(request, m.Heartbeat):
                is_long = any(report.inventory_hashes or report.copied for report in request.targets)
                queue = self._late_repairs if is_long else self._late_heartbeats
            async with queue:
                if self._log.term_as_leader() != term:
                    await self.leading()

    def _read[Q: msgspec.Struct](
        self, function: Callable[[BulkTxn, Q], Any], txn: BulkTxn, call: Call, request: Q
    ) -> Any:
        """Count a read, check its sender, and run ``function``. This does not wait."""
        self.counters["reads"] += 1
        if type(request) in _PERIODIC:
            self.counters["periodic"] += 1
        if type(request) in _PERIODIC or not getattr(request, "session", 0):  # a session is heard by its renewals
            self._state.sessions.hear(self._now_ms())
        self._hear_asking(call, request)
        if isinstance(request, m.Heartbeat):
            check_reports(self._state.map_index(txn), request, call.connection.proved)
        try:
            reply = function(txn, request)
        except PosixError as error:
            if error.errno == errno.ESTALE and type(request) in _AFTER_LOOKUP:
                self._state.sessions.note_late(self._coherence.recalls.session_on(call.connection))
            raise
        if self._state.sessions.late.sessions and isinstance(request, (m.Lookup, m.GetAttr)) and reply.inode:
            self._state.sessions.keep_if_late(request.session, (reply.inode.ino,))
        return reply

    def _hear_asking(self, call: Call, request: Any) -> None:
        if type(request) in _OF_SESSION or (type(request) in _LEASING and request.session):
            self._hear(call, request.session)

    def _hear(self, call: Call, session: SessionId) -> None:
        """Check that a session may send this request, and note the connection over which to recall its leases.

        Raises SessionGone if it is not alive, NotAllowed if it belongs to another client, PeerUnreachable if it has
        replaced this connection.
        """
        self._state.sessions.check(session, call.connection.proved)
        self._coherence.recalls.heard(session, call.connection)

    def leads(self) -> bool:
        """Whether this node may answer at once: it leads, its lease holds, and its memory is of this leadership."""
        return self._log.serves_reads_in(self._state.term)

    async def leading(self) -> None:
        """Return once a request that came before this call may be answered, with the memory of this leadership.
        Raises NotLeader, and Overloaded while the cluster is too old."""
        if self._log.serves_reads_in(self._state.term):
            return
        if not self._log.may_serve_reads():
            await self._log.read_barrier()
        if not self._state.term:
            check_serves(self._txn)
        term = self._log.term_as_leader()
        if term and term != self._state.term:

            def is_current() -> bool:
                return self._log.term_as_leader() == term

            dating = Dating(self._batcher.now_ns, partial(_date, self._txn, self._batcher, is_current))
            coherence = Coherence(
                self._pushes, self._state.sessions, is_current, self._now_ms, dating, StoredTree(self._store)
            )
            self._state.lead(self._txn, term, self._now_ms(), coherence)
            self._coherence = coherence
            self._caches.changed.set()
            self._expiry.reload()

    # --- reads under leases ------------------------------------------------------------------------------------------

    def _lookup(self, txn: BulkTxn, request: m.Lookup) -> m.LookedUp:
        """Find a name, and lease the name and its inode to the session as far as possible."""
        self.counters["questions"] += 1
        if not request.session or request.name in (b".", b".."):
            inode = reads.lookup(txn, request).inode
            return m.LookedUp(inode, self._coherence.lease(request.session, inode))
        for spent in request.spent:
            self._coherence.sharing.end_claim(request.session, request.parent, spent.serial)
        found = reads.find(txn, directory := dentry.search(txn, request.who, request.parent), request.name)
        if found is None and request.claim and (claimed := self._writes.claim_early(txn, request, directory)):
            return claimed
        reply = self._coherence.looked_up(request, found)
        session, sharing = request.session, self._coherence.sharing
        is_shared = found is not None and (reply.is_shared or found.ino in sharing.inodes)
        if found is not None and is_shared and self._writes.leases_partly(session):
            single = sharing.lease_name(session, request.parent, request.name, found)
            reply = msgspec.structs.replace(reply, single_leased=single)
            if found.ino in sharing.inodes:
                rights = sharing.lease_for_stat(session, found)
                reply = msgspec.structs.replace(reply, inode=sharing.shown(session, found), rights_leased=rights)
        if found is None or not (request.with_content and reply.leased):
            return reply
        return msgspec.structs.replace(reply, content=reads.content_of(txn, found))

    def _lookup_many(self, txn: ReadTxn, request: m.LookupMany) -> tuple[StoredFoundMany, Payload]:
        self.counters["questions"] += 1
        found, payload = reads.lookup_many(txn, request)
        return (self._coherence.found_many(request, found) if request.session else found), payload

    def _getattr(self, txn: ReadTxn, request: m.GetAttr) -> m.Stat:
        """Load an inode, and lease it to the session; of a shared inode, only what does not change."""
        self.counters["questions"] += 1
        inode = reads.getattr_(txn, request).inode
        if request.is_as_stored:
            return m.Stat(inode)
        session, coherence = request.session, self._coherence
        if coherence.write_backs:
            inode = coherence.write_backs.shown(session, inode)
        version, stats = request.answered
        if inode.is_dir and inode.ino in coherence.sharing.inodes:
            coherence.conflicts.stepped(inode.ino, session)
        coherence.conflicts.read(inode.ino, session, stats if version == inode.version else 0, is_poll=inode.is_dir)
        if inode.ino not in coherence.sharing.inodes:
            leased = coherence.lease(session, inode)
            return m.Stat(
                inode, leased, content=reads.content_of(txn, inode) if leased and request.with_content else None
            )
        rights_leased = self._writes.leases_partly(session) and coherence.sharing.lease_for_stat(session, inode)
        return m.Stat(coherence.sharing.shown(session, inode, request.changed_ns), rights_leased=rights_leased)

    def _readdir(self, txn: BulkTxn, request: m.ReadDir) -> tuple[StoredListing, Payload]:
        """Read a page of a listing, and lease its names and inodes."""
        self.counters["questions"] += 1
        if request.is_as_stored:
            return reads.readdir(txn, request), b""
        if not request.names_only:
            return self._coherence.listed(request, reads.readdir(txn, request)), b""
        listing, names = reads.read_names(txn, request)
        return self._coherence.listed(request, listing), names

    def _readdir_many(self, txn: BulkTxn, request: m.ReadDirMany) -> StoredListings:
        self.counters["questions"] += 1
        return _readdir_many(self._coherence, txn, request, self._state.batch_cost_max)

    def _fetch_files(self, txn: BulkTxn, request: m.FetchFiles) -> tuple[StoredFetchedMany, Payload]:
        self.counters["questions"] += 1
        inos = request.inos[: min(self._state.batch_cost_max or FETCH_BATCH_MAX, FETCH_BATCH_MAX)]
        self._read_ahead.begin(txn, inos)
        files, payload = reads.fetch_files(txn, m.FetchFiles(request.session, inos))
        return self._coherence.fetched(request, files), payload

    # --- sessions ----------------------------------------------------------------------------------------------------

    def _open(self, txn: ReadTxn, request: m.Open) -> tuple[m.Opened, Payload]:
        """Count a file as open in the session. Returns its inode, its leases, and its bytes if they are inline."""
        self.counters["questions"] += 1
        opened, inline = reads.open_(txn, request)
        ino = opened.inode.ino
        if ino in self._state.reaping:
            raise PosixError(errno.ESTALE, "the file is being removed")
        self._expiry.used(ino)
        if not self._state.sessions.hold(request.session, ino):
            raise PosixError(errno.ENFILE, "the session has too many files open")
        if request.check and not request.write and (shared := self._coherence.sharing.inodes.get(ino)) is not None:
            shared.leases.note_reader(request.session)
        leased = self._coherence.lease(request.session, opened.inode)
        wants_write = leased and request.write and not self._quotas.is_full(txn, opened.inode)
        write_leased = wants_write and self._coherence.may_write_at_once(request.session, ino)
        return m.Opened(opened.inode, leased, write_leased), inline

    def _renew(self, txn: ReadTxn, request: m.Renew) -> m.Renewed:
        """Keep a session alive, take its report, and tell it the cluster's free space and map."""
        opens = request.opens if request.reported_term == self._state.term else None
        reports = opens is not None and not self._state.sessions.has_reported(request.session)
        want_opens = self._state.sessions.renew(
            request.session, opens, self._now_ms(), request.read_bytes, is_partial=request.is_partial
        )
        self._state.sessions.note_troubles(request)
        if reports:
            self._writes.restore(txn, request)
        if not self._coherence.recalls.catch_up(request.session) or request.session in self._state.sessions.marked:
            raise Overloaded("the session was silent: it has missed recalls, or is still marked in the log")
        self._coherence.table.used(request.session, request.used)
        sessions, epoch = self._state.sessions, self._state.setting(txn, reads.map_epoch)
        sessions.slack_ms = peer_pace.renewal_slack_ms(sessions.count, sessions.ttl_ms)
        lacks_map = request.map_epoch < epoch and not want_opens and not self._is_overdue()  # GET_MAP can wait
        index = self._state.map_index(txn)
        in_pools = self._reservations.in_pools(sessions, request, index, self._state.targets, self._now_ms())
        room, preallocates = with_quotas(txn, in_pools), PREALLOCATION.is_in(reads.cluster_version(txn))
        return m.Renewed(
            sessions.ttl_ms,
            epoch,
            want_opens,
            self._state.term,
            takes_steps=True,
            voters=self._state.setting(txn, reads.inline_voters),
            room=msgspec.structs.replace(room, is_store_full=self._batcher.is_full(), preallocates=preallocates),
            cleartext_networks=self._state.setting(txn, load_policy).cleartext_networks,
            map_update=self._state.map_changes(txn, request.map_epoch) if lacks_map else None,
            pause_ms=peer_pace.renewal_pause_ms(self._now_ms(), sessions.count, sessions.ttl_ms),
            time_ns=self._batcher.now_ns(),
            use_ms=self._expiry.use_ms,
            takes_packed_files=True,
        )

    async def _release_files(self, call: Call, request: m.Release, payload: memoryview) -> Any:
        """Answer RELEASE once the removed files among these no longer count in quotas."""
        reply = await self._answer(self._release, call, request, payload)
        if commands := self._quotas.closed(request.inos):
            await self._batcher.submit(SessionId(0), commands)
        return reply

    def _release(self, txn: ReadTxn, request: m.Release) -> Nothing:
        """Count files as closed in the session, which ends their write leases."""
        self._state.sessions.release(request.session, request.inos)
        self._coherence.sharing.closed(request.session, request.inos)
        for one in request.claims[:CLAIMS_MAX]:
            self._coherence.sharing.end_claim(request.session, one.parent, one.serial)
        self._coherence.table.closed(request.session, request.inos)
        return Nothing()

    async def _note_reads(self, call: Call, request: m.NoteReads, payload: memoryview) -> Nothing:
        """Set the access times of files that were read, and return when that is applied.

        Several mounts read the same files, so times that are known already are not proposed.
        """
        await self.leading()
        self._hear(call, request.session)
        news = tuple(read for read in request.reads[:READS_NOTED_MAX] if is_news(self._txn, read))
        used = self._expiry.new_uses(self._txn, request.used[:READS_NOTED_MAX], self._batcher.now_ns())
        if news or used:
            command = m.command_of(m.Op.NOTE_READS, m.NoteReads(request.session, news, used))
            await self._batcher.submit(SessionId(0), [command])
        return Nothing()

    # --- mutations ---------------------------------------------------------------------------------------------------

    async def _mutate(self, call: Call, request: m.Mutate, payload: memoryview) -> Any:
        """Answer MUTATE: check that the sender may send these commands, and have them applied."""
        request = authorised(request, call.peer.role, call.connection.proved)
        await self.leading()
        self._check_owner(call, request)
        if REGISTRY.is_timing:  # for `shoal top`: small files travel in commands, and the transport counts payloads
            call.connection.served.received_bytes += sum(len(command.body) for command in request.commands)
        return await self._apply(request)

    async def _apply(self, request: m.Mutate) -> StoredMutated:
        """Recall what the commands change, put them into the log, and wait for their outcomes."""
        admission = await self._coherence.admit(request, self._txn)
        result = _Result({})
        self._submit(request, admission, result.set)
        await park(result.parked)
        answer = result.value
        assert answer is not None
        if isinstance(answer, ShoalError):
            raise answer
        if not request.session:
            await self._quotas.quotas_set(request.commands, answer.outcomes)
        return answer

    def _check_owner(self, call: Call, request: m.Mutate) -> None:
        """Check that the session, or a chunkserver's target, belongs to this peer.

        Raises SessionGone, NotAllowed, PosixError.
        """
        if request.session:
            self._hear(call, request.session)
            self._reservations.admit(request.session, request.commands, self._batcher.is_full)
        elif call.peer.role == m.CHUNKSERVER:
            who, revoked = call.connection.proved, self._service.revoked
            check_registrations(self._txn, request, self._state.targets, self._now_ms(), who, revoked)
            check_announcements(self._txn, request, who)

    def _submit(
        self, request: m.Mutate, admission: Admission, done: Callable[[StoredMutated | ShoalError], None]
    ) -> None:
        """Queue the commands for the log; ``done`` gets the reply or the error. Raises as :meth:`GroupCommit.begin`."""

        def applied(index: int, outcomes: list[m.Outcome]) -> None:
            leased, directories = admission.end(outcomes)
            reply = self._mutated(request, index, outcomes, leased, directories)
            done(reply)

        def failed(error: ShoalError) -> None:
            admission.end(None)
            done(error)

        try:
            self._batcher.begin(
                request.session, request.commands, applied, failed, admission.is_valid, admission.inodes
            )
        except ShoalError:
            admission.end(None)
            raise

    def _mutated(
        self,
        request: m.Mutate,
        index: int,
        outcomes: list[m.Outcome],
        leased: tuple[bool, ...],
        directories: tuple[InodeId, ...],
    ) -> StoredMutated:
        """Build the reply to a mutation, and update the leader's memory, in the step in which it was applied."""
        self.counters["mutations"] += len(outcomes)
        for command, outcome in zip(request.commands, outcomes, strict=True):
            if command.op in _REMEMBERED and not outcome.code:
                self._remember(request.session, command, outcome)
        self._state.on_mutated(request, outcomes)
        leased, owners = self._quotas.applied(request, outcomes, leased)
        stored = reads.stored_inodes(self._txn, directories) if directories else ()
        return StoredMutated(index, tuple(outcomes), leased, stored, owners=owners)

    def _remember(self, session: SessionId, command: m.Command, outcome: m.Outcome) -> None:
        """Record the sessions that begin or end, the targets that register, and the files that are created open."""
        sessions = self._state.sessions
        if command.op in (m.Op.CREATE, m.Op.TMPFILE):
            if sessions.knows(session):
                made = msgspec.msgpack.decode(outcome.body, type=m.Entry)  # both replies begin with the inode
                sessions.hold(session, made.inode.ino)
        elif command.op == m.Op.OPEN_SESSION:
            request = msgspec.msgpack.decode(command.body, type=m.OpenSession)
            opened = msgspec.msgpack.decode(outcome.body, type=m.SessionOpened)
            sessions.opened(opened.session, request.client, self._now_ms(), request.owner)
            self._state.locks.opened(opened.session)
        elif command.op == m.Op.REGISTER_TARGET:
            target = msgspec.msgpack.decode(outcome.body, type=m.TargetRegistered).target
            self._state.targets.registered(target.id, self._now_ms())
        elif command.op in (m.Op.SET_SCRATCH, m.Op.SET_SCRATCH_RULE):
            self._caches.changed.set()
            self._expiry.reload()
        elif command.op == m.Op.END_SESSION:
            self._state.session_ended(msgspec.msgpack.decode(command.body, type=m.EndSession).session)

    async def _evict(self, call: Call, request: m.EvictSession, payload: memoryview) -> Nothing:
        """End a session once its client has dropped all caches, or once its TTL is over."""
        await self.leading()
        session = request.session
        self._state.sessions.hear(self._now_ms())
        if not self._state.sessions.knows(session):
            raise PosixError(errno.ENOENT, f"there is no session {session}")
        dropped = trio.Event()
        self._coherence.evict(session, dropped.set)
        await dropped.wait()
        if self._state.sessions.knows(session):
            command = m.command_of(m.Op.END_SESSION, m.EndSession(session, expired=True))
            await self._batcher.submit(SessionId(0), [command])
            self._state.session_ended(session)
        return Nothing()

    # --- operators ---------------------------------------------------------------------------------------------------

    def _statfs(self, txn: ReadTxn, request: m.StatFs) -> m.FsStat:
        space_of = partial(self._state.targets.space, self._state.map_index(txn), now_ms=self._now_ms())
        is_full = self._batcher.is_full()
        return statfs(txn, request, space_of, self._store.files_left, time.time_ns(), is_store_full=is_full)

    def status_if_leading(self) -> m.MdsStatus | None:
        """Return the status without waiting, or None on a follower. A leader that was just replaced still answers."""
        if not self._state.term or self._state.term != self._log.term_as_leader():
            return None
        return self._status(self._txn, m.GetStatus())

    def _status(self, txn: ReadTxn, _: m.GetStatus) -> m.MdsStatus:
        now_ms = self._now_ms()
        index = self._state.map_index(txn)
        counts = scans.counts(txn)
        counters = dict(self.counters) | {
            "entries": self._batcher.entries,
            "commands": self._batcher.commands,
            "compacted_bytes": self._state.pressure.compacted_bytes,
            "recalls_sent": self._coherence.recalls.sent,
            "recalls_told": self._coherence.recalls.items_recalled,
        }
        sessions = self._state.sessions
        due_ms = peer_pace.renewal_due_ms(sessions.count, sessions.ttl_ms)
        return m.MdsStatus(
            raft=self._log.status(),
            map=index.map,
            usage=self._heartbeats.usage(index),
            sessions=tuple(
                m.SessionInfo(
                    one,
                    _present_name(client, self._coherence.recalls.link(one)),
                    opens,
                    ago_ms,
                    self._coherence.table.held_by(one),
                    *sessions.reported(one, is_late=ago_ms > due_ms),
                )
                for one, client, opens, ago_ms in sessions.describe(now_ms)
            ),
            inodes=counts.inodes,
            inline_files=counts.inline_files,
            inline_bytes=counts.inline_bytes,
            orphans=counts.orphans,
            garbage_chunks=max(0, counts.garbage_chunks - len(self._state.garbage.freed)),
            counters=counters,
            repair=self._heartbeats.repair_status(index),
            scrubs=self._heartbeats.scrubs(index),
            upkeep=map_store.load_upkeep(txn),
            scrub_period_ms=self._state.scrub_period_ms,
            trashed=counts.trashed,
            trash_reach=trash.reach(txn, time.time_ns()),
            absences=self._state.absences,
            stuck=index.stuck(),
            nearly_full=self._state.nearly_full,
            trashed_bytes=self._state.trash_tally.total_bytes,
            store=self._store.room(),
            pool_usage=self._state.pool_usage(txn),
            reserved_bytes=self._state.reserved_bytes,
            kept_for_dump=counts.merged_garbage * protected_garbage.has_recent_dump(txn, time.time_ns()),
            cleartext_networks=load_policy(txn).cleartext_networks,
            deletions_delayed=self._state.garbage.delay_reason,
            held_back=self.jobs.held_back(txn),
            snapshots=history.status(txn, time.time_ns(), self._state.schedule_failures),
            mirrors=protection.of_mirrors(txn, time.time_ns()),
        )

    def _protection(self, txn: ReadTxn, request: GetProtection) -> Protection:
        return protection.of_directory(self._txn, self._state.history(), request.ino, time.time_ns())


def _present_name(opened_as: str, link: Connection | None) -> str:
    """A session is named HOST:PID:PLACE. After a handover only its connection, HOST:PID, has the right process."""
    parts, (host, _, pid) = opened_as.split(":", 2), (link.peer.name if link else "").partition(":")
    is_alike = len(parts) == 3 and parts[0] == host and pid.isdecimal() and len(pid) <= 10
    return f"{host}:{pid}:{parts[2]}" if is_alike else opened_as
