"""A file is as old as what a program wrote last, whenever it is committed; and what stat has told stays."""

import os
import time
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT
from shoalfs.fs.data.committer import Committer
from shoalfs.mds.messages import GETATTR, CommitInline, Committed, GetAttr, Op, Patch, SetAttr
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_directory_leases import TTL_MS, alone


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=TTL_MS) as running:
        yield running


def times(inode):
    return inode.atime_ns, inode.mtime_ns


async def close(one, ino, number):
    await one.close(number)


async def sync(one, ino, number):
    await one.vfs.files.fsync(number)
    await one.close(number)


async def tell(one, ino, number):
    await one.commits.commit_these([ino])
    await one.close(number)


@pytest.mark.parametrize("data", [b"", b"data", b"x" * 100_000], ids=["empty", "in its inode", "in a chunk"])
@pytest.mark.parametrize("commit", [close, sync, tell])
async def test_a_new_file_keeps_the_times_that_were_told(cluster, data, commit):
    async with alone(cluster) as (one, directory), cluster.client() as two:
        ino, number = await one.make(b"f", directory)
        if data:
            await one.vfs.files.write(number, 0, data)
        told = one.vfs.attributes.view(await one.vfs.attributes.getattr(ino))
        await trio.sleep(0.02)
        await commit(one, ino, number)
        await trio.sleep(0.02)
        await one.commits.commit_queue()
        found = [await client.vfs.lookup(ROOT, directory, b"f") for client in (one, two)]
        assert [times(inode) for inode in found] == [times(told)] * 2
        if commit is close:
            assert {inode.ctime_ns for inode in found} == {told.ctime_ns}, "git compares it, too"


@pytest.mark.parametrize("data", [b"data", b"x" * 100_000], ids=["in its inode", "in a chunk"])
async def test_a_file_of_which_the_leader_knows_keeps_all_times(cluster, data):
    async with cluster.client() as one:
        ino, number = await one.make(b"f", ROOT_INODE)
        await one.commits.commit_these([ino])
        await one.vfs.files.write(number, 0, data)
        told = one.vfs.attributes.view(await one.vfs.attributes.getattr(ino))
        await trio.sleep(0.02)
        await one.close(number)
        await one.commits.commit_queue()
        found = await one.vfs.attributes.getattr(ino)
        assert (*times(found), found.ctime_ns) == (*times(told), told.ctime_ns)


@pytest.mark.parametrize("data", [b"data", b"x" * 100_000], ids=["in its inode", "in a chunk"])
async def test_a_file_that_is_written_again_does_too(cluster, data):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"f", b"before")
        ino = (await two.vfs.lookup(ROOT, ROOT_INODE, b"f")).ino
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mtime_ns=1 << 62))  # in 2116, until it is written
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        await one.vfs.files.write(number, 0, data)
        told = times(one.vfs.attributes.view(await one.vfs.attributes.getattr(ino)))
        assert told[1] < 1 << 61
        await trio.sleep(0.02)
        await one.vfs.files.fsync(number)
        assert (
            times(await one.vfs.attributes.getattr(ino)) == times(await two.vfs.lookup(ROOT, ROOT_INODE, b"f")) == told
        )
        await one.close(number)


@pytest.mark.long
async def test_what_nobody_looked_at_is_as_old_as_its_last_write(cluster):
    async with cluster.client() as one, cluster.client() as two:
        ino, number = await one.make(b"log", ROOT_INODE)
        before_ns = time.time_ns()
        await one.vfs.files.write(number, 0, b"line")
        after_ns = time.time_ns()
        await trio.sleep(0.5)
        await one.vfs.files.fsync(number)
        assert before_ns <= (await two.vfs.attributes.getattr(ino)).mtime_ns <= after_ns
        await one.close(number)


@pytest.mark.parametrize("data", [b"data", b"x" * 100_000], ids=["in its inode", "in a chunk"])
async def test_so_is_a_file_that_the_leader_gets_without_its_content_first(cluster, data):
    async with alone(cluster) as (one, directory), cluster.client() as two:
        ino, number = await one.make(b"log", directory)
        before_ns = time.time_ns()
        await one.vfs.files.write(number, 0, data)
        after_ns = time.time_ns()
        await trio.sleep(0.02)
        await one.commits.commit_these([ino])
        await one.vfs.files.fsync(number)
        assert before_ns <= (await two.vfs.attributes.getattr(ino)).mtime_ns <= after_ns
        await one.close(number)


