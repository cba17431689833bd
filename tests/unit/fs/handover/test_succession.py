"""What programs cannot see of a takeover (fs/handover/succession.py); tests/mount/test_mount_holder.py has the rest."""

import itertools
import os
import socket
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from unittest.mock import AsyncMock, Mock, patch

import pytest
import trio
import trio.testing

from harness.in_process.no_engine import NoEngine
from harness.in_process.settings import settings_of
from harness.in_process.vfs_world import MDS, Inside, Kernel, world
from harness.native.compiled_part import CompiledPart
from shoalfs.base.errors import PosixError, SessionGone
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.fs.fuse.takeover import can_resend
from shoalfs.fs.handover.files import STREAM_BYTES
from shoalfs.fs.handover.journal import FileEntry
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.succession import Inheritance, Memory, Succession
from shoalfs.fs.native.interface import Buffered
from shoalfs.fs.pending.closing import closed_files
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.vfs.connection import Cluster, connect
from shoalfs.fs.vfs.parts import Parts
from shoalfs.host.mount_attributes import WRITTEN
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient, NoPreviousSession, SessionStart
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.vfs.test_replies_in_part import NEW, OLD, RECORD, make_ragged, small_commands  # noqa: F401 - a fixture

COMMIT, ORDERED = settings_of(), settings_of(ordered_names=True, ordered_close=True)


@pytest.fixture
async def process(tmp_path, monkeypatch):
    """Starts the next process of one mount. At its end it does nothing, as if it were killed."""
    memory, (ours, theirs), started = Memory.make(), socket.socketpair(), []
    monkeypatch.setattr(MdsClient, "close", AsyncMock())

    @asynccontextmanager
    async def start(options=COMMIT, *, restores=True, copies=None):
        held = Succession(
            Inheritance(memory, None, theirs, 0, NoPreviousSession(), len(started)), CompiledPart(), copies
        )
        started.append(held)

        def make_parts(session, chunks):
            engine = NoEngine.of_parts(session, options)
            return Parts(session, chunks, held.handles, Kernel(), options, handover=held, engine=engine)

        where = Cluster((MDS,), b"", cluster.carriers)
        async with (
            connect(where, "test", "test", held.handles, make_parts, SessionStart(ledger=held.requests)) as to,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(to.parts.run)
            if restores:
                held.file_locks = held.restore(to.parts, nursery)
                await held.commit_steps()
                await leased(Inside(to.parts))
            yield held, to.parts.vfs, to.parts.core.files
            nursery.cancel_scope.cancel()
        held._records.close()

    with ours, theirs:
        async with world(tmp_path, chunkservers=1, replicas=1) as cluster:
            start.cluster = cluster
            yield start
    for fd in memory:
        os.close(fd)


async def test_a_claimed_file_that_is_left_in_the_extension_is_committed_under_a_claim(process):
    async with process(ORDERED) as (held, vfs, _):
        commits, directory = Inside(held._parts).commits, await vfs.attributes.getattr(ROOT_INODE)
        await commits.prepare()
        ino = commits.number()
        Table(held._records, "granted", int, m.Inode).put_now({5: directory})
        Table(held._records, "granted shared", int, bool).put_now({5: True})
        held._records.native_entries = FileEntry(ino, 0, b"its state").packed
        held._records._checkpoint()
    left = Buffered(*[0] * (len(Buffered._fields) - 2))._replace(
        parent_node=5,
        name=b"f",
        ino=ino,
        data=b"closed",
        is_closed=True,
        is_flushed=True,
        attributes=(None, None, None, 5, 7, None),
    )
    with patch.object(ChangeQueue, "add_file", autospec=True, side_effect=ChangeQueue.add_file) as added:
        async with (
            process(ORDERED, copies=Mock(read_entry=lambda _: (0, 0, left), journal_entries=bytes)),
            process.cluster.client() as other,
        ):
            assert await other.read_file(b"f") == b"closed"
    _, request, directory_ns, *_ = added.call_args.args
    assert (directory_ns, request.attributes.claimed_ns) == (None, directory.ctime_ns)


async def test_a_publisher_learns_of_a_lost_chunk_from_whichever_process_it_asks(process, monkeypatch):
    async with process.cluster.client() as rank:
        ino = await rank.write_file(b"f", bytes(100_000))
        monkeypatch.setattr("shoalfs.chunkserver.target.target.Target.sync", AsyncMock(return_value=()))
        for _ in range(2):
            async with process() as (_, vfs, _):
                await vfs.lookup(ROOT, ROOT_INODE, b"f")
                with pytest.raises(PosixError, match="on no disk"):
                    await vfs.xattrs.get(ROOT, ino, WRITTEN)


@pytest.mark.parametrize("is_shared", [True, False])
async def test_a_successor_knows_of_which_files_the_kernel_has_an_old_state(process, is_shared):
    """No recall says so again, and the reply to its own commit has a size that the kernel never gets."""
    async with process.cluster.client() as other:
        async with process() as (_, vfs, _):
            inode, number, _ = await vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR | os.O_SYNC)
            if is_shared:
                await other.vfs.attributes.setattr(m.SetAttr(ROOT, inode.ino, size_bytes=9_000))
        async with process() as (held, vfs, _):
            kernel = held._parts.core.kernel
            kernel.extend = AsyncMock()
            await vfs.files.write(number, 0, b"x")
            await vfs.attributes.stat(inode.ino, is_for_read=True)
            assert [call.args for call in kernel.extend.await_args_list] == [(inode.ino, 9_000)] * is_shared
            assert (inode.ino in kernel.pages) == is_shared


