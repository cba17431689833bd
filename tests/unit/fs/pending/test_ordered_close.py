"""With `close = "ordered"` no small change waits for its commit, and no client can notice."""

import errno
import os
from contextlib import asynccontextmanager
from itertools import accumulate
from pathlib import Path

import pytest
import trio

from harness.in_process.file_batches import operations
from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.fs.pending.closing import closed_files
from shoalfs.fs.pending.ownership import directory_leases
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.pending.queue.file_record import TRANSITIONS
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from shoalfs.mds.leases import bulk_recalls
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_write_leases import counted

LARGE = b"large" * 10_000
OVERWRITE, APPEND = os.O_WRONLY | os.O_TRUNC, os.O_WRONLY | os.O_APPEND


@pytest.fixture
def mounts(tmp_path, monkeypatch):
    """Two mounts. The first commits nothing unless something waits for it."""
    for module in (closed_files, queue_sender):
        monkeypatch.setattr(module, "_PAUSE_S", 3600.0)

    @asynccontextmanager
    async def start(both_ordered=False):
        async with (
            world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
            cluster.client(ordered_close=True) as one,
            cluster.client(ordered_close=both_ordered) as two,
        ):
            await leased(one, two)
            yield one, two

    return start


def changes(sent):
    reservations = (m.Op.RESERVE_CHUNKS, m.Op.RESERVE_INODES)
    return [what for what in sent if isinstance(what, int) and what not in reservations]


async def write(client, name, flags, data):
    number, _ = await client.open(name, flags)
    await client.vfs.files.write(number, 0, data)
    await client.close(number)


async def fill(client, monkeypatch, count):
    """Files that the leader creates, and that ``client`` has cached."""
    with monkeypatch.context() as patch:
        patch.setattr(directory_leases, "_WITHIN_S", -1.0)
        for number in range(count):
            await client.write_file(b"%d" % number, b"old")
    await client.releases.send_all()


@pytest.mark.parametrize("directory", ["small and cached elsewhere", "large"])
async def test_the_first_file_in_a_directory_takes_one_command(mounts, monkeypatch, directory):
    async with mounts() as (one, two):
        monkeypatch.setattr(directory_leases, "RECALLED_ENTRIES_MAX", 2)
        if directory == "large":
            for name in (b"a", b"b", b"c"):
                await one.vfs.mknod(ROOT, ROOT_INODE, name, 0o100644, 0)
        else:
            assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"f") is None
        before, sent = (await one.vfs.attributes.getattr(ROOT_INODE)).size_bytes, counted(one)
        assert await one.vfs.lookup_or_none(ROOT, ROOT_INODE, b"f") is None
        await one.write_file(b"f", b"new")
        assert not changes(sent)
        assert (await one.vfs.attributes.getattr(ROOT_INODE)).size_bytes == before + 1
        assert await two.read_file(b"f") == b"new"
        assert changes(sent) == [m.Op.STEPS]
        assert m.READDIR.name not in sent


async def test_a_handle_of_a_new_file_is_valid_on_other_mounts_at_once(mounts):
    async with mounts() as (one, two):
        ino = await one.write_file(b"f", b"new")
        assert (await two.vfs.attributes.by_handle(ino)).size_bytes == 3
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.ESTALE):
            await two.vfs.attributes.by_handle(ino + 1)


async def test_one_file_does_not_take_the_names_of_a_large_directory_from_its_readers(mounts, monkeypatch):
    async with mounts() as (one, two):
        monkeypatch.setattr(directory_leases, "RECALLED_ENTRIES_MAX", 2)
        await fill(two, monkeypatch, 3)
        known = await two.vfs.lookup(ROOT, ROOT_INODE, b"0")
        await one.write_file(b"f", b"new")
        assert two.cache.name(ROOT_INODE, b"0") == known.ino
        assert await two.read_file(b"f") == b"new"


