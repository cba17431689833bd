"""Random histories of one file, written by two clients over the real metadata state machine, against byte
arrays.

Client A writes behind: what it wrote and did not commit is ``pending`` in the model and must survive every
failure. Client B commits each of its steps at once, between A's. Chunkservers fail, restart and delete
garbage; answers to commits get lost. After each step the committed file, read from the metadata and the
chunks by the test itself, must be what the model says.
"""

import errno
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import msgspec
import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.in_process.memory_store import MemoryStore
from harness.in_process.metadata import bounded
from harness.in_process.no_engine import NoEngine
from shoalfs.base.errors import LayoutConflict, PeerUnreachable, ShoalError, TargetFull, from_wire
from shoalfs.base.ids import ROOT_INODE, InodeId, PoolId, SessionId, TargetId
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.file_table import FileTable
from shoalfs.mds import messages as m
from shoalfs.mds.client.outages import Outages
from shoalfs.mds.cluster.map_store import load_map
from shoalfs.mds.messages.space import Compact
from shoalfs.mds.model.store_format import Layout, format_store
from shoalfs.mds.ops.data import merge_extents
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.query import reads, scans
from unit.fs.world import CHUNK, INLINE, WHO, Reply, Servers, hash_of, store_full_windows

TARGETS = 4
REPLICAS = m.Pool(PoolId(1), "hot", 2, 2)
FRAGMENTS = m.Pool(PoolId(1), "cold", 3, 3, 2)
LOSABLE = {m.Op.COMMIT_EXTENTS, m.Op.COMMIT_INLINE, m.Op.SETATTR, m.Op.ALLOCATE, m.Op.CLONE_RANGE, m.Op.MERGE_EXTENTS}
_encode = msgspec.msgpack.encode


class Cluster:
    """The real state machine over its store in memory, and chunkservers in a dictionary."""

    def __init__(self, pool: m.Pool = REPLICAS, voters: int = 0) -> None:
        self.voters = voters
        self.store = MemoryStore()
        format_store(self.store, b"c" * 16, [pool], Layout(chunk_bytes=CHUNK, inline_bytes_max=INLINE))
        self.machine = Machine(self.store, OnDamage.STOP)
        for number in range(1, TARGETS + 1):
            self.register(TargetId(number))
        self.servers = Servers(self.map())
        self.lose_answers = 0  # of so many of the next mutations of files

    def map(self) -> m.ClusterMap:
        with self.store.read() as txn:
            return load_map(txn)

    def register(self, target: TargetId) -> None:
        uuid = bytes([target]) * 16
        self.apply(SessionId(0), 0, 0, m.Op.REGISTER_TARGET, m.RegisterTarget(uuid, f"n{target}", "memory:", 1 << 40))

    def restart(self, target: TargetId) -> None:
        self.servers.restart(target, lose=False)
        self.register(target)

    def apply(self, session: SessionId, slot: int, seq: int, op: m.Op, request: Any) -> Any:
        index = self.machine.applied_index + 1
        command = m.Command(slot, seq, op, msgspec.Raw(_encode(request)))
        ((outcome,),) = self.machine.apply([(index, 1, encode_entry(index, [(session, command)]))])
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
        return msgspec.msgpack.decode(outcome.body, type=OPERATIONS[op].reply)

    def collect_garbage(self) -> None:
        chunks = sorted({chunk for held in self.servers.chunks.values() for chunk in held})
        with self.store.read() as txn:
            classes = scans.classify_chunks(txn, m.ClassifyChunks(tuple(chunks))).classes
        gone = [chunk for chunk, kind in zip(chunks, classes, strict=True) if kind == m.ChunkClass.GARBAGE]
        for held in self.servers.chunks.values():
            for chunk in gone:
                held.pop(chunk, None)

    def extents(self, ino: InodeId) -> tuple[m.ExtentMap, bytes]:
        with self.store.read() as txn:
            return reads.get_extents(txn, m.GetExtents(ino, 0, 1 << 40, 1 << 20))

    def content(self, ino: InodeId) -> bytes:
        page, inline = self.extents(ino)
        data = bytearray(page.inode.size_bytes)
        data[: len(inline)] = inline
        for e in page.extents:
            if e.is_inline:
                data[e.offset_bytes : e.end_bytes] = e.data
                continue
            chunk = self.joined(e) if e.fragments else self.copied(e)
            data[e.offset_bytes : e.end_bytes] = chunk[e.chunk_offset_bytes :][: e.length_bytes]
        return bytes(data)

    def copied(self, e: m.Extent) -> bytes:
        copies = [held[e.chunk] for held in self.servers.chunks.values() if e.chunk in held]
        assert len(copies) >= 2
        assert all(hash_of(copy) == e.chunk_hash for copy in copies)
        return copies[0]

    def joined(self, e: m.Extent) -> bytes:
        (group,) = [group for group in self.map().groups if group.id == e.chunk >> 48]
        held = [self.servers.chunks[target][e.chunk] for target in group.targets]
        assert b"".join(map(hash_of, held)) == e.fragments
        return b"".join(held[:2])[: e.chunk_bytes]