@pytest.mark.parametrize("is_seen", [True, False])
async def test_the_leader_dates_a_write_by_a_late_clock_unless_it_may_have_been_seen(process, monkeypatch, is_seen):
    async with process() as (_, vfs, _):
        inode, number, _ = await vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        monkeypatch.setattr(vfs._metadata, "now_ns", lambda: 1)
        await vfs.files.write(number, 0, b"x")
        if is_seen:
            assert (await vfs.attributes.stat(inode.ino)).mtime_ns == inode.mtime_ns + 1
        else:
            await vfs.files.flush(number)
    async with process() as (_, vfs, _), process.cluster.client() as other:
        await vfs.files.flush(number)
        later_ns = (await other.vfs.attributes.getattr(inode.ino)).mtime_ns - inode.mtime_ns
        assert later_ns == 1 if is_seen else later_ns > 1


@pytest.mark.parametrize("change", ["write", "gathered write", "truncation"])
async def test_a_successor_keeps_the_mtime_that_a_late_clock_has_raised(process, monkeypatch, change):
    async with process() as (held, vfs, files):
        inode, number, _ = await vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await vfs.files.write(number, 0, b"old")
        await vfs.files.fsync(number)
        before_ns = (await vfs.attributes.stat(inode.ino)).mtime_ns
        late_ns, file = before_ns - 50_000_000, files.find(inode.ino)
        monkeypatch.setattr(vfs._metadata, "now_ns", lambda: late_ns)
        if change == "write":
            await vfs.files.write(number, 0, b"new")
        elif change == "truncation":
            await file.setattr(m.SetAttr(ROOT, inode.ino, size_bytes=0), may_wait=True)
        else:
            file.fill(b"new", late_ns)
            held.files.recorder.add(inode.ino, 0, b"new", late_ns)  # the extension records its own clock
        assert (await vfs.attributes.stat(inode.ino)).mtime_ns == before_ns + 1
    async with process() as (_, vfs, _), process.cluster.client() as other:
        assert (await vfs.attributes.stat(inode.ino)).mtime_ns == before_ns + 1
        await vfs.files.fsync(number)
        assert (await other.vfs.attributes.getattr(inode.ino)).mtime_ns == before_ns + 1