@pytest.mark.parametrize(
    ("old", "flags", "new"),
    [(b"old", OVERWRITE, b"x"), (b"old", APPEND, b"oldx"), (LARGE, APPEND, LARGE + b"x")],
    ids=["overwrite", "append", "append to chunks"],
)
async def test_a_close_does_not_wait_and_the_commit_keeps_the_times(mounts, old, flags, new):
    async with mounts() as (one, two):
        ino = await two.write_file(b"f", old)
        sent = counted(one)
        await write(one, b"f", flags, b"x")
        shown = one.vfs.attributes.view(await one.vfs.attributes.getattr(ino))
        assert not changes(sent)
        assert await two.read_file(b"f") == new
        stored = await two.vfs.attributes.getattr(ino)
        assert (stored.size_bytes, stored.mtime_ns, stored.ctime_ns) == (len(new), shown.mtime_ns, shown.ctime_ns)
        assert len(changes(sent)) == 1


async def test_a_new_file_and_its_overwrites_take_one_command(mounts):
    async with mounts() as (one, two):
        await one.write_file(b"f", b"first")
        sent = counted(one)
        for data in (b"second", b"third"):
            await write(one, b"f", OVERWRITE, data)
        assert await two.read_file(b"f") == b"third"
        assert changes(sent) == [m.Op.STEPS]


async def test_a_small_file_replaces_another_without_a_request(mounts):
    async with mounts() as (one, two):
        await one.write_file(b"f", b"old")
        sent = counted(one)
        ino = await one.write_file(b"new", b"new")
        shown = await one.vfs.attributes.getattr(ino)
        await one.vfs.rename(ROOT, ROOT_INODE, b"new", ROOT_INODE, b"f", 0)
        assert await one.read_file(b"f") == b"new"
        assert (await one.vfs.attributes.getattr(ROOT_INODE)).size_bytes == 1
        assert not sent
        assert await two.read_file(b"f") == b"new"
        assert (await two.vfs.attributes.getattr(ino)).mtime_ns == shown.mtime_ns
        assert changes(sent) == [m.Op.STEPS]


async def test_a_close_waits_if_its_loss_would_leave_the_file_empty(mounts):
    async with mounts() as (one, two):
        await two.write_file(b"f", LARGE)
        number, _ = await one.open(b"f", OVERWRITE)
        await one.vfs.files.write(number, 0, b"new")
        await one.close(number)
        assert not one.data_path.dirty_bytes


@pytest.mark.parametrize("later", ["new file", "step", "rename of an earlier file", "call to the leader", "unlock"])
async def test_a_closed_file_is_committed_before_what_follows(mounts, later):
    async with mounts() as (one, two):
        await two.write_file(b"f", LARGE)
        await one.write_file(b"earlier", b"")
        locks, lock = (
            FileLocks(one.session.locks, one.vfs.files),
            m.Lock(ROOT_INODE, True, 1, 0, 1, m.LockKind.WRITE, 0),
        )
        await one.session.locks.set(lock)
        await write(one, b"f", APPEND, b"new")
        mutate, seen, applied = one.session._leader.call, [], []

        async def slowly(method, request, *rest):
            ops = [*operations(request)] if method is m.MUTATE else []
            if m.Op.COMMIT_EXTENTS in ops:
                await trio.sleep(0.05)
                seen.append("closed")
            if method is m.SET_LOCK or any(b"later" in bytes(each.body) for each in getattr(request, "commands", ())):
                seen.append("later" if m.Op.COMMIT_EXTENTS in ops or applied else "too soon")
            reply = await mutate(method, request, *rest)
            applied.extend(op for op in ops if op == m.Op.COMMIT_EXTENTS)
            return reply

        one.session._leader.call = slowly
        if later == "new file":
            await one.write_file(b"later", b"")
        elif later == "step":
            await one.vfs.mkdir(ROOT, ROOT_INODE, b"later", 0o755)
        elif later == "rename of an earlier file":
            await one.vfs.rename(ROOT, ROOT_INODE, b"earlier", ROOT_INODE, b"later", 0)
        elif later == "call to the leader":
            await one.vfs.mknod(ROOT, ROOT_INODE, b"later", 0o10644, 0)
        else:
            await locks.released(ROOT_INODE, 0, 1)
        await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"later")
        assert seen == ["closed", "later"]


