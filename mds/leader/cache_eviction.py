"""Keeps cache directories within their size: the leader removes the files that were unused for longest.

Each cache has a task of its own, because an eviction recalls leases, and may wait for a client that does not answer.
The order of use is in the inodes, so a new leader goes on after one pass over the tree (`mds/query/cache_scan.py`).
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Readable
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.model import scratch, usage
from shoalfs.mds.model.store_format import load_applied
from shoalfs.mds.ops.namespace.evict_file import evictable
from shoalfs.mds.query.cache_scan import CacheScan, caches
from shoalfs.mds.query.stored_replies import StoredMutated
from shoalfs.mds.store.txn import ReadTxn

log = logging.getLogger("shoal.mds.cache_eviction")

_LOOK_S: Final = 0.05
_RETRY_S: Final = 1.0
_SCAN_ROWS: Final = 500
_SCAN_REST_S: Final = 0.005
_EVICTED_TOGETHER: Final = 100
# Percentages of a cache's size. Eviction begins at 100, and the quota refuses writes at 110.
_SCANS_ABOVE: Final = 80
_EVICTS_DOWN_TO: Final = 95
_HURRIES_ABOVE: Final = 105


class CacheEviction:
    """The leader's task that evicts files from cache directories.

    ``mutate`` recalls leases and applies commands. ``changed`` is set when there may be new caches to tend.
    """

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        mutate: Callable[[m.Mutate], Awaitable[StoredMutated]],
        now_ms: Callable[[], int],
    ) -> None:
        self._now_ms = now_ms
        self._store = store
        self._mutate = mutate
        self._state = state
        self.changed = trio.Event()
        self._tended: set[InodeId] = set()

    async def run(self) -> None:
        """Run a task for each cache directory, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self.changed.wait()
                try:
                    with self._store.read() as txn:
                        new = set(caches(txn)) - self._tended
                except ShoalError as error:
                    log.warning("cannot list the cache directories, will retry: %s", error)
                    await trio.sleep(_RETRY_S)
                    continue
                self.changed = trio.Event()
                self._tended |= new
                for cache in new:
                    nursery.start_soon(self._tend, cache)

    async def _tend(self, cache: InodeId) -> None:
        while True:
            try:
                await self._keep_bounded(cache)
                break
            except ShoalError as error:
                log.warning("cache directory %d: eviction was interrupted, will retry: %s", cache, error)
                await trio.sleep(_RETRY_S)
        self._tended.discard(cache)

    async def _keep_bounded(self, cache: InodeId) -> None:
        """Evict from one cache as needed, until it is no cache any more, or this node does not lead."""
        scan, is_evicting = CacheScan(cache, spares=self._spares), False
        while (coherence := self._state.coherence) is not None and not coherence.is_over:
            with self._store.read() as txn:
                if not (size_bytes := scratch.cache_bytes(txn, cache)):
                    return
                used_bytes = usage.load(txn, usage.of_directory(cache)).size_bytes
                percent = 100 * used_bytes / size_bytes
                is_scanning = percent > _SCANS_ABOVE and scan.advance(txn, load_applied(txn).now_ns, _SCAN_ROWS)
                if percent > _HURRIES_ABOVE:
                    scan.settle_for_sample()
                is_evicting = percent > _EVICTS_DOWN_TO if is_evicting else percent >= 100
                surplus_bytes = used_bytes - size_bytes * _EVICTS_DOWN_TO // 100
                commands = self._choose(txn, scan, surplus_bytes) if is_evicting else []
            if not commands:
                await trio.sleep(_SCAN_REST_S if is_scanning or is_evicting else _LOOK_S)
                continue
            outcomes = (await self._mutate(m.Mutate(SessionId(0), tuple(commands)))).outcomes
            if refused := [outcome.text for outcome in outcomes if outcome.code]:
                log.warning("cache directory %d: a file cannot be evicted: %s: run `shoal fsck`", cache, refused[0])
                await trio.sleep(_RETRY_S)

    def _spares(self, inode: m.Inode) -> bool:
        """Whether a file is never evicted: it is locked, or empty like most lock files.

        Without its lock file, the next program would create and lock another. Empty files free no space, and so they
        stay even between an open and the lock.
        """
        return (inode.is_file and not inode.size_bytes) or self._state.locks.is_locked(inode.ino)

    def _choose(self, txn: ReadTxn, scan: CacheScan, surplus_bytes: int) -> list[m.Command]:
        if self._state.locks.unreclaimed:
            return []
        commands = []
        for _ in range(_EVICTED_TOGETHER):
            if surplus_bytes <= 0 or (request := scan.take()) is None:
                break
            if (inode := evictable(txn, request, load_applied(txn).now_ns)) and not self._spares(inode):
                commands.append(m.command_of(m.Op.EVICT_FILE, request))
                surplus_bytes -= inode.used_bytes
        return commands