async def test_stat_while_a_write_waits_for_memory_does_not_date_it(cluster, monkeypatch):
    async with cluster.client() as one:
        await one.write_file(b"f", b"before")
        ino = (await one.vfs.lookup(ROOT, ROOT_INODE, b"f")).ino
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"first")
        budget, told = one.data_path._services.budget, []

        async def wait_room():
            told.append(one.vfs.attributes.view(await one.vfs.attributes.getattr(ino)).mtime_ns)
            await trio.sleep(0.02)

        with monkeypatch.context() as patch:
            patch.setattr(budget, "wait_room", wait_room)
            await one.vfs.files.write(number, 0, b"again")
        await one.vfs.files.fsync(number)
        assert (await one.vfs.attributes.getattr(ino)).mtime_ns > told[0] + 10_000_000
        await one.close(number)


async def flush_around(file, monkeypatch, call):
    """Commit the file, and await ``call()`` when its chunks are stored."""
    store = Committer._store_in_order

    async def store_and_call(self, units):
        refusal = await store(self, units)
        await call()
        return refusal

    with monkeypatch.context() as patch:
        patch.setattr(Committer, "_store_in_order", store_and_call)
        await file.flush(durable=False)


@pytest.mark.parametrize("later_bytes", [100_000, CHUNK_BYTES_DEFAULT], ids=["dirty", "taken for a chunk"])
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("is_kept", [True, False])
async def test_a_commit_has_no_time_of_a_write_that_it_lacks(cluster, monkeypatch, is_kept, is_new, later_bytes):
    """A snapshot may have only the first, and a backup of it goes by size and mtime."""
    async with alone(cluster) as (one, directory):
        ino, number = await one.make(b"f", directory)
        if not is_new:
            await one.vfs.files.fsync(number)
        await one.vfs.files.write(number, 0, b"1" * later_bytes)
        await trio.sleep(0.01)
        file, between_ns = one.data_path.peek(ino), time.time_ns()

        async def write():
            await file.write(0, b"2" * later_bytes, is_kept=is_kept)
            file._take(partial(file._dirty.take_full, CHUNK_BYTES_DEFAULT))

        await flush_around(file, monkeypatch, write)
        first, told = file.committed_inode, file.inode
        await one.vfs.files.fsync(number)
        assert first.size_bytes == later_bytes
        assert first.mtime_ns < between_ns < file.committed_inode.mtime_ns
        if is_kept:
            assert (file.committed_inode.mtime_ns, file.committed_inode.ctime_ns) == (told.mtime_ns, told.ctime_ns)
        await one.close(number)


async def test_attributes_of_a_new_file_keep_their_times_around_a_write_during_its_commit(cluster, monkeypatch):
    async with alone(cluster) as (one, directory):
        ino, number = await one.make(b"f", directory)
        await one.vfs.files.write(number, 0, bytes(100_000))
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mtime_ns=7))
        file = one.data_path.peek(ino)

        async def write_and_chmod():
            await one.vfs.files.write(number, 0, b"later")
            await trio.sleep(0.01)
            told.append(await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mode=0o600)))

        told = []
        await flush_around(file, monkeypatch, write_and_chmod)
        assert file.committed_inode.mtime_ns == 7
        await one.vfs.files.fsync(number)
        assert file.committed_inode.mtime_ns == told[0].mtime_ns
        assert 0 <= file.committed_inode.ctime_ns - told[0].ctime_ns <= 1
        await one.close(number)


