"""Write leases over real services: who writes alone commits when it likes; whoever looks finds what was written."""

import errno
import os

import pytest
import trio

from harness.in_process.file_batches import operations
from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leases.conflicts import CONFLICTS_MIN
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import for_ever, leased, live_sessions

TTL_MS = 2_000


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=TTL_MS, is_ordered=False) as running:
        yield running


def counted(client, *, each_step=False):
    """The requests that the client sends from now on, mutations by their operation."""
    sent = []
    call = client.session._leader.call

    async def noted(method, request, *rest):
        if method is m.MUTATE:
            sent.extend(operations(request) if each_step else [command.op for command in request.commands])
        else:
            sent.append(method.name)
        return await call(method, request, *rest)

    client.session._leader.call = noted
    return sent


async def both_have_it_open(one, two, size=0):
    await one.write_file(b"f", b"x" * size)
    await trio.sleep(0.2)  # its write lease ends with its release
    reader, _ = await two.open(b"f", os.O_RDONLY)
    writer, _ = await one.open(b"f", os.O_RDWR)
    return writer, reader


async def test_who_writes_alone_does_not_commit_each_write(cluster):
    """Only at the close, after which the file has the times that stat told last."""
    async with cluster.client() as one:
        await leased(one)
        sent = counted(one)
        _, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        for at in range(50):
            await one.vfs.files.write(number, at, b"x")
            inode = one.vfs.attributes.view(await one.vfs.attributes.getattr(one.handles.file(number).file.ino))
            assert inode.size_bytes == at + 1
        await one.close(number)
        assert [what for what in sent if what != "mds.renew"] == [m.Op.CREATE, m.Op.COMMIT_INLINE]
        stored = (await one.session.read(m.GETATTR, m.GetAttr(inode.ino))).body.inode
        assert (stored.mtime_ns, stored.ctime_ns) == (inode.mtime_ns, inode.ctime_ns)


@pytest.mark.long
@pytest.mark.parametrize("size", [0, 100_000], ids=["inline", "chunks"])
async def test_what_is_written_there_is_read_here_with_the_next_read(cluster, size):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        writer, reader = await both_have_it_open(one, two, size)
        for number in range(5):
            await one.vfs.files.write(writer, size + number, b"%d" % number)
            assert bytes(await two.vfs.files.read(reader, size, 100)) == b"01234"[: number + 1]
            assert (await two.vfs.attributes.getattr(two.handles.file(reader).file.ino)).size_bytes == size + number + 1


async def test_an_open_there_commits_what_is_kept_here(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        _, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"kept")
        assert await two.read_file(b"f") == b"kept"
        await one.vfs.files.write(number, 4, b" and more")
        assert await two.read_file(b"f") == b"kept and more"


async def test_writes_before_a_change_elsewhere_are_committed_first(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        inode, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"longer")
        await two.vfs.attributes.setattr(m.SetAttr(ROOT, inode.ino, size_bytes=3))
        assert bytes(await one.vfs.files.read(number, 0, 100)) == b"lon"
        await one.vfs.files.write(number, 3, b"er")
        appender, _ = await two.open(b"f", os.O_WRONLY | os.O_APPEND)
        await two.vfs.files.write(appender, 0, b"!")
        assert bytes(await one.vfs.files.read(number, 0, 100)) == b"loner!"
        await one.close(number)