async def test_an_outcome_outlasts_its_slot_and_several_successors(process):
    async with process() as (held, vfs, _):
        with held.requests.answering(10):
            made = await vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)
            with held.requests.answering(12):  # takes the same slot; the first has no reply yet
                await vfs.mkdir(ROOT, ROOT_INODE, b"e", 0o755)
    async with process() as (_, vfs, _):
        await vfs.mkdir(ROOT, ROOT_INODE, b"f", 0o755)
    async with process() as (held, vfs, _):
        for unique, outcome in ((10 | 1 << 63, nullcontext()), (14, pytest.raises(PosixError))):
            with held.requests.answering(unique), outcome:
                assert (await vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino == made.ino


@pytest.fixture
def no_timer(monkeypatch):
    for module in (closed_files, queue_sender):
        monkeypatch.setattr(module, "_PAUSE_S", 3600.0)


class Program:
    """Its calls have the numbers of the kernel's requests."""

    uniques = itertools.count(2, 2)

    def __init__(self, started) -> None:
        self.held, self.vfs, _ = started
        self.inside = Inside(self.held._parts)

    async def call(self, function, *arguments, unique=0):
        with self.held.requests.answering(unique or next(self.uniques)):
            return await function(*arguments)

    async def write(self, parent, name, flags, data, **attributes):
        inode = await self.vfs.lookup_or_none(ROOT, parent, name)
        if inode is None:
            inode, number, _ = await self.call(self.vfs.create, ROOT, parent, name, 0o644, flags)
        else:
            number, _ = await self.call(self.vfs.files.open, ROOT, inode.ino, flags)
        await self.call(self.vfs.files.write, number, 0, data)
        if attributes:
            await self.call(self.vfs.attributes.setattr, m.SetAttr(ROOT, inode.ino, **attributes))
        await self.vfs.files.flush(number)
        await self.vfs.files.release(number)
        self.held.handles.released(number)

    async def stored(self, parent=ROOT_INODE):
        """What the leader has, once the bytes are committed."""
        assert not await self.inside.parts.commit_all()
        session, found = self.inside.session, {}
        for entry in (await session.read(m.READDIR, m.ReadDir(ROOT, parent, 0, 100))).body.entries:
            if entry.inode.is_dir:
                found[entry.name] = await self.stored(entry.inode.ino)
            else:
                found[entry.name] = bytes(
                    (await session.read(m.GET_EXTENTS, m.GetExtents(entry.inode.ino, 0, 99))).payload
                )
        return found


@pytest.mark.parametrize("successor", [ORDERED, COMMIT], ids=["ordered", "commit"])
@pytest.mark.parametrize("batch", ["not sent", "waits for locks", "lost on its way", "applied"])
async def test_a_successor_commits_each_change_once(process, no_timer, batch, successor):
    async with process(ORDERED) as started:
        program = Program(started)
        vfs, session, call = program.vfs, program.inside.session, program.call
        for name in (b"log", b"replaced"):
            await program.write(ROOT_INODE, name, os.O_WRONLY, b"old content")
        await program.inside.pending.commit_closed()
        take_steps, sent = session.take_steps, trio.Event()

        async def never_answered(*_):
            program.held.steps.commit()  # as any call of another program does
            sent.set()
            await trio.sleep_forever()

        async def last_batch(*arguments):
            if batch != "applied":
                session._leader.call = never_answered
            await take_steps(*arguments)
            await never_answered()

        session.take_steps = last_batch
        directory = (await call(vfs.mkdir, ROOT, ROOT_INODE, b"d", 0o755)).ino
        await program.write(directory, b"a", os.O_WRONLY, b"new", mode=0o600, mtime_ns=5)
        await call(vfs.rename, ROOT, directory, b"a", ROOT_INODE, b"moved", 0)
        await call(vfs.mkdir, ROOT, directory, b"a", 0o755)
        await program.write(ROOT_INODE, b"log", os.O_WRONLY | os.O_APPEND, b" and more")
        await program.write(ROOT_INODE, b"replaced", os.O_WRONLY | os.O_TRUNC, b"short")
        opened, number, _ = await call(vfs.create, ROOT, directory, b"open", 0o644, os.O_WRONLY)
        await call(vfs.files.write, number, 0, b"pending")
        await call(vfs.attributes.setattr, m.SetAttr(ROOT, opened.ino, mtime_ns=7))
        if batch == "waits for locks":
            session.locks.publish = never_answered
        if batch != "not sent":
            program.inside.closes.hurry()
            program.inside.sender.send_soon()
            await sent.wait()
    for _ in range(2):
        async with process(successor) as started:
            program = Program(started)
            assert await program.stored() == {
                b"log": b"old content and more",
                b"replaced": b"short",
                b"moved": b"new",
                b"d": {b"a": {}, b"open": b"pending"},
            }
            moved = await program.vfs.lookup(ROOT, ROOT_INODE, b"moved")
            assert (moved.mode & 0o777, moved.mtime_ns) == (0o600, 5)
            assert (await program.vfs.attributes.getattr(opened.ino)).mtime_ns == 7
            assert not program.inside.pending.losses


@pytest.mark.parametrize("change", [{"uid": 7}, {"mtime_ns": 5}, {"size_bytes": 9}], ids=str)
async def test_a_truncation_that_a_call_commits_first_is_not_taken_for_the_call(process, no_timer, change):
    async with process(ORDERED) as started:
        program = Program(started)
        vfs = program.vfs
        await program.write(ROOT_INODE, b"f", os.O_WRONLY, b"old")
        ino = (await vfs.lookup(ROOT, ROOT_INODE, b"f")).ino
        await program.call(vfs.files.open, ROOT, ino, os.O_WRONLY | os.O_TRUNC)
        file = program.inside.data_path.find(ino)
        assert file.is_dirty
        await program.call(partial(file.flush, durable=False), unique=1)  # how the call begins
    async with process(ORDERED) as started:
        program = Program(started)
        inode = await program.call(program.vfs.attributes.setattr, m.SetAttr(ROOT, ino, **change), unique=1)
        assert {name: getattr(inode, name) for name in change} == change


async def test_a_successor_reports_lost_steps(process, no_timer):
    async with process(ORDERED) as started:
        program = Program(started)
        await program.write(ROOT_INODE, b"f", os.O_WRONLY, b"lost")
        session = program.inside.session
        await session.mutate(m.Op.END_SESSION, m.EndSession(session.session), Nothing)
    async with process(ORDERED):
        pass
    async with process(ORDERED) as (_, vfs, _):
        assert await vfs.lookup_or_none(ROOT, ROOT_INODE, b"f") is None
        number = vfs.opendir(ROOT, ROOT_INODE)
        with pytest.raises(PosixError):
            await vfs.fsyncdir(number)
        await vfs.fsyncdir(number)


@pytest.mark.parametrize(
    ("init", "can"),
    [(bytes(16), False), (bytes(16) + b"\x7f" + bytes(47), False), (bytes(16) + b"\x80" + bytes(47), True)],
    ids=["Linux 5.16", "6.8", "6.9"],
)
def test_a_kernel_tells_whether_it_can_send_requests_again(init, can):
    assert can_resend(init) is can


@pytest.mark.parametrize("lost", ["before the takeover", "during the takeover", "during a takeover that is killed"])
async def test_a_lost_lock_fences_the_writers_of_all_successors(process, lost):
    async with process.cluster.client() as other:
        async with process() as (held, vfs, _):
            inode, locked, _ = await vfs.create(ROOT, ROOT_INODE, b"lock", 0o644, os.O_RDONLY)
            data, old, _ = await vfs.create(ROOT, ROOT_INODE, b"data", 0o644, os.O_RDWR)
            lock, session = m.Lock(inode.ino, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 1), held._parts.core.session
            await held.file_locks.set(locked, lock, wait=False)
            if lost != "before the takeover":
                session._until_close.cancel()  # so this process does not learn of it
            await session.mutate(m.Op.END_SESSION, m.EndSession(ended := session.session), Nothing)
            with pytest.raises(SessionGone):
                await session.read(m.GETATTR, m.GetAttr(ROOT_INODE, ended))
        if lost == "during a takeover that is killed":
            async with process(restores=False):
                pass
        new = None
        for _ in range(2):
            async with process() as (held, vfs, _):
                new = new or (await vfs.files.open(ROOT, data.ino, os.O_RDWR))[0]
                await vfs.files.write(new, 0, b"new")
                for write, number in ((vfs.files.write, old), (vfs.files.writes.write_pages, new)):
                    with pytest.raises(PosixError, match="lock"):
                        await write(number, 0, b"old")
                assert await other.read_file(b"data") == b"new"


async def test_a_successor_that_is_killed_during_its_takeover_leaves_the_whole_queue(process, monkeypatch):
    monkeypatch.setattr(queue_sender, "_PAUSE_S", 60.0)
    async with process(ORDERED) as (held, vfs, _):
        with held.requests.answering(10):
            await vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)
    write, recorded = Records.write, []

    def count(records, changes):
        write(records, changes)
        recorded.append(len(list(records.under(b"step/"))))

    monkeypatch.setattr(Records, "write", count)
    async with process(ORDERED):
        assert recorded == sorted(recorded, reverse=True)
        assert (recorded[0], recorded[-1]) == (1, 0)