def is_whole(request: Any, answer: Any) -> bool:
    """Nothing of it is left for another command. The model knows of no call that was done in part."""
    if isinstance(answer, m.Cloned):
        return answer.length_bytes == request.length_bytes
    return not getattr(answer, "left", 0)


class Session:
    """The Metadata port over the state machine."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.outages = Outages(trio.current_time)
        self._cluster = cluster
        opened = cluster.apply(SessionId(0), 0, 0, m.Op.OPEN_SESSION, m.OpenSession(bytes([number]) * 16, "test"))
        self.session: SessionId = opened.session
        self.map: m.ClusterMap = opened.map
        self.voters = cluster.voters
        self.room = m.Room()
        self._seq = 0
        self._sequences: list[int] = []

    async def refresh_map(self) -> m.ClusterMap:
        self.map = self._cluster.map()
        return self.map

    async def read(self, method: Any, request: Any) -> Any:
        await trio.lowlevel.checkpoint()
        assert method is m.GET_EXTENTS
        with self._cluster.store.read() as txn:
            page, inline = reads.get_extents(txn, msgspec.structs.replace(request, count=min(request.count, 3)))
        return Reply(page, memoryview(inline))

    async def mutate(self, op: m.Op, request: Any, reply: Any, session: int = 0) -> Any:
        await trio.lowlevel.checkpoint()
        answer = self.now(op, request)
        if self._cluster.lose_answers and op in LOSABLE and is_whole(request, answer):
            self._cluster.lose_answers -= 1
            raise PeerUnreachable
        return answer

    def now(self, op: m.Op, request: Any) -> Any:
        self._seq += 1
        return self._cluster.apply(self.session, 1, self._seq, op, request)

    async def chunk_sequence(self) -> int:
        await trio.lowlevel.checkpoint()
        if not self._sequences:
            got = self.now(m.Op.RESERVE_CHUNKS, m.ReserveChunks(10))
            self._sequences = list(range(got.first_sequence, got.first_sequence + got.count))
        return self._sequences.pop()

    async def wait_closed(self, ino: InodeId) -> None:
        """No close returns early here."""

    async def report_removals(self) -> None:
        """No removal returns early here."""

    now_ns = staticmethod(time.time_ns)

    def keep_times(self, inode: m.Inode) -> None:
        """Times are not tested here."""

    def limit_buffers(self) -> None:
        """There is no native extension here."""

    def renew_soon(self) -> None:
        """The room does not depend on renewals here."""


def put(data: bytearray, offset: int, piece: bytes) -> None:
    data.extend(bytes(max(0, offset - len(data))))
    data[offset : offset + len(piece)] = piece


@dataclass
class History:
    """The system and its model side by side. ``behind``: B changed the file and A has not been told."""

    cluster: Cluster = field(default_factory=Cluster)
    committed: bytearray = field(default_factory=bytearray)
    pending: list[tuple[int, bytes]] = field(default_factory=list)
    behind: bool = False
    value: int = 0
    sessions: int = 0
    merged: int = 0  # pieces

    def __post_init__(self) -> None:
        self.b_session = self.session()
        created = self.b_session.now(m.Op.CREATE, m.Create(WHO, ROOT_INODE, b"file", 0o644, True))
        self.ino = created.inode.ino
        self.b = self.file_table(self.b_session)
        self.mount_a()

    def file_table(self, session) -> FileTable:
        return FileTable(session, self.cluster.servers, Budget(cache_bytes=2 * CHUNK), NoEngine(session, 2 * CHUNK))

    def session(self) -> Session:
        self.sessions += 1
        return Session(self.cluster, self.sessions)

    def mount_a(self) -> None:
        self.a = self.file_table(self.session())
        self.file = self.opened(self.a)
        self.behind = False

    def opened(self, mount: FileTable) -> Any:
        page, inline = self.cluster.extents(self.ino)
        file = mount.file(page.inode)
        file.refresh(page.inode, inline)
        return file

    def data(self, length: int) -> bytes:
        self.value = self.value % 255 + 1
        return bytes([self.value]) * length

    def shown(self) -> bytes:
        data = bytearray(self.committed)
        for offset, piece in self.pending:
            put(data, offset, piece)
        return bytes(data)

    def commit_pending(self) -> None:
        self.committed = bytearray(self.shown())

    def commit_some(self) -> None:
        """There was no room for all of what is pending. Each byte of the file is one that A wrote there, or that it had
        before. What is committed is no longer pending: B may write over it."""
        found, shown = self.cluster.content(self.ino), self.shown()
        data = bytearray(self.committed.ljust(len(found), b"\0"))
        versions = [bytes(data)]
        for offset, piece in self.pending:
            put(data, offset, piece)
            versions.append(bytes(data))
        for at in range(0, len(found), 512):
            new, known = found[at : at + 512], [version[at : at + 512] for version in versions]
            if new not in known:
                assert all(byte in allowed for byte, *allowed in zip(new, *known, strict=False)), at
        self.committed = bytearray(found)
        self.pending = [(offset, bytes(piece)) for offset, piece in self.file.in_memory(0, len(shown))[0]]
        if self.shown() != shown:
            raise AssertionError("written bytes are neither committed nor kept")

    def failed(self, error: ShoalError, losing: int) -> bool:
        """A could not commit all that is pending. Whether an answer was lost: then it happened, A does not know, and
        will commit the same again."""
        lost = losing > self.cluster.lose_answers
        if lost or error.errno == errno.ENOSPC:
            self.commit_some()
        self.behind |= lost
        return lost

    # --- steps of A --------------------------------------------------------------------------------------------------

    async def write(self, at: int, length: int) -> None:
        piece, losing, was_refused = self.data(length), self.cluster.lose_answers, self.file.is_refused
        try:
            assert await self.file.write(at, piece) == length
        except ShoalError as error:
            assert was_refused
            self.failed(error, losing)
            return
        if was_refused:  # and there is room now
            self.commit_pending()
            self.pending.clear()
            self.behind = False
        self.pending.append((at, piece))

    async def log(self, at: int, length: int) -> None:
        """A synced write at the end, or over the last bytes."""
        await self.write(max(0, len(self.shown()) - at % 3), length)
        await self.flush(0, 1)

    async def stream(self, at: int, length: int) -> None:
        await store_full_windows(self.a, self.file)

    async def flush(self, at: int, length: int) -> None:
        durable = bool(length % 2)
        had_pending, losing = bool(self.pending), self.cluster.lose_answers
        try:
            await self.file.flush(durable=durable)
        except ShoalError as error:
            assert self.file.is_dirty or durable
            self.failed(error, losing)
            return
        self.commit_pending()
        self.pending.clear()
        self.behind &= not had_pending
        assert not (durable and self.file.is_dirty)
        self.check_durable()

    def check_durable(self) -> None:
        """All that is committed is on two disks, with or without an fsync."""
        for chunk in self.linked():
            assert sum(chunk in synced for synced in self.cluster.servers.durable.values()) >= 2

    def linked(self) -> set[int]:
        return {e.chunk for e in self.cluster.extents(self.ino)[0].extents if not e.is_inline}

    async def append(self, at: int, length: int) -> None:
        piece = self.data(length)
        losing = self.cluster.lose_answers
        try:
            landed = await self.file.append(piece)
        except ShoalError as error:
            if self.file.is_dirty:
                self.failed(error, losing)
                return
            self.commit_pending()  # and then it was to be appended
            self.pending.clear()
            if losing > self.cluster.lose_answers:
                self.behind = True
                self.committed += piece
            return
        self.commit_pending()
        self.pending.clear()
        assert landed == len(self.committed)
        self.committed += piece
        self.behind = False

    async def truncate(self, at: int, length: int) -> None:
        losing = self.cluster.lose_answers
        try:
            inode = await self.file.setattr(m.SetAttr(WHO, self.ino, size_bytes=at, by_handle=True))
        except ShoalError:
            assert losing > self.cluster.lose_answers
            self.cut(at)
            self.behind = True
            return
        self.cut(at)
        self.pending = [(start, piece[: at - start]) for start, piece in self.pending if start < at]
        self.behind = False
        assert inode.size_bytes == at

    def cut(self, size: int) -> None:
        del self.committed[size:]
        self.committed.extend(bytes(size - len(self.committed)))

    async def punch(self, at: int, length: int) -> None:
        await self.allocate(at, length, m.AllocateMode.PUNCH_HOLE | m.AllocateMode.KEEP_SIZE)

    async def zero(self, at: int, length: int) -> None:
        await self.allocate(at, length, m.AllocateMode.ZERO_RANGE)

    async def extend(self, at: int, length: int) -> None:
        await self.allocate(at, length, m.AllocateMode.NONE)

    async def allocate(self, at: int, length: int, mode: m.AllocateMode) -> None:
        request = m.Allocate(self.ino, at, length, mode)
        await self.change(lambda: self.file.allocate(request), lambda: self.allocated(at, length, mode))

    def allocated(self, at: int, length: int, mode: m.AllocateMode) -> None:
        size = len(self.committed) if mode & m.AllocateMode.KEEP_SIZE else max(len(self.committed), at + length)
        if mode:
            put(self.committed, at, bytes(length))
        self.cut(size)

    async def clone(self, at: int, length: int) -> None:
        """Within the file, from its beginning."""
        length = min(length, at, len(self.shown()))
        request = m.CloneRange(self.ino, self.ino, 0, at, length)

        def cloned() -> None:
            if length:
                put(self.committed, at, bytes(self.committed[:length]))

        async def clone_all() -> None:
            rest = request
            while done := await self.file.clone(rest):
                rest = rest.after(done)

        behind = self.behind
        try:
            await self.change(clone_all, cloned)
            self.behind |= behind and not length  # nothing was done, so nothing was learned
        except LayoutConflict:
            assert len(self.committed) <= INLINE < at + length or self.inode().storage == m.Storage.INLINE

    def inode(self) -> m.Inode:
        return self.cluster.extents(self.ino)[0].inode

    async def change(self, call: Any, changed: Any) -> None:
        """A step of A that first commits what is pending, and then changes what is committed."""
        losing, dirty = self.cluster.lose_answers, self.file.is_dirty
        try:
            await call()
        except LayoutConflict:
            self.commit_pending()
            self.pending.clear()
            raise
        except ShoalError as error:
            lost = losing > self.cluster.lose_answers
            if self.file.is_dirty:
                self.failed(error, losing)
            else:
                self.commit_pending()
                self.pending.clear()
                if lost and not (dirty and self.cluster.content(self.ino) == self.committed):
                    changed()
            self.behind = True
            return
        self.commit_pending()
        self.pending.clear()
        changed()
        self.behind = False

    async def merge(self, at: int, length: int) -> None:
        """Whatever comes of it, nobody can see it."""
        with suppress(ShoalError):
            self.merged += await self.file.merge(at // 2, at + length)

    async def compact(self, at: int, length: int) -> None:
        """As on the leader's order, whose notice reaches no client. An odd ``at``: as before an upgrade is finished."""
        chunks = tuple(extent.chunk for extent in self.cluster.extents(self.ino)[0].extents)
        order = Compact(self.ino, PoolId(1), at // 2, at + length, chunks)
        with suppress(ShoalError):
            await self.a.mover().compact(order, trio.Lock())

    async def seek(self, at: int, length: int) -> None:
        """A hole is zeros, and what lies before the data that is found is a hole."""
        if self.behind:
            self.file = self.opened(self.a)
            self.behind = False
        losing = self.cluster.lose_answers
        try:
            data = await self.file.seek(at, hole=False)
        except ShoalError as error:
            if error.errno != errno.ENXIO:
                self.failed(error, losing)
                return
            data = len(self.shown())
        self.commit_pending()
        self.pending.clear()
        assert not any(self.committed[at:data])
        if data < len(self.committed):
            hole = await self.file.seek(data, hole=True)
            assert data < hole <= len(self.committed)
            end = await self.file.seek(hole, hole=True) if hole < len(self.committed) else hole
            assert end == hole

    async def read(self, at: int, length: int) -> None:
        if self.behind:
            self.file = self.opened(self.a)
            self.behind = False
        expected = self.shown()
        assert self.file.inode.size_bytes == len(expected)
        assert bytes(await self.file.read(at, length)) == expected[at : at + length]

    async def reopen(self, at: int, length: int) -> None:
        self.file = self.opened(self.a)
        self.behind = False
        expected = self.shown()
        assert bytes(await self.file.read(0, len(expected) + 10)) == expected

    async def crash(self, at: int, length: int) -> None:
        self.pending.clear()
        self.cluster.lose_answers = 0
        self.mount_a()
        await self.reopen(at, length)

    # --- steps of B --------------------------------------------------------------------------------------------------

    async def b_step(self, call: Any) -> Any:
        """B does not fail: the weather is A's alone."""
        servers, weather, losing = (
            self.cluster.servers,
            self.cluster.servers.on_put,
            self.cluster.lose_answers,
        )
        servers.on_put, self.cluster.lose_answers = lambda target, chunk: None, 0
        file = self.opened(self.b)
        await call(file)
        await file.flush(durable=True)
        servers.on_put, self.cluster.lose_answers = weather, losing
        self.behind = True

    async def b_write(self, at: int, length: int) -> None:
        piece = self.data(length)
        await self.b_step(lambda file: file.write(at, piece))
        put(self.committed, at, piece)

    async def b_append(self, at: int, length: int) -> None:
        piece = self.data(length)
        await self.b_step(lambda file: file.append(piece))
        self.committed += piece

    async def b_truncate(self, at: int, length: int) -> None:
        request = m.SetAttr(WHO, self.ino, size_bytes=at, by_handle=True)
        await self.b_step(lambda file: file.setattr(request))
        self.cut(at)

    async def b_read(self, at: int, length: int) -> None:
        """From now on B knows where the bytes are, until it opens the file again."""
        expected = bytes(self.committed)
        file = self.opened(self.b)
        assert bytes(await file.read(0, len(expected))) == expected

    async def b_merge(self, at: int, length: int) -> None:
        """B looks at the pieces as they were when it opened the file, and A has changed them since, or not."""
        servers, weather, losing = (self.cluster.servers, self.cluster.servers.on_put, self.cluster.lose_answers)
        servers.on_put, self.cluster.lose_answers = lambda target, chunk: None, 0
        file = self.b.find(self.ino)
        if file is not None:
            with suppress(ShoalError):
                self.merged += await file.merge(0, at + length)
        servers.on_put, self.cluster.lose_answers = weather, losing

    async def b_punch(self, at: int, length: int) -> None:
        mode = m.AllocateMode.PUNCH_HOLE | m.AllocateMode.KEEP_SIZE
        await self.b_step(lambda file: file.allocate(m.Allocate(self.ino, at, length, mode)))
        self.allocated(at, length, mode)

    # --- the weather -------------------------------------------------------------------------------------------------

    async def restart(self, at: int, length: int) -> None:
        self.cluster.restart(TargetId(1 + length % TARGETS))

    async def collect(self, at: int, length: int) -> None:
        self.cluster.collect_garbage()

    async def fail_puts(self, at: int, length: int) -> None:
        left = length % 12
        kind = PeerUnreachable if at % 2 else TargetFull

        def on_put(target: TargetId, chunk: Any) -> ShoalError | None:
            nonlocal left
            left -= 1
            return kind() if left >= 0 else None

        self.cluster.servers.on_put = on_put

    async def lose_answer(self, at: int, length: int) -> None:
        self.cluster.lose_answers = 1

    async def calm(self) -> None:
        self.cluster.lose_answers = 0
        self.cluster.servers.on_put = lambda target, chunk: None
        await trio.sleep(60)  # targets that failed are trusted again

    def compare(self, step: str) -> None:
        """Not by assert: in CI it explains two long strings of bytes for minutes."""
        found = self.cluster.content(self.ino)
        if found != self.committed:
            at = next(
                (at for at, (one, other) in enumerate(zip(found, self.committed, strict=False)) if one != other), -1
            )
            raise AssertionError(f"after {step}: {len(found)} and {len(self.committed)} bytes, other from {at} on")

    async def run(self, steps: list[tuple[str, int, int]]) -> None:
        for name, at, length in steps:
            await getattr(self, name)(at, length)
            self.compare(name)
        await self.calm()
        await self.flush(0, 1)
        assert not self.pending
        self.compare("the end")
        await self.reopen(0, 0)
        assert self.a.dirty_bytes == self.b.dirty_bytes == 0


MINE = ["write"] * 5 + ["flush"] * 2 + ["stream", "append", "truncate", "read", "read", "reopen", "crash"]
MINE += ["punch", "zero", "extend", "clone", "seek", "merge", "compact"]
OTHERS = [
    "b_write",
    "b_read",
    "b_merge",
    "b_append",
    "b_truncate",
    "b_punch",
    "restart",
    "collect",
    "fail_puts",
    "lose_answer",
]
OFFSETS = [
    0,
    1,
    100,
    4000,
    INLINE,
    5000,
    30_000,
    CHUNK - 1,
    CHUNK,
    CHUNK + 7,
    2 * CHUNK,
    3 * CHUNK - 5,
    200_000,
]
LENGTHS = [1, 2, 50, 999, 4000, INLINE + 1, 20_000, CHUNK, CHUNK + 1, 2 * CHUNK]
steps = st.tuples(st.sampled_from(MINE + OTHERS), st.sampled_from(OFFSETS), st.sampled_from(LENGTHS))
small = st.tuples(st.sampled_from(MINE + OTHERS), st.integers(0, INLINE), st.integers(1, 200))


def run(steps: list[tuple[str, int, int]], pool: m.Pool = REPLICAS, voters: int = 0) -> History:
    history = History(Cluster(pool, voters))

    async def main() -> None:
        await history.run(steps)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return history


@pytest.mark.long
@given(st.lists(steps, min_size=5, max_size=40))
@settings(max_examples=150, deadline=None)
def test_history_of_a_large_file(history) -> None:
    run(history)


@pytest.mark.long
@given(st.lists(small, min_size=5, max_size=40))
@settings(max_examples=100, deadline=None)
def test_history_of_a_small_file(history) -> None:
    run(history)


@given(st.lists(steps, min_size=5, max_size=40))
@settings(max_examples=60, deadline=None)
def test_history_of_a_file_in_fragments(history) -> None:
    run(history, FRAGMENTS)


@pytest.mark.long
@given(st.lists(small, min_size=5, max_size=40))
@settings(max_examples=100, deadline=None)
def test_history_with_commands_that_do_little(history) -> None:
    """As if one command could remove two extents only."""
    with bounded(rows_max=2):
        run([("write", 0, INLINE + 1), ("flush", 0, 0), *history])


APPENDS = ["log", "log", "append", "b_append", "merge"] * 4
at_the_end = st.tuples(st.sampled_from(MINE + OTHERS + APPENDS), st.integers(INLINE, 2 * INLINE), st.integers(1, 700))
IN_A_CHUNK = [("write", 0, INLINE + 1), ("flush", 0, 1)]


@pytest.mark.long
@given(st.lists(at_the_end, min_size=5, max_size=40), st.sampled_from([REPLICAS, FRAGMENTS]))
@settings(max_examples=80, deadline=None)
def test_history_of_a_file_with_inline_extents(history, pool) -> None:
    run([*IN_A_CHUNK, *history], pool, voters=3)


def test_those_histories_have_inline_extents_and_merge_them() -> None:
    steps = [*IN_A_CHUNK, ("log", 0, 10), ("b_append", 0, 10), ("append", 0, 10)]
    history = run(steps, voters=3)
    assert [e.is_inline for e in history.cluster.extents(history.ino)[0].extents] == [False, True, True, True]
    assert run([*steps, ("merge", 0, 2 * INLINE)], voters=3).merged == 3


async def test_commit_with_lost_answer_and_collected_chunk_is_repeated() -> None:
    """The repeated commit names a chunk that is garbage: the bytes are stored again as another one."""
    history = History()
    await history.write(0, CHUNK)
    await history.lose_answer(0, 0)
    await history.flush(0, 0)
    assert history.pending
    await history.b_write(0, 2 * CHUNK)
    await history.collect(0, 0)
    await history.flush(0, 0)
    assert not history.pending
    assert history.cluster.content(history.ino) == history.committed


IN_PIECES = [step for at in range(0, 24_000, 4_000) for step in (("write", at, 4_000), ("flush", 0, 1))]
WITH_TAIL = [*IN_A_CHUNK, ("log", 0, 100), ("log", 0, 100)]
WRITTEN_SINCE = [*WITH_TAIL, ("b_read", 0, 1), ("write", INLINE + 9, 50), ("flush", 0, 1), ("b_merge", 0, 2 * INLINE)]


@pytest.mark.parametrize("pool", [REPLICAS, FRAGMENTS])
@pytest.mark.parametrize("at", [0, 1], ids=["packed", "adjacent"])
def test_pieces_become_one_and_the_old_ones_garbage(pool, at) -> None:
    history = run([*IN_PIECES, ("compact", at, 24_000), ("collect", 0, 0), ("read", 0, 24_000), ("reopen", 0, 0)], pool)
    assert len(history.linked()) == 1


def test_later_writes_stay_and_a_stale_client_is_noticed() -> None:
    assert run(WRITTEN_SINCE, voters=3).merged == 0
    with mock.patch.object(merge_extents, "_places", return_value=[]), pytest.raises(AssertionError):
        run(WRITTEN_SINCE, voters=3)


def test_merge_of_unsynced_bytes_is_refused_and_would_be_noticed() -> None:
    """Unsynced bytes may be merged, and synced ones with them."""
    steps = [*WITH_TAIL, ("merge", 0, 2 * INLINE), ("flush", 0, 1)]
    real = ChunkWriter.store

    async def lazily(self: Any, *arguments: Any, durable: bool) -> Any:
        return await real(self, *arguments, durable=False)

    with mock.patch.object(ChunkWriter, "store", lazily):
        assert run(steps, voters=3).merged == 0
        ignored = mock.patch.object(merge_extents, "check_replacement")
        with ignored, pytest.raises(AssertionError):
            run(steps, voters=3)


def test_a_clone_of_nothing_does_not_tell_of_what_others_changed() -> None:
    run([("write", 0, 1), ("flush", 0, 1), ("b_write", 0, 1), ("clone", 0, 1), ("read", 0, 1)])