@pytest.mark.parametrize("change", [{"size_bytes": 1}, {"mode": 0o600}, {"mtime_ns": 5}])
async def test_a_change_of_a_closed_file_does_not_wait_for_itself(mounts, change):
    async with mounts() as (one, two):
        ino = await two.write_file(b"f", b"old")
        await write(one, b"f", OVERWRITE, b"new")
        with trio.fail_after(60):
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, **change))
        stored = await two.vfs.attributes.getattr(ino)
        assert all(getattr(stored, name) & 0o7777 == value for name, value in change.items())
        assert await two.read_file(b"f") == b"new"[: stored.size_bytes]


async def test_a_lost_overwrite_leaves_the_old_content_and_fails_the_next_fsync(mounts):
    async with mounts() as (one, two):
        await two.write_file(b"f", b"old")
        await write(one, b"f", OVERWRITE, b"new")
        await one.session.mutate(m.Op.END_SESSION, m.EndSession(one.session.session), Nothing)
        await one.commits.commit_queue()
        assert await two.read_file(b"f") == b"old"
        number, _ = await one.open(b"f", os.O_WRONLY)
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.EIO):
            await one.vfs.files.fsync(number)


@pytest.mark.parametrize("is_silent", [False, True])
async def test_files_that_another_mount_has_cached_are_recalled_together(mounts, monkeypatch, is_silent):
    """A mount that does not acknowledge a neighbour delays no call for long."""
    async with mounts() as (one, two):
        await fill(two, monkeypatch, 20)
        last = await two.vfs.lookup(ROOT, ROOT_INODE, b"19")
        await one.write_file(b"f", b"")
        monkeypatch.setattr(one.directories, "changes_per_s", lambda: 100.0)
        monkeypatch.setattr(bulk_recalls, "_WAIT_S", 0.01 if is_silent else 60.0)
        recall, answers = two.metadata.recalls.recall, trio.Event()

        async def recall_late(request, kept):
            if is_silent and last.ino in request.inodes:
                await answers.wait()
            return await recall(request, kept)

        two.metadata.recalls.recall = recall_late
        sent = counted(one)
        if is_silent:
            await one.entries.ask({(await one.vfs.lookup(ROOT, ROOT_INODE, b"0")).ino}, ROOT_INODE)
            assert last.ino not in one.cache.writes
            answers.set()
        for number in range(20):
            await one.vfs.unlink(ROOT, ROOT_INODE, b"%d" % number)
        assert is_silent or (sent.count(m.LEASE_FREE.name), changes(sent)) == (1, [])
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"19") is None
        assert not (await two.vfs.attributes.getattr(ROOT_INODE)).size_bytes - 1


async def test_a_recall_of_one_idle_directory_releases_those_beside_it(mounts, monkeypatch):
    async with mounts() as (one, two):
        await one.write_file(b"first", b"")
        made = [(await one.vfs.mkdir(ROOT, ROOT_INODE, name, 0o755)).ino for name in (b"a", b"b", b"c")]
        await one.pending.commit_closed()
        await one.make(b"open", made[2])
        monkeypatch.setattr(directory_leases, "_BUSY_S", -1.0)
        await two.vfs.attributes.getattr(made[0])
        assert not one.metadata.has_write_lease(made[1])
        assert (await two.vfs.attributes.getattr(made[2])).size_bytes == 1


async def test_an_append_to_a_contended_file_neither_fetches_it_nor_asks_for_its_lease(mounts):
    async with mounts() as (one, two):
        ino = await two.write_file(b"log", b"two")
        await one.vfs.lookup(ROOT, ROOT_INODE, b"log")
        await one.vfs.attributes.getattr(ino)
        one.metadata.contended.add(ino, 3_600_000)
        sent = counted(one)
        await write(one, b"log", APPEND, b" one")
        assert [what for what in sent if what not in ("mds.renew", "mds.release")] == [m.Op.COMMIT_INLINE]
        for client in (one, two):
            number, _ = await client.open(b"log", os.O_RDONLY)
            assert await client.vfs.files.read(number, 0, 99) == b"two one"