async def test_a_successor_commits_sizes_and_bytes_in_their_order(process):
    async with process(ORDERED) as (_, vfs, files):
        inode, number, _ = await vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await vfs.files.write(number, 0, b"abcdef")
        for size_bytes in (3, 50, 8):
            await vfs.attributes.setattr(m.SetAttr(ROOT, inode.ino, size_bytes=size_bytes, by_handle=True), number)
        await vfs.files.write(number, 5, b"x")
        assert not files.find(inode.ino).committed_inode.size_bytes
    async with process(ORDERED), process.cluster.client() as other:
        assert await other.read_file(b"f") == b"abc\0\0x\0\0"


@pytest.mark.usefixtures("small_commands")
@pytest.mark.parametrize("reply", ["received", "lost"])
async def test_an_append_that_the_leader_has_put_off_is_executed_again(process, reply):
    async with process() as started:
        program = Program(started)
        ino, _ = await make_ragged(program.vfs, b"f")
        number, _ = await program.call(program.vfs.files.open, ROOT, ino, os.O_WRONLY | os.O_APPEND | os.O_SYNC)
        await program.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=RECORD))
        session, put_off = program.inside.session, trio.Event()
        owner, name = (session, "change") if reply == "received" else (session._mutations, "carry_out")
        send = getattr(owner, name)

        async def once(*arguments):
            await send(*arguments)
            program.held.steps.commit()
            put_off.set()
            await trio.sleep_forever()

        setattr(owner, name, once)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(program.call, program.vfs.files.write, number, RECORD, NEW, unique=1))
            await put_off.wait()
            program.held.requests._outcomes.remove = Mock()  # it is killed, so it cleans up nothing
            nursery.cancel_scope.cancel()
    async with process() as started, process.cluster.client() as other:
        program = Program(started)
        await program.call(program.vfs.files.write, number, RECORD, NEW, unique=1)
        assert await other.read_file(b"f") == OLD[:RECORD] + NEW


