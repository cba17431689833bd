"""HistoryService: takes snapshots of directories, compares those of mirrors, and sweeps removed ones.

The steps of taking one (docs/internals/snapshots.md):

1. The sessions that write below its root commit what they keep under leases.
2. CREATE_SNAPSHOT: from this entry on, rows are kept for it. If a rename has brought another writer's files there
   meanwhile, that one commits too, and the snapshot is created again.
3. All targets sync, because a commit may refer to chunks that are only in a page cache.
4. CONFIRM_SNAPSHOT: clients see it.

A snapshot that is left pending by an error or by another leader is removed.
"""

import errno
import logging
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import NotLeader, PosixError, ShoalError, from_wire
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId, TargetId
from shoalfs.base.method import Message, Nothing
from shoalfs.base.versions import MIRRORS, USER_SNAPSHOTS
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.background_plan import Readable
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.commit_all import Writers
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history.coverage import all_snapshots, user_rules
from shoalfs.mds.ops.history.snapshots import check_name, check_root
from shoalfs.mds.ops.history.users import check_user
from shoalfs.mds.query import differences, history, reads
from shoalfs.mds.query.directory_names import Budget, BudgetSpentError, DirectoryNames
from shoalfs.mds.redundancy import used_chunks
from shoalfs.mds.store import keys
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.service import Call, Service

log = logging.getLogger("shoal.mds.history_service")


_ROUND_S: Final = 1.0
_RETRY_S: Final = 10.0  # after a schedule has failed
_SYNC_MS: Final = 10_000  # of one attempt; a target that hangs is declared down meanwhile
_SYNC_PAUSE_S: Final = 0.2
_SYNCS_AT_ONCE: Final = 64
_MISSING_MAX: Final = 1_000  # clients that are named for one snapshot
_SCHEDULED_TOGETHER_MAX: Final = 100
_ABANDONED_NS: Final = 7 * 86_400 * 10**9  # the snapshot of a backup that was killed, and never ran again
# A user's snapshot is not swept before this age. That paces a loop, each round of which makes all targets sync.
_USERS_PAUSE_NS: Final = 60 * 10**9
_PAGE_ITEMS: Final = 4_000
_PAGE_S: Final = 1.0  # then the reply has what was found so far
_PATH_ROWS: Final = 5_000  # that one step of finding a path reads
_SILENT: Final = (m.TargetState.DOWN, m.TargetState.OUT)