async def test_a_close_during_the_commit_of_the_one_before_neither_waits_nor_is_overtaken(mounts):
    async with mounts() as (one, two), trio.open_nursery() as nursery:
        ino = await two.write_file(b"log", LARGE)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"earlier", 0o755)
        await one.pending.commit_closed()
        await write(one, b"log", APPEND, b"1")
        call, arrived, goes_on, ops = one.session._leader.call, trio.Event(), trio.Event(), []

        async def held(method, request, *rest):
            ops.extend(operations(request) if method is m.MUTATE else ())
            if m.Op.COMMIT_EXTENTS in ops:
                arrived.set()
                await goes_on.wait()
            return await call(method, request, *rest)

        one.session._leader.call = held
        nursery.start_soon(one.commits.commit_queue)
        await arrived.wait()
        with trio.fail_after(60):
            await write(one, b"log", APPEND, b"2")
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"later", 0o755)
        goes_on.set()
        await one.pending.commit_closed()
        assert changes(ops) == [m.Op.COMMIT_EXTENTS, m.Op.COMMIT_EXTENTS, m.Op.MKDIR]
        await one.closes.wait_for(ino)
        assert not one.handles.holders(ino)
        assert await two.read_file(b"log") == LARGE + b"12"


async def test_mounts_that_take_turns_in_a_directory_commit_each_file_with_its_bytes(mounts):
    async with mounts(both_ordered=True) as (one, two):
        sent = counted(one), counted(two)
        for number in range(24):
            await (client := (one, two)[number % 2]).vfs.lookup_or_none(ROOT, ROOT_INODE, b"%d" % number)
            await client.write_file(b"%d" % number, b"new")
        assert {*changes(sent[0]), *changes(sent[1])} == {m.Op.STEPS}
        await two.pending.commit_closed()  # or the size may lack its last file
        assert (await one.vfs.attributes.getattr(ROOT_INODE)).size_bytes == 24


@pytest.mark.parametrize(
    ("offset", "size", "waits"), [(0, 50_000, 0), (0, 60_000, 0), (0, 49_999, 2), (0, 9, 2), (1, 50_000, 2)]
)
async def test_a_truncation_is_sent_only_if_old_chunks_would_be_left(mounts, offset, size, waits):
    async with mounts() as (one, two):
        await one.write_file(b"f", LARGE)
        await one.commits.commit_queue()
        sent = counted(one)
        number, _ = await one.open(b"f", OVERWRITE)
        await one.vfs.files.write(number, offset, b"n" * size)
        await one.close(number)
        assert len(changes(sent)) == waits
        assert await one.read_file(b"f") == await two.read_file(b"f") == bytes(offset) + b"n" * size


@pytest.mark.parametrize("data", [b"", b"small", LARGE], ids=len)
async def test_a_new_file_that_ends_with_a_hole_is_created_whole(mounts, data):
    async with mounts() as (one, two):
        ino, number = await one.make(b"f")
        sent = counted(one)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=90_000, by_handle=True), number)
        await one.vfs.files.write(number, 0, data)
        await one.close(number)
        assert changes(sent) == []
        assert await two.read_file(b"f") == await one.read_file(b"f") == data.ljust(90_000, b"\0")
        assert changes(sent) == [m.Op.STEPS]
        assert (await two.vfs.attributes.getattr(ino)).used_bytes == len(data)


async def test_a_pending_file_is_replaced_by_a_step_unless_it_is_open(mounts):
    async with mounts() as (one, two):
        sent = counted(one)
        for version in b"abcd":
            if version == ord("d"):
                assert not changes(sent)
                number, _ = await one.open(b"f", os.O_RDONLY)
            await one.write_file(b"f.tmp", bytes([version]) * len(LARGE))
            await one.vfs.rename(ROOT, ROOT_INODE, b"f.tmp", ROOT_INODE, b"f", 0)
        assert changes(sent), "the leader has to know that it is open"
        assert bytes(await one.vfs.files.read(number, 0, 1)) + (await two.read_file(b"f"))[:1] == b"cd"
        assert {(await each.vfs.attributes.getattr(ROOT_INODE)).size_bytes for each in (one, two)} == {1}


def test_the_manual_has_the_transitions_of_a_record():
    page = (Path(__file__).parents[4] / "docs/internals/steps.md").read_text()
    rows = [line.split("|") for line in page.split("| State |")[1].split("\n\n")[0].splitlines()[2:]]
    states = accumulate((row[1].strip() for row in rows), lambda above, state: state or above)
    listed = {(state, row[3].strip()) for state, row in zip(states, rows, strict=True)}
    assert listed | {("open", "done")} == {(old.name.lower(), new.name.lower()) for old, new in TRANSITIONS}