@pytest.mark.usefixtures("small_commands", "no_timer")
async def test_a_close_that_is_committed_in_part_stays_before_its_marker(process):
    async with process(ORDERED) as started:
        program = Program(started)
        ino, number = await make_ragged(program.vfs, b"f")
        session, sent = program.inside.session, trio.Event()
        take_steps = session.take_steps

        async def last_batch(*arguments):
            await take_steps(*arguments)
            program.held.steps.commit()
            sent.set()
            await trio.sleep_forever()

        session.take_steps = last_batch
        await program.call(program.vfs.files.write, number, 0, NEW)
        await program.vfs.files.flush(number)
        program.inside.closes.hurry()
        await sent.wait()
    async with process(ORDERED) as started:
        program = Program(started)
        await program.call(program.vfs.mkdir, ROOT, ROOT_INODE, b"marker", 0o755)
        await program.inside.pending.commit_closed()
        assert not program.inside.data_path.is_dirty(ino)


async def test_a_close_is_recorded_before_its_reply(process, no_timer):
    """The release that follows may be late, or never come: the program can have a duplicate of the descriptor."""
    async with process(ORDERED) as started:
        program = Program(started)
        ino, number = await make_ragged(program.vfs, b"f")
        await program.call(program.vfs.files.write, number, 0, NEW)
        await program.vfs.files.flush(number)
        assert program.inside.data_path.is_dirty(ino)
    async with process(ORDERED) as started:
        await trio.testing.wait_all_tasks_blocked()  # the file learns of its commit after the queue
        assert not Program(started).inside.data_path.is_dirty(ino)


