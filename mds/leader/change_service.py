"""The leader's work for the change log: it answers readers, indexes names, drops old changes, and asks sessions which
of the files that they have written are closed. All that it has to do is in the store, so the next leader goes on."""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from itertools import batched, islice
from typing import Final

import trio

from shoalfs.base.errors import DamagedRecord, ShoalError, from_wire
from shoalfs.base.ids import NO_SESSION, InodeId, SessionId
from shoalfs.base.method import Message, Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Readable
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages import change_log as c
from shoalfs.mds.model.changes.names import load_state
from shoalfs.mds.model.store_format import load_applied
from shoalfs.mds.query.arrivals import read_arrivals
from shoalfs.mds.query.change_log import read_page
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, readable_rows
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

log = logging.getLogger("shoal.mds.change_service")

PASS_S: Final = 0.4
_ASK_MS: Final = 5_000
_AFTER_FAILURE_S: Final = 5.0
_DROPPED_KEY_BYTES: Final = 32 << 10  # in one command


def due(txn: ReadTxn, now_ns: int, *, is_full: bool) -> c.TendChangeLog | None:
    """A full store gives the room of the changes to files."""
    state, dropped = load_state(txn), []
    surplus_bytes = state.size_bytes - state.keep_bytes
    is_kept = state.phase is c.Phase.ON and not is_full
    until = max(state.kept_after, now_ns - state.keep_s * 10**9) if is_kept else keys.U64_MAX
    for key in islice(_keys(txn, *keys.all_of(b"c")), c.ROWS_TOGETHER_MAX):
        if surplus_bytes <= 0 and keys.first_field(key) > until:
            break
        dropped.append(key)
        surplus_bytes -= keys.second_field(key)
    key_bytes = 0
    for table in (b"w", b"p") if state.phase is c.Phase.OFF else ():
        for key in islice(_keys(txn, *keys.all_of(table)), c.ROWS_TOGETHER_MAX - len(dropped)):
            if (key_bytes := key_bytes + len(key)) <= _DROPPED_KEY_BYTES:
                dropped.append(key)
    return c.TendChangeLog(tuple(dropped)) if dropped or (state.phase is c.Phase.INDEXING and not is_full) else None


def _keys(txn: ReadTxn, first: bytes, end: bytes) -> Iterator[bytes]:
    """Yield the keys of a range, also those of damaged rows, which must be dropped like others."""
    damaged: list[DamagedRecord] = []
    for key, _ in readable_rows(txn, first, end, damaged.append):
        while damaged:
            yield damaged.pop(0).key
        yield key
    yield from (error.key for error in damaged)