async def test_only_the_last_part_of_a_divided_commit_has_its_mtime(cluster, monkeypatch):
    async with cluster.client() as one:
        ino = await one.write_file(b"f", bytes(100_000))
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        for offset in range(0, 10_000, 10):
            await one.vfs.files.write(number, offset, b"x")
        await one.vfs.files.fsync(number)
        await one.vfs.files.write(number, 0, b"y" * 100_000)
        send, told_ns, committed_ns = Committer._send, one.data_path.peek(ino).inode.mtime_ns, []

        async def note(*arguments):
            reply = await send(*arguments)
            committed_ns.append(reply.inode.mtime_ns)
            return reply

        monkeypatch.setattr(Committer, "_send", note)
        await one.vfs.files.fsync(number)
        assert max(committed_ns[:-1]) < committed_ns[-1] == told_ns
        await one.close(number)


async def test_the_leader_sets_the_ctime_of_a_truncation_by_a_clock_that_is_far_behind(cluster, monkeypatch):
    async with alone(cluster) as (one, directory):
        ino, number = await one.make(b"f", directory)
        await one.vfs.files.write(number, 0, bytes(100_000))
        await sync(one, ino, number)
        monkeypatch.setattr(one.metadata, "now_ns", lambda: 1)
        before_ns = time.time_ns()
        await sync(one, ino, (await one.vfs.files.open(ROOT, ino, os.O_RDWR | os.O_TRUNC))[0])
        assert (await one.vfs.attributes.getattr(ino)).ctime_ns >= before_ns


@pytest.mark.parametrize("behind_s", [0.05, 5])
async def test_only_a_clock_that_is_far_behind_leaves_the_times_to_the_leader(cluster, monkeypatch, behind_s):
    """An incremental backup asks whether the ctime is later than its last run."""
    async with cluster.client() as one:
        ino = await one.write_file(b"f", bytes(100_000))
        before = await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mtime_ns=1))
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        written_ns = before.ctime_ns - int(behind_s * 1e9)
        monkeypatch.setattr(one.metadata, "now_ns", lambda: written_ns)
        await one.vfs.files.write(number, 0, b"new")
        await trio.sleep(0.01)
        commit_ns = time.time_ns()
        await one.vfs.files.fsync(number)
        after = await one.vfs.attributes.getattr(ino)
        if behind_s > 1:
            assert after.mtime_ns == after.ctime_ns >= commit_ns
        else:
            assert after.mtime_ns == written_ns
        await one.close(number)


@pytest.mark.in_ci("*-10-5-*", "*-100000-0.05-close")
@pytest.mark.parametrize("end", [sync, close])
@pytest.mark.parametrize("behind_s", [0.05, 5])
@pytest.mark.parametrize("size_bytes", [10, 100_000])
@pytest.mark.parametrize("change", ["write", "append", "truncate", "truncate and write"])
async def test_a_change_raises_the_mtime_although_the_clock_is_behind(
    cluster, monkeypatch, change, size_bytes, behind_s, end
):
    """Or make, git and Python's cache of modules would take the file for unchanged."""
    async with alone(cluster) as (one, directory):
        ino, number = await one.make(b"f", directory)
        await one.vfs.files.write(number, 0, bytes(size_bytes))
        await sync(one, ino, number)
        before = (await one.session.read(GETATTR, GetAttr(ino))).body.inode
        monkeypatch.setattr(one.metadata, "now_ns", lambda: before.mtime_ns - int(behind_s * 1e9))
        flags = {"write": 0, "append": os.O_APPEND}.get(change, os.O_TRUNC)
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR | flags)
        if change != "truncate":
            await one.vfs.files.write(number, 0, b"y" * size_bytes)
        told, _ = one.vfs.attributes.for_kernel(await one.vfs.attributes.stat(ino))
        await end(one, ino, number)
        await one.commits.commit_queue()
        after = (await one.session.read(GETATTR, GetAttr(ino))).body.inode
        assert before.mtime_ns < told.mtime_ns == after.mtime_ns <= after.ctime_ns


async def test_the_leader_sets_the_ctime_after_a_close_by_a_clock_that_is_far_behind(cluster, monkeypatch):
    async with alone(cluster) as (one, directory):
        ino, number = await one.make(b"f", directory)
        await one.vfs.files.write(number, 0, bytes(100_000))
        await sync(one, ino, number)
        monkeypatch.setattr(one.metadata, "now_ns", lambda: 1)
        before_ns = time.time_ns()
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"new")
        await one.close(number)
        await one.commits.commit_queue()
        assert (await one.session.read(GETATTR, GetAttr(ino))).body.inode.ctime_ns >= before_ns