@pytest.mark.parametrize(
    "has_new_leader", [False, pytest.param(True, marks=pytest.mark.release)], ids=["same leader", "new leader"]
)
async def test_a_successor_owes_the_bytes_that_were_written_under_ranges(process, has_new_leader):
    """A new leader must hear of the ranges, and not of the whole file, of which another mount has a part."""
    async with process.cluster.client() as other:
        await leased(other)
        ino = await other.write_file(b"f", bytes(40_000))
        theirs, _ = await other.open(b"f", os.O_RDWR)
        async with process() as started:
            program = Program(started)
            await program.vfs.lookup_or_none(ROOT, ROOT_INODE, b"f")
            ours, _ = await program.call(program.vfs.files.open, ROOT, ino, os.O_RDWR)
            for _ in range(3):
                await other.vfs.files.write(theirs, 20_000, b"theirs")
                await program.call(program.vfs.files.write, ours, 10_000, b"ours")
            assert program.inside.data_path.is_dirty(ino)
            assert other.data_path.is_dirty(ino)
        async with process() as started:
            program = Program(started)
            assert program.inside.pending.ranges.reported() == [m.LeasedRange(ino, 10_000, 10_004)]
            assert ino not in program.inside.pending.leased_inodes()
            if has_new_leader:
                await process.cluster.stop_mds()
                await process.cluster.start_mds()
            await program.call(program.vfs.files.write, ours, 30_000, b"later")
            found = bytes(await other.vfs.files.read(theirs, 0, 40_000))
            assert (found[10_000:10_004], found[20_000:20_006], found[30_000:30_005]) == (b"ours", b"theirs", b"later")


# --- streams, which are not recorded ---------------------------------------------------------------------------------

STREAM = bytes(STREAM_BYTES + 1)