class ChangeService:
    """Serves and maintains the change log on the leader.

    ``lead`` returns when this node may answer. ``term`` returns the term in which it leads, or 0.
    """

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        batcher: GroupCommit,
        lead: Callable[[], Awaitable[None]],
        term: Callable[[], int],
        service: Service,
    ) -> None:
        self._store = store
        self._state = state
        self._batcher = batcher
        self._lead = lead
        self._term = term
        self._asked: set[SessionId] = set()
        # The last answer of each session: files that it had open after all its commits up to a time.
        self._open: dict[SessionId, tuple[frozenset[InodeId], int]] = {}
        self._next_key = b"w"  # where the next pass goes on, so that open files hide no others
        self._passed_ns = 0  # the time of the log at the last pass
        service.add(c.READ_CHANGE_LOG, self._read)
        service.add(c.READ_ARRIVALS, self._read_arrivals)
        service.add(c.GET_CHANGE_LOG, self._get)

    async def _read(self, call: Call, request: c.ReadChangeLog, payload: memoryview) -> c.ChangePage:
        await self._lead()
        with self._store.read() as txn:
            return read_page(txn, request)

    async def _read_arrivals(self, call: Call, request: c.ReadArrivals, payload: memoryview) -> c.ArrivalPage:
        await self._lead()
        with self._store.read() as txn:
            return read_arrivals(txn, request)

    async def _get(self, call: Call, request: Nothing, payload: memoryview) -> c.LogState:
        await self._lead()
        with self._store.read() as txn:
            return load_state(txn)

    async def run(self) -> None:
        """Maintain the change log, and ask sessions about the files that they write, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await next_period(PASS_S)
                try:
                    if self._term() and self._was_ever_on():
                        await self._tend()
                        self._ask_writers(nursery)
                except ShoalError as error:
                    log.warning("the work for the change log was interrupted, and will be repeated: %s", error)
                    await trio.sleep(_AFTER_FAILURE_S)

    def _was_ever_on(self) -> bool:
        with self._store.read() as txn:
            return txn.get(keys.CHANGE_LOG) is not None

    async def _tend(self) -> None:
        """Do the change log's upkeep that is due, for at most half of the time, which leaves the rest to clients."""
        until_s = trio.current_time() + PASS_S / 2
        while trio.current_time() < until_s:
            await self._lead()
            with self._store.read() as txn:
                request = due(txn, self._batcher.now_ns(), is_full=self._batcher.is_full())
            if request is None:
                return
            await self._propose(m.Op.TEND_CHANGE_LOG, request)

    def _ask_writers(self, nursery: trio.Nursery) -> None:
        """Ask sessions which of the files that they have written are still open.

        Only writes before the last pass count: a file is not open yet while the reply to its create travels.
        """
        with self._store.read() as txn:
            found = list(islice(_keys(txn, self._next_key, keys.all_of(b"w")[1]), m.INODES_LISTED_MAX))
            until_ns, self._passed_ns = self._passed_ns, load_applied(txn).now_ns
        self._next_key = found[-1] if len(found) == m.INODES_LISTED_MAX else b"w"
        written = defaultdict[SessionId, list[InodeId]](list)
        for key in found:
            written[SessionId(keys.first_field(key))].append(InodeId(keys.second_field(key)))
        self._open = {session: one for session, one in self._open.items() if self._state.sessions.knows(session)}
        for session in written.keys() - self._asked:
            self._asked.add(session)
            nursery.start_soon(self._finish, session, written[session], until_ns)

    async def _finish(self, session: SessionId, inos: list[InodeId], until_ns: int) -> None:
        try:
            if session in self._state.sessions.silent:
                inos = self._perhaps_closed(session, inos)
            elif self._state.sessions.knows(session):
                assert self._state.coherence is not None
                if (link := self._state.coherence.recalls.link(session)) is None:
                    return
                reply = await link.call(c.LIST_UNFINISHED, m.InodeList(tuple(inos)), timeout_ms=_ASK_MS)
                self._open[session] = frozenset(reply.body.inos), until_ns
                inos = sorted(set(inos).difference(reply.body.inos))
            for closed in batched(inos, c.FINISHED_TOGETHER_MAX, strict=False):
                await self._propose(m.Op.FINISH_WRITES, c.FinishWrites(session, closed, until_ns))
        except ShoalError as error:
            log.info("session %d: its finished writes will be recorded later: %s", session, error)
            await trio.sleep(_AFTER_FAILURE_S)
        finally:
            self._asked.remove(session)

    def _perhaps_closed(self, session: SessionId, inos: list[InodeId]) -> list[InodeId]:
        """A close sends nothing, so the last commits of a lost machine may have finished their files. Only those that
        were seen open afterwards wait for its return, or for the end of its session."""
        opened, until_ns = self._open.get(session, (frozenset(), 0))
        with self._store.read() as txn:
            writes = {ino: records.UNFINISHED.load(txn, keys.unfinished(session, ino)) for ino in inos}
        return [ino for ino, write in writes.items() if write and (ino not in opened or write.at_ns > until_ns)]

    async def _propose(self, op: m.Op, request: Message) -> None:
        _, (outcome,) = await self._batcher.submit(NO_SESSION, [m.command_of(op, request)])
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