async def test_files_are_in_the_order_in_which_they_were_written(cluster):
    """Though one is looked at and the others are not, and all are committed together."""
    async with alone(cluster) as (one, directory):
        inos = []
        for name in (b"a", b"b", b"c", b"d"):
            ino, number = await one.make(name, directory)
            if name != b"d":
                await one.vfs.files.write(number, 0, b"data")
            if name == b"b":
                one.vfs.attributes.view(await one.vfs.attributes.getattr(ino))
            await one.close(number)
            await trio.sleep(0.002)
            inos.append(ino)
        await one.commits.commit_queue()
        times_ns = [(await one.session.read(GETATTR, GetAttr(ino))).body.inode.mtime_ns for ino in inos]
        assert times_ns == sorted(set(times_ns))


async def test_the_time_of_a_slow_write_does_not_hide_a_later_one(cluster):
    """What was written long before its commit is dated so; but others have written since, and `make` goes by that."""
    async with cluster.client() as one, cluster.client() as two:
        ino = await one.write_file(b"f", b"first")
        early = time.time_ns()
        one.metadata.keep_times(replace(await one.vfs.attributes.getattr(ino), mtime_ns=early, size_bytes=5))
        await trio.sleep(0.02)
        await two.write_file(b"f", b"other")
        later = (await two.vfs.attributes.getattr(ino)).mtime_ns
        assert later > early
        await one.metadata.mutate(Op.COMMIT_INLINE, CommitInline(ino, (Patch(0, b"slow!"),)), Committed)
        assert (await two.vfs.attributes.getattr(ino)).mtime_ns >= later


@pytest.mark.parametrize("is_slow", [False, True])
async def test_pages_are_dropped_after_a_write_that_leaves_time_and_size_as_they_were(cluster, monkeypatch, is_slow):
    """The kernel may have read them without a lease, so that nobody recalls them, and it compares only these two."""
    monkeypatch.setattr("shoalfs.mds.leases.coherence.Coherence.lease", lambda *_: False)
    async with cluster.client() as one, cluster.client() as two:
        early = time.time_ns()
        ino = await one.write_file(b"f", b"first")
        await two.vfs.files.read((await two.open(b"f", os.O_RDONLY))[0], 0, 5)
        two.kernel.pages.clear()
        before = await two.vfs.attributes.stat(ino)
        write = CommitInline(ino, (Patch(0, b"other"),), written_ns=early if is_slow else None)
        await one.metadata.mutate(Op.COMMIT_INLINE, write, Committed)
        after = await two.vfs.lookup(ROOT, ROOT_INODE, b"f")
        assert (after.mtime_ns == before.mtime_ns) is is_slow
        for _ in range(2):
            await two.vfs.attributes.stat(ino)
        assert two.kernel.pages == [ino]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"mode": 0o600}, {}),
        ({}, {"mode": 0o600}),
        ({}, {"uid": 7}),
        ({}, {"size_bytes": 2}),
        ({"uid": 7}, {"size_bytes": 9, "uid": 8}),
    ],
)
async def test_dropping_pages_does_not_keep_other_changes_from_the_kernel(cluster, before, after):
    """It ignores attributes that it requested before a notification, and goes on with the permissions and size that it
    has."""
    async with cluster.client() as one, cluster.client() as two:
        early = time.time_ns()
        ino = await one.write_file(b"f", b"first")
        await two.open(b"f", os.O_RDONLY)
        await two.vfs.attributes.setattr(SetAttr(ROOT, ino, **before))  # as setfacl does, which gets no mode back
        write = CommitInline(ino, (Patch(0, b"other"),), written_ns=early)
        await one.metadata.mutate(Op.COMMIT_INLINE, write, Committed)
        await two.vfs.lookup(ROOT, ROOT_INODE, b"f")
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, **after))
        two.kernel.pages.clear()
        two.kernel.attributes.clear()
        two.kernel.extend = None
        two.vfs.attributes.for_kernel(await two.vfs.attributes.stat(ino), thread=1)
        assert two.kernel.pages == two.kernel.attributes == []