@pytest.mark.long
async def test_alternating_writers_see_each_other_then_write_through(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        writer, _ = await both_have_it_open(one, two)
        other, _ = await two.open(b"f", os.O_RDWR)
        sent = counted(one)
        for number in range(30):
            vfs, handle = ((one.vfs, writer), (two.vfs, other))[number % 2]
            assert len(await vfs.files.read(handle, 0, 100)) == number
            await vfs.files.write(handle, number, b"x")
        assert bytes(await one.vfs.files.read(writer, 0, 100)) == b"x" * 30
        assert sent.count("mds.lease_write") < CONFLICTS_MIN + 2
        assert sent.count(m.Op.COMMIT_INLINE) <= 15


async def test_writes_at_one_time_from_both_mounts_are_all_there(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        writer, _ = await both_have_it_open(one, two, 8_000)
        other, _ = await two.open(b"f", os.O_RDWR)

        async def write(vfs, handle, start):
            for at in range(start, 40, 2):
                await vfs.files.write(handle, at * 100, b"%02d" % at * 50)

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write, one.vfs, writer, 0)
                nursery.start_soon(write, two.vfs, other, 1)
        expected = b"".join(b"%02d" % at * 50 for at in range(40))
        for vfs, handle in ((one.vfs, writer), (two.vfs, other)):
            assert bytes(await vfs.files.read(handle, 0, 4_000)) == expected


@pytest.mark.long
async def test_write_back_without_progress_costs_the_session_and_never_lands(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leases.recalls.WRITE_BACK_STALL_TTLS", 0.2)
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        ino, number = await one.make(b"f")
        await one.vfs.files.write(number, 0, b"kept")
        session, one.recalls._commit_kept = one.session.session, for_ever
        with trio.fail_after(4 * TTL_MS / 1000):
            assert (await two.vfs.attributes.getattr(ino)).size_bytes == 0
        assert one.session.session != session
        with pytest.raises(PosixError) as lost:
            await one.close(number)
        assert (lost.value.errno, await two.read_file(b"f")) == (errno.EIO, b"")


async def test_a_mount_that_has_ended_its_work_answers_a_recall(cluster):
    """Its session is closed after that, and until then the leader may ask."""
    async with cluster.client() as one:
        await leased(one)
        ino = await one.write_file(b"f", b"committed")
    request = m.WriteBack(session=one.session.session, ino=ino)
    assert (await one.pending.handle_write_back(request)).done


@pytest.mark.long
async def test_dead_writer_is_waited_for_until_its_session_ends(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        inode, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"lost")
        session = one.session.session
        one.recalls._commit_kept = for_ever
        one.session.ttl_ms = 1_000_000  # it does not even say that it cannot
        one.session._leader.call = for_ever  # as a process that is stopped
        began = trio.current_time()
        with trio.fail_after(4 * TTL_MS / 1000):
            assert (await two.vfs.attributes.getattr(inode.ino)).size_bytes == 0
        assert trio.current_time() - began >= TTL_MS / 1000 / 2
        assert session not in await live_sessions(cluster)


@pytest.mark.long
async def test_a_new_leader_knows_who_keeps_what_before_it_answers(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        inode, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        _, clean, _ = await one.vfs.create(ROOT, ROOT_INODE, b"g", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"kept")
        reports, meet = trio.Event(), one.parts.meet_new_leader

        async def late():
            await reports.wait()
            await meet()

        one.session._owner.on_new_leader = late
        await cluster.stop_mds()
        await cluster.start_mds()
        sizes = []

        async def ask():
            sizes.append((await two.vfs.attributes.getattr(inode.ino)).size_bytes)

        with trio.fail_after(TTL_MS / 1000):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.sleep(0.1)
                assert one.metadata.has_write_lease(inode.ino)
                reports.set()
        assert sizes == [4]
        ino = one.handles.file(clean).file.ino
        assert not one.metadata.has_write_lease(ino), "it keeps nothing, so it has no claim"
        await one.vfs.files.write(clean, 0, b"again")
        assert await two.read_file(b"g") == b"again"


async def test_the_write_lease_ends_with_the_last_close(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        ino = await one.write_file(b"f", b"data")
        assert not one.metadata.has_write_lease(ino)
        await trio.sleep(0.2)
        sent = counted(one)
        assert (await two.vfs.attributes.getattr(ino)).size_bytes == 4
        number, _ = await one.open(b"f", os.O_RDWR)
        await one.vfs.files.write(number, 0, b"D")
        assert "mds.lease_write" in sent
        await one.close(number)
        assert await two.read_file(b"f") == b"Data"


@pytest.mark.long
async def test_close_during_another_open_does_not_close_for_both(cluster):
    """Found by tests/sim/leases/file_world.py: the close was reported after the open, and took the write lease with
    it."""
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        _, first, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        ino = one.handles.file(first).file.ino
        await one.vfs.files.write(first, 0, b"data")
        await one.vfs.files.flush(first)
        await two.vfs.attributes.getattr(ino)
        answered, go_on, call = trio.Event(), trio.Event(), one.session._leader.call

        async def late(method, request, *rest):
            reply = await call(method, request, *rest)
            if method is m.OPEN:
                answered.set()
                await go_on.wait()
            return reply

        one.session._leader.call = late
        one.cache.drop(inodes=(ino,))
        numbers = []

        async def open_again():
            numbers.append(await one.vfs.files.open(ROOT, ino, os.O_RDWR))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(open_again)
            await answered.wait()
            await one.close(first)
            go_on.set()
        ((second, _),) = numbers
        await one.vfs.files.write(second, 0, b"kept")
        await trio.sleep(0.2)  # closes are reported together, a little later
        assert (await two.read_file(b"f")) == b"kept"
        await two.vfs.unlink(ROOT, ROOT_INODE, b"f")
        await trio.sleep(1.0)  # the leader looks for what nobody has open
        assert bytes(await one.vfs.files.read(second, 0, 100)) == b"kept"
        await one.vfs.files.write(second, 0, b"gone")
        await one.vfs.files.fsync(second)
        await one.close(second)


async def test_new_leader_knows_of_write_backs_to_the_old_one(cluster):
    """Found by tests/sim/leases/file_world.py: the commit was cut short with the old leader's connection, the new
    leader was not told, and what others wrote meanwhile was written over when the commit was repeated."""
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        inode, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"kept")
        go_on, reported = trio.Event(), trio.Event()
        call, meet = one.session._leader.call, one.session._owner.on_new_leader
        sizes, commits = [], []

        async def held(method, request, *rest):
            if method is m.MUTATE:
                commits.append(request)
                await go_on.wait()
            return await call(method, request, *rest)

        async def noted():
            await meet()
            reported.set()

        async def ask():
            sizes.append((await two.vfs.attributes.getattr(inode.ino)).size_bytes)

        one.session._leader.call, one.session._owner.on_new_leader = held, noted
        with trio.fail_after(4 * TTL_MS / 1000):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                while not commits:
                    await trio.sleep(0.01)
                await cluster.stop_mds()
                await cluster.start_mds()
                await reported.wait()
                assert one.metadata.has_write_lease(inode.ino)
                go_on.set()
        assert sizes == [4]
        assert len(commits) == 1, "it goes on, and is not repeated as another one"
        await one.close(number)


@pytest.mark.parametrize("size", [0, 100_000], ids=["inline", "chunks"])
async def test_who_appends_alone_commits_when_somebody_looks(cluster, size):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await two.write_file(b"f", b"x" * size)
        log, _ = await one.open(b"f", os.O_WRONLY | os.O_APPEND)
        sent = counted(one)
        for _ in range(100):
            await one.vfs.files.write(log, 0, b"line")
        assert await two.read_file(b"f") == b"x" * size + b"line" * 100
        assert sent.count(m.Op.COMMIT_INLINE) + sent.count(m.Op.COMMIT_EXTENTS) == 1