async def test_a_stream_that_follows_the_start_of_a_commit_is_reported_as_lost(process, no_timer):
    async with process(ORDERED) as started:
        program = Program(started)
        inode, number, _ = await program.call(program.vfs.create, ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await program.call(program.vfs.files.write, number, 0, STREAM)
        file = program.inside.data_path.find(inode.ino)
        commit = file._committer.commit

        async def overtaken(**how):
            await commit(**how)
            await program.call(program.vfs.files.write, number, len(STREAM), STREAM)

        with patch.object(type(file._committer), "commit", lambda _, **how: overtaken(**how)):
            await file.flush(durable=False)
        assert not program.held.files.recorder.used_bytes
    for _ in range(2):
        async with process(ORDERED) as (_, vfs, _):
            with pytest.raises(PosixError, match="lost"):
                await vfs.files.flush(number)


async def test_a_stream_does_not_take_an_earlier_close_with_it(process, no_timer):
    async with process(ORDERED) as started:
        program = Program(started)
        await program.write(ROOT_INODE, b"first", os.O_WRONLY, b"")
        inode, number, _ = await program.call(program.vfs.create, ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await program.call(program.vfs.files.write, number, 0, closed := b"closed" * 10_000)
        await program.vfs.files.flush(number)  # of a duplicate
        await program.call(program.vfs.files.write, number, len(closed), STREAM)
        assert inode.ino in program.inside.pending
    async with process(ORDERED), process.cluster.client() as other:
        assert (await other.read_file(b"f")).startswith(closed)


async def test_a_lost_stream_does_not_appear_under_the_name_that_it_was_getting(process, no_timer, monkeypatch):
    async with process(ORDERED) as started:
        program, is_committing = Program(started), trio.Event()
        await program.write(ROOT_INODE, b"first", os.O_WRONLY, b"")
        inode, number, _ = await program.call(program.vfs.create, ROOT, ROOT_INODE, b"tmp", 0o644, os.O_RDWR)
        await program.call(program.vfs.files.write, number, 0, STREAM)
        assert inode.ino in program.inside.pending

        async def never(**_):
            is_committing.set()
            program.held.steps.commit()
            await trio.sleep_forever()

        monkeypatch.setattr(program.inside.data_path.find(inode.ino), "flush", never)
        program.held._nursery.start_soon(
            program.call, program.vfs.rename, ROOT, ROOT_INODE, b"tmp", ROOT_INODE, b"whole", 0
        )
        await is_committing.wait()
    async with process(ORDERED) as started:
        session = Program(started).inside.session
        listed = (await session.read(m.READDIR, m.ReadDir(ROOT, ROOT_INODE, 0, 100))).body.entries
        assert {entry.name for entry in listed} == {b"first", b"tmp"}


@pytest.mark.parametrize("is_pending", [True, False])
async def test_a_stream_is_committed_before_it_gets_a_further_name(process, no_timer, is_pending):
    async with process(ORDERED) as started:
        program = Program(started)
        await program.write(ROOT_INODE, b"first", os.O_WRONLY, b"")
        inode, number, _ = await program.call(program.vfs.create, ROOT, ROOT_INODE, b"tmp", 0o644, os.O_RDWR)
        if not is_pending:
            await program.vfs.files.fsync(number)
        await program.call(program.vfs.files.write, number, 0, STREAM)
        assert (inode.ino in program.inside.pending) == is_pending
        await program.call(program.vfs.link, ROOT, inode.ino, ROOT_INODE, b"whole")
    async with process(ORDERED), process.cluster.client() as other:
        assert len(await other.read_file(b"whole")) == len(STREAM)


# --- mapped pages that the kernel has from an earlier process --------------------------------------------------------

PAGE = b"." * 4096


@pytest.mark.parametrize("takeovers", [1, 2])
@pytest.mark.parametrize("changed", ["never", "seen", "unseen", "afterwards"])
async def test_an_inherited_page_is_refused_only_if_another_mount_has_changed_its_file(process, changed, takeovers):
    async with process.cluster.client() as other:
        ino = await other.write_file(b"f", PAGE * 30)

        async def change():
            theirs, _ = await other.vfs.files.open(ROOT, ino, os.O_WRONLY | os.O_SYNC)
            await other.vfs.files.write(theirs, 4, b"theirs")
            await other.vfs.files.release(theirs, ino)

        async with process() as (held, vfs, _):
            await vfs.lookup(ROOT, ROOT_INODE, b"f")
            number, _ = await vfs.files.open(ROOT, ino, os.O_RDWR)
            await other.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
            assert ino in held.handles.watched
            if changed == "seen":
                await change()
            await vfs.files.write(number, 50_000, b"own")
            await vfs.files.flush(number)
            await vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=100_000))
            if changed == "unseen":
                await change()
        for _ in range(takeovers - 1):
            async with process() as (_, vfs, _):
                await vfs.files.write(number, 60_000, b"own")
                await vfs.files.fsync(number)
        async with process() as (held, vfs, _):
            await vfs.files.flush(number)
            if changed == "afterwards":
                await change()
            await vfs.files.read(number, 8192, 4096, fills_pages=True)  # that proves nothing about its neighbours
            await vfs.files.writes.write_pages(number, 0, b"ours" + PAGE[4:])
            assert (ino in held.handles.unreported) == (changed != "never")
            with nullcontext() if changed == "never" else pytest.raises(PosixError, match="refused"):
                await vfs.files.fsync(number)
            assert (await other.read_file(b"f"))[:10] == (b"ours......" if changed == "never" else b"....theirs")