class HistoryService:
    """Takes snapshots of directories, and sweeps removed ones. :meth:`run` must be running."""

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        batcher: GroupCommit,
        metadata: MdsService,
        network: Network,
        service: Service,
    ) -> None:
        self._store = store
        self._state = state
        self._batcher = batcher
        self._metadata = metadata
        self._network = network
        self._taking: Counter[bytes] = Counter()  # the tokens of requests that are being served
        self._retry_at: dict[str, float] = {}
        self._names = DirectoryNames()
        service.add(m.OWN_SNAPSHOTS, self._for_user)
        service.add(m.TAKE_SNAPSHOT, self._take_one)
        service.add(m.COMPARE_SNAPSHOTS, self._compare)
        service.add(m.LIST_CACHES, self._list_caches)

    async def run(self) -> None:
        """Follow the schedules, and sweep removed snapshots, until cancelled. A long sweep delays no schedule."""
        async with trio.open_nursery() as nursery:
            for task in (self._follow_schedules, self._sweep):
                nursery.start_soon(self._repeat, task)

    async def _repeat(self, task: Callable[[], Awaitable[None]]) -> None:
        while True:
            await next_period(_ROUND_S)
            try:
                with self._store.read() as txn:
                    is_used = any(next(txn.range(*keys.all_of(table)), None) for table in (b"Y", b"y"))
                if is_used and self._state.coherence is not None and not self._state.coherence.is_over:
                    await self._metadata.leading()
                    await task()
            except ShoalError as error:
                log.warning("work on snapshots was interrupted, the next pass repeats it: %s", error)

    async def _propose[A: Message](self, op: m.Op, request: Message, reply: type[A]) -> A:
        _, (outcome,) = await self._batcher.submit(SessionId(0), [m.command_of(op, request)])
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
        return msgspec.msgpack.decode(outcome.body, type=reply)

    # --- taking ------------------------------------------------------------------------------------------------------

    async def _take_one(self, call: Call, request: m.CreateSnapshot, payload: memoryview) -> m.Snapshot:
        await self._metadata.leading()
        with self._store.read() as txn:
            if request.mirror and not MIRRORS.is_in(reads.cluster_version(txn)):
                raise PosixError(errno.EOPNOTSUPP, m.UPGRADE_FOR_MIRRORS)
        (result,) = await self._take([msgspec.structs.replace(request, token=request.token or secrets.token_bytes(16))])
        if isinstance(result, PosixError):
            raise result
        return result

    async def _take(self, requests: list[m.CreateSnapshot]) -> list[m.Snapshot | PosixError]:
        """Take snapshots. Returns each one, or why it was refused. Raises ShoalError if none can be taken."""
        coherence, tokens = self._state.coherence, Counter(request.token for request in requests)
        assert coherence is not None, "this node leads"
        writers = Writers(coherence, self._state.sessions, self._store.read, {request.root for request in requests})
        sessions, targets = writers.waiting, dict[TargetId, str]()
        self._taking += tokens
        try:
            with trio.move_on_after(m.TAKE_MS / 1000):
                await writers.commit()
                made = [await self._create(request) for request in requests]
                while await writers.commit_moved():
                    made = [await self._create(request) for request in requests]
                if pending := [one for one in made if _is_pending(one)]:
                    await self._sync_targets(targets)
                if coherence.is_over and pending:
                    raise NotLeader
                return [await self._confirm(one, writers) for one in made]
        finally:
            self._taking -= tokens
        if targets:
            late = f"target {min(targets)} does not sync ({targets[min(targets)]}): see `shoal status`"
        elif sessions:
            late = f"session {min(sessions)} does not commit its writes: see `shoal session list`, and its log"
        else:
            late = "the metadata service does not commit: see `shoal status`"
        raise PosixError(errno.ETIMEDOUT, f"no snapshot after {m.TAKE_MS // 1000} s: {late}")

    async def _create(self, request: m.CreateSnapshot) -> m.Snapshot | PosixError:
        try:
            return await self._propose(m.Op.CREATE_SNAPSHOT, request, m.Snapshot)
        except PosixError as error:
            return error

    async def _confirm(self, made: m.Snapshot | PosixError, writers: Writers) -> m.Snapshot | PosixError:
        if isinstance(made, PosixError):
            return made
        missing = writers.missing(made.root)[:_MISSING_MAX]
        if _is_pending(made):
            made = await self._propose(m.Op.CONFIRM_SNAPSHOT, m.ConfirmSnapshot(made.generation), m.Snapshot)
            log.info("snapshot %s is taken", made.name)
            for writes in missing:
                log.warning("snapshot %s may lack writes: %s", made.name, writes)
        return msgspec.structs.replace(made, missing=missing)

    def _map(self) -> MapIndex:
        with self._store.read() as txn:
            return self._state.map_index(txn)

    async def _sync_targets(self, waiting: dict[TargetId, str]) -> None:
        """As fsync does, this waits for the targets that are up. ``waiting``: those, with their last errors. Raises EIO
        if the others are needed to read some chunks."""
        index, synced, turns = self._map(), set[TargetId](), trio.Semaphore(_SYNCS_AT_ONCE)

        async def sync(number: TargetId) -> None:
            while (target := self._map().targets.get(number)) is not None and target.state not in _SILENT:
                waiting.setdefault(number, "no answer")
                try:
                    async with turns:
                        await self._network.call(
                            target.address, m.SYNC_TARGET, m.SyncTarget(number), timeout_ms=_SYNC_MS
                        )
                except ShoalError as error:
                    waiting[number] = str(error)
                    await trio.sleep(_SYNC_PAUSE_S)
                else:
                    synced.add(number)
                    break
            waiting.pop(number, None)

        async with trio.open_nursery() as nursery:
            for number in index.targets:
                nursery.start_soon(sync, number)
        if len(synced) < len(index.targets):
            with self._store.read() as txn:
                for group in index.groups.values():
                    is_short = len(synced.intersection(group.holders)) < index.pools[group.pool].data
                    if is_short and not used_chunks.is_empty(txn, group.id):
                        text = f"the targets of placement group {group.id} are down: see `shoal status`"
                        raise PosixError(errno.EIO, text)

    # --- for users ---------------------------------------------------------------------------------------------------

    async def _for_user(self, call: Call, request: m.UserRequest, payload: memoryview) -> m.UserListing:
        """A name that is to be removed need not exist, so that the request can be repeated."""
        await self._metadata.leading()
        with self._store.read() as txn:
            if not USER_SNAPSHOTS.is_in(reads.cluster_version(txn)):
                raise PosixError(errno.EOPNOTSUPP, m.UPGRADE_FOR_USERS)
            own = history.of_user(txn, self._state.history(), request).snapshots
        uid, made = request.who.uid, None
        for one in own:
            if one.name in request.remove or one.name.rpartition("~")[0] in request.remove:
                await self._remove(one, f"user {uid} has asked for it")
        if request.take is not None:
            wanted = m.CreateSnapshot(request.take, request.ino, b"", request.token, owner=uid, top=request.top)
            with self._store.read() as txn:  # also here, because taking one makes other clients commit
                check_name(wanted.name, m.SNAPSHOT_NAME_BYTES_MAX)
                check_root(txn, wanted.root)
                if not any(one.name == m.user_name(wanted.name, uid) for one in own):
                    check_user(txn, self._state.history(), wanted, self._batcher.now_ns())
            path = await self._path_of(request.ino)
            made = await self._take_one(call, msgspec.structs.replace(wanted, path=path), payload)
        with self._store.read() as txn:
            listing = history.of_user(txn, self._state.history(), request)
        return msgspec.structs.replace(listing, taken=made.name, lacks_writes=bool(made.missing)) if made else listing

    async def _path_of(self, directory: InodeId) -> bytes:
        """As much as is recorded. A user's word does not count: root restores from snapshots by their paths."""
        path = b""
        while directory != ROOT_INODE and len(path) <= m.SNAPSHOT_PATH_BYTES_MAX:
            await trio.lowlevel.checkpoint()
            with self._store.read() as txn, suppress(BudgetSpentError):
                inode = inodes.load(txn, directory)
                if (name := self._names.find(txn, inode, Budget(_PATH_ROWS))) is None:
                    raise PosixError(errno.ESTALE, "the directory was removed")
                path, directory = b"/" + name + path, inode.parent
        return path or b"/"

    # --- comparing ---------------------------------------------------------------------------------------------------

    async def _compare(self, call: Call, request: m.Comparison, payload: memoryview) -> m.Differences:
        """A page consists of short steps, between which others are served."""
        items, spent, until_s = list[m.Difference](), 0, trio.current_time() + _PAGE_S
        while (request.after is not None or request.unlisted) and spent < _PAGE_ITEMS and trio.current_time() < until_s:
            await trio.lowlevel.checkpoint()
            await self._metadata.leading()
            with self._store.read() as txn:
                step = differences.Step(txn, self._state.history(), request)
                request, unindexed = step.run()
            items += step.items
            spent += step.spent
            if unindexed is not None:
                await self._propose(m.Op.INDEX_NAMES, unindexed, Nothing)
        return m.Differences(tuple(items), request)

    async def _list_caches(self, call: Call, request: m.ListCaches, payload: memoryview) -> m.CacheListing:
        await self._metadata.leading()
        try:
            with self._store.read() as txn:
                return m.CacheListing(differences.caches(txn, self._state.history(), request.generation))
        except differences.UnindexedError as error:
            await self._propose(m.Op.INDEX_NAMES, error.request, Nothing)
            return m.CacheListing(None)

    # --- schedules ---------------------------------------------------------------------------------------------------

    async def _follow_schedules(self) -> None:
        failures, now_ns = self._state.schedule_failures, time.time_ns()
        with self._store.read() as txn:
            planned = history.schedules(txn, now_ns, failures).schedules
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > trio.current_time()}
        due = [one.schedule for one in planned if one.due_ns <= now_ns and one.schedule.name not in self._retry_at]
        stamp = datetime.fromtimestamp(now_ns // 10**9, UTC).strftime("%Y-%m-%d-%H%M%S")
        requests = [
            m.CreateSnapshot(f"{one.name}-{stamp}", one.root, one.path, secrets.token_bytes(16), schedule=one.name)
            for one in due[:_SCHEDULED_TOGETHER_MAX]
        ]
        results: list[m.Snapshot | PosixError]
        try:
            results = await self._take(requests) if requests else []
        except PosixError as error:
            results = [error] * len(requests)
        for request, result in zip(requests, results, strict=True):
            failures.pop(request.schedule, None)
            if isinstance(result, PosixError):
                log.warning("schedule %s: cannot take its snapshot, will retry: %s", request.schedule, result)
                failures[request.schedule] = str(result)
                self._retry_at[request.schedule] = trio.current_time() + _RETRY_S
        await self._expire()

    async def _expire(self) -> None:
        """Remove the snapshots beyond the number that their schedule keeps.

        Only a newer snapshot displaces an old one, so a schedule that fails keeps what it has.
        """
        with self._store.read() as txn:
            planned = history.schedules(txn, 0, {}).schedules
        taken = history.by_schedule(self._state.history().living)
        for schedule in (one.schedule for one in planned):
            for old in taken.get((schedule.name, schedule.root), [])[: -schedule.keep]:
                await self._remove(old, f"schedule {schedule.name} keeps {schedule.keep}")

    # --- removing ----------------------------------------------------------------------------------------------------

    async def _remove(self, snapshot: m.Snapshot, reason: str) -> None:
        await self._propose(m.Op.REMOVE_SNAPSHOT, m.RemoveSnapshot(snapshot.generation), Nothing)
        log.info("snapshot %s is removed: %s", snapshot.name, reason)

    async def _sweep(self) -> None:
        """The oldest first, so that few rows are handed on twice."""
        with self._store.read() as txn:
            rules = user_rules(txn)
        for snapshot in self._state.history().living:
            if _is_pending(snapshot) and snapshot.token not in self._taking:
                if snapshot in self._state.history().living:  # it may have been confirmed during this loop
                    await self._remove(snapshot, "it was not completed")
            elif snapshot.is_for_backup and time.time_ns() - snapshot.created_ns > _ABANDONED_NS:
                await self._remove(snapshot, "its backup has not ended within a week")
            elif (expires_ns := rules.expires_ns(snapshot)) is not None and time.time_ns() >= expires_ns:
                await self._remove(snapshot, "it has expired")
        with self._store.read() as txn:
            if sum(1 for _ in txn.range(*keys.all_of(b"Y"))) == len(self._state.history().living):
                return  # without decoding thousands of records in each round
            removed = [one for one in all_snapshots(txn) if one.state is m.SnapshotState.REMOVED]
        for snapshot in removed:
            while snapshot.owner is None or abs(time.time_ns() - snapshot.created_ns) >= _USERS_PAUSE_NS:
                began = trio.current_time()
                if (await self._propose(m.Op.SWEEP_SNAPSHOT, m.SweepSnapshot(snapshot.generation), m.Swept)).done:
                    break
                await trio.sleep(trio.current_time() - began)  # clients get at least half of the time


def _is_pending(made: m.Snapshot | PosixError) -> bool:
    return isinstance(made, m.Snapshot) and made.state is m.SnapshotState.PENDING
