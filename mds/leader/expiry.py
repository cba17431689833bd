"""Expiry: the leader's tasks that move unused files of scratch directories to the trash.

`mds/messages/scratch.py` says what has expired. That is all in the store, so a new leader only begins its passes again.

Clients open leased files without a request. So the leader first recalls the leases on the files that it has chosen, by
which it learns of all that are open. It grants no new ones, and waits for the uses that are on their way. Then it
leaves out each file that a session has open, or whose recall it has not answered. It also leaves out what would need
another session's uncommitted changes: waiting for these could end the session of a client that is cut off.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager
from itertools import batched
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import NotLeader, ShoalError
from shoalfs.base.ids import NO_SESSION, InodeId
from shoalfs.base.limits import COMMAND_ITEMS_MAX, STEP_ITEMS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Readable
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.model import scratch, trash
from shoalfs.mds.model.store_format import load_applied
from shoalfs.mds.ops.namespace.note_reads import is_new_use
from shoalfs.mds.query.expiry_scan import ExpiryScan
from shoalfs.mds.query.stored_replies import StoredMutated
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.store.txn import ReadTxn

log = logging.getLogger("shoal.mds.expiry")

SETTLE_S: Final = 2.0  # for the answers to recalls, and the uses that clients send with them
_RECALL_S: Final = 0.2  # for the answers alone
_SCAN_ROWS: Final = 500
_REST_S: Final = 0.05  # after so many rows or one request, of all directories together
_CHOSEN_MAX: Final = 4_096
_COUNT_MS_MAX: Final = 60_000  # between two entries that count the time
_BEAT_S: Final = 1.0
_BEAT_MS_MAX: Final = 5_000  # in a longer one the process has stood still
_BEHIND_MS_MIN: Final = 1_000  # a clock that is set back by less is not noticed
_RETRY_S: Final = 1.0
_PASS_MS_MAX: Final = 6 * 3_600_000  # between two passes


class Expiry:
    """Counts the time, and makes passes over each expiring directory.

    ``mutate`` recalls leases and applies commands. :meth:`reload` must be called when a leadership begins and when a
    rule is set. ``now_ns``: the time of day for new entries. ``use_ms``: as in Renewed.
    """

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        mutate: Callable[[m.Mutate], Awaitable[StoredMutated]],
        now_ms: Callable[[], int],
        now_ns: Callable[[], int],
        is_full: Callable[[], bool],
    ) -> None:
        self._store = store
        self._state = state
        self._mutate = mutate
        self._now_ms = now_ms
        self._now_ns = now_ns
        self._is_full = is_full
        self.use_ms = 0
        self._changed = trio.Event()
        self._turn = trio.Lock()
        self._leaving: dict[InodeId, bool] = {}  # files whose removal is proposed, and whether each was used since

    def reload(self) -> None:
        self._changed.set()

    def used(self, ino: InodeId) -> None:
        """A client opens the file, or reports a use."""
        if ino in self._leaving:
            self._leaving[ino] = True

    def new_uses(self, txn: ReadTxn, inos: Sequence[InodeId], now_ns: int) -> tuple[InodeId, ...]:
        """Return those of the reported uses that have to be recorded. The log's time may be ahead of ``now_ns``."""
        if not inos:
            return ()
        for ino in inos:
            self.used(ino)
        exact_ms = 0 if self._changed.is_set() else self.use_ms or m.USE_MS_MAX
        before_ns = max(now_ns, load_applied(txn).now_ns) - exact_ms * 1_000_000
        return tuple(ino for ino in inos if is_new_use(txn, ino, before_ns))

    def status(self, txn: ReadTxn, request: m.GetScratch) -> m.ScratchStatus:
        status = scratch.status_of(txn, scratch.way_to_top(txn, request.ino))
        return replace(status, paused=self._why_paused(txn))

    def _why_paused(self, txn: ReadTxn) -> str:
        if not trash.retention_ms(txn):
            return "the cluster has no trash: see `shoal trash retention`"
        if deletion_guard.is_held(txn):
            return "deletion is suspended: see `shoal gc status`"
        return "the metadata store is full: see `shoal status`" if self._is_full() else ""  # it would purge the trash

    async def run(self) -> None:
        """Run the tasks of the present rules, until cancelled."""
        tasks: dict[m.ScratchRule | None, trio.CancelScope] = {}  # None: that which counts the time
        led: Coherence | None = None
        async with trio.open_nursery() as nursery:
            while True:
                await self._changed.wait()
                try:
                    with self._store.read() as txn:
                        rules = [rule for rule in scratch.live_rules(txn) if rule.expire_ms]
                except ShoalError as error:
                    log.warning("cannot list the expiring directories, will retry: %s", error)
                    await trio.sleep(_RETRY_S)
                    continue
                self._changed = trio.Event()
                self.use_ms = min([m.use_ms(rule.expire_ms) for rule in rules], default=0)
                wanted = {None, *rules} if rules else set()
                for rule in list(tasks.keys() - (wanted if led is self._state.coherence else set())):
                    tasks.pop(rule).cancel()
                if (led := self._state.coherence) is not None:
                    for rule in wanted - tasks.keys():
                        nursery.start_soon(self._keep_running, tasks.setdefault(rule, trio.CancelScope()), led, rule)

    async def _keep_running(self, scope: trio.CancelScope, coherence: Coherence, rule: m.ScratchRule | None) -> None:
        with scope:
            while not coherence.is_over:
                try:
                    await (self._count_time(coherence) if rule is None else self._make_passes(coherence, rule))
                except ShoalError as error:
                    if not coherence.is_over:
                        log.warning("the expiry of files was interrupted, will retry: %s", error)
                    await trio.sleep(_RETRY_S)

    async def _count_time(self, coherence: Coherence) -> None:
        """The first entry makes a gap of all the time since the last leader's. A clock that is set back is reported at
        the next beat, and so before a file with one of its dates has waited for SETTLE_S."""
        ran_ms, last_ms = 0, self._now_ms()
        known_ms, behind_ms = 0, self._behind_ms()
        while True:
            is_set_back = behind_ms > known_ms + _BEHIND_MS_MIN
            request = m.CountTime(ran_ms, behind_ms * is_set_back)
            await self._apply(coherence, [m.command_of(m.Op.COUNT_TIME, request)])
            ran_ms, known_ms = 0, behind_ms if is_set_back else min(known_ms, behind_ms)
            while ran_ms < min(max(1, self.use_ms), _COUNT_MS_MAX) and behind_ms <= known_ms + _BEHIND_MS_MIN:
                await trio.sleep(min(_BEAT_S, self.use_ms / 1000))
                now_ms = self._now_ms()
                ran_ms, last_ms = ran_ms + min(now_ms - last_ms, _BEAT_MS_MAX), now_ms
                behind_ms = self._behind_ms()

    def _behind_ms(self) -> int:
        with self._store.read() as txn:
            return max(0, load_applied(txn).now_ns - self._now_ns()) // 1_000_000

    async def _make_passes(self, coherence: Coherence, rule: m.ScratchRule) -> None:
        while True:
            if self._state.sessions.unreported:  # until they have reported, every file may be open
                await trio.sleep(_RETRY_S)
                return
            with self._store.read() as txn:
                if not scratch.is_live(txn, rule):
                    self.reload()
                scan = ExpiryScan(txn, rule.ino)
            if count := await self._pass(coherence, scan):
                log.info("scratch directory %d: %d unused files were due, and go to the trash", rule.ino, count)
            await trio.sleep(min(m.use_ms(rule.expire_ms), _PASS_MS_MAX) / 1000)

    async def _pass(self, coherence: Coherence, scan: ExpiryScan) -> int:
        """Returns the number of files whose removal it has proposed."""
        count = 0
        while not scan.is_done:
            await self._rest(coherence)
            with self._store.read() as txn:
                scan.advance(txn, _SCAN_ROWS)
                if self._why_paused(txn):
                    scan.expired.clear()
            if self._is_full():
                scan.unwatched.clear()
            if scan.is_done or len(scan.unwatched) >= _CHOSEN_MAX:
                await self._watch(coherence, scan.unwatched)
                scan.unwatched.clear()
            if scan.is_done or len(scan.expired) >= _CHOSEN_MAX:
                count += await self._remove(coherence, scan.expired)
                scan.expired.clear()
        return count

    async def _rest(self, coherence: Coherence) -> None:
        async with self._turn:
            await trio.sleep(_REST_S)
        if coherence.is_over:
            raise NotLeader

    async def _watch(self, coherence: Coherence, inodes: Sequence[m.Inode]) -> None:
        """An open file waits for a later pass, because its client may close it without knowing of the mark."""
        directories = {inode.ino for inode in inodes if inode.is_dir}
        files = [inode.ino for inode in inodes if not inode.is_dir]
        async with self._recalled(coherence, files, directories) as has_recalled:
            await trio.sleep(_RECALL_S * has_recalled)
            for some in batched([inode.ino for inode in inodes], COMMAND_ITEMS_MAX, strict=False):
                await self._rest(coherence)
                free = [ino for ino in some if (_is_settled if ino in directories else self._is_idle)(coherence, ino)]
                if free:
                    await self._apply(coherence, [m.command_of(m.Op.WATCH_INODES, m.WatchInodes(tuple(free)))])

    async def _remove(self, coherence: Coherence, files: Sequence[m.ExpireFile]) -> int:
        if not files:
            return 0
        count = 0
        async with self._recalled(coherence, [file.ino for file in files], {file.parent for file in files}):
            await trio.sleep(SETTLE_S)
            for some in batched(files, STEP_ITEMS_MAX, strict=False):
                await self._rest(coherence)
                with self._store.read() as txn:
                    if self._why_paused(txn):
                        break
                free = [one for one in some if self._is_idle(coherence, one.ino) and _is_settled(coherence, one.parent)]
                if free := [one for one in free if one.ino not in self._leaving]:
                    with trio.CancelScope(shield=True):  # a new rule must not come between a removal and its undoing
                        await self._remove_now(coherence, free)
                    count += len(free)
        return count

    async def _remove_now(self, coherence: Coherence, files: Sequence[m.ExpireFile]) -> None:
        """A file that is opened while its removal is in the log comes back."""
        inos = {file.ino for file in files}
        self._leaving |= dict.fromkeys(inos, False)
        try:
            await self._apply(coherence, [m.command_of(m.Op.EXPIRE_FILE, file) for file in files])
        finally:
            used = [ino for ino in inos if self._leaving.pop(ino)]
        with self._store.read() as txn:
            used = [ino for ino in used if trash.row_of(txn, ino) is not None]
        if used:
            await self._apply(coherence, [m.command_of(m.Op.RESTORE_TRASH, m.RestoreTrash(ino)) for ino in used])

    @asynccontextmanager
    async def _recalled(
        self, coherence: Coherence, files: Sequence[InodeId], directories: Collection[InodeId]
    ) -> AsyncIterator[bool]:
        """Withhold the leases on these files, and recall the write leases on these directories, without waiting for
        the answers. Gives whether there were any."""
        has_recalled = False
        with ExitStack() as stack:
            for some in batched(files, _SCAN_ROWS, strict=False):
                await self._rest(coherence)
                settled = [ino for ino in some if _is_settled(coherence, ino)]
                has_recalled |= stack.enter_context(coherence.withholding(settled))
            for ino in directories:
                if (writer := coherence.table.writer(ino)) is not None:
                    coherence.recall_write(writer, ino)
                    has_recalled = True
            yield has_recalled

    def _is_idle(self, coherence: Coherence, ino: InodeId) -> bool:
        """Whether no client has the file open, or could open it without a request."""
        is_known = self._state.sessions.may_be_open(ino) or coherence.table.holders(ino)
        return not is_known and ino not in coherence.sharing.inodes and _is_settled(coherence, ino)

    async def _apply(self, coherence: Coherence, commands: Sequence[m.Command]) -> None:
        """Raises NotLeader: what one leadership has checked or counted does not hold in the next."""
        if coherence.is_over:
            raise NotLeader
        outcomes = (await self._mutate(m.Mutate(NO_SESSION, tuple(commands)))).outcomes
        if refused := [outcome.text for outcome in outcomes if outcome.code]:
            log.warning("%s was refused: %s", m.Op(commands[0].op).name, refused[0])


def _is_settled(coherence: Coherence, ino: InodeId) -> bool:
    """Whether no session may have uncommitted changes of the inode."""
    return coherence.table.writer(ino) is None and not coherence.sharing.others(NO_SESSION, ino, None)
