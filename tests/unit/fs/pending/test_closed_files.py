"""Closes of new files: committed a moment later, many at a time, and nobody can tell
(fs/pending/closing/closed_files.py)."""

import errno
import os
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing

from harness.in_process.file_batches import intercept_files, operations
from harness.in_process.vfs_world import world
from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.base.settings import Deferred
from shoalfs.mds import messages as m
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_directory_leases import ROOT, TTL_MS, alone, changes, listed
from unit.fs.pending.test_write_leases import counted


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=TTL_MS, is_ordered=False) as running:
        yield running


@pytest.fixture
def nothing_by_itself(monkeypatch):
    """Nothing is committed before somebody looks."""
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0)


def requests(client):
    """How many operations each request has that changes something, from now on."""
    sent = []
    call = client.session._leader.call

    async def noted(method, request, *rest):
        if method is m.MUTATE:
            sent.append(len([*operations(request)]))
        return await call(method, request, *rest)

    client.session._leader.call = noted
    return sent


async def test_a_close_is_committed_by_itself(cluster):
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
        assert ino in one.new_files
        with trio.fail_after(5):
            while ino in one.new_files:
                await trio.sleep(0.005)
        assert (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode.size_bytes == 4


@pytest.mark.long
async def test_what_is_closed_at_one_time_travels_together(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        sent = requests(one)
        for number in range(40):
            await one.write_file(b"f%d" % number, b"data%d" % number, directory)
        await one.commits.commit_queue()
        assert sent == [40]
        async with cluster.client() as two:
            for number in range(40):
                assert await two.read_file(b"f%d" % number, directory) == b"data%d" % number


def shown(inode):
    """What stat(2) tells of it."""
    times = (inode.atime_ns, inode.mtime_ns, inode.ctime_ns)
    return (inode.ino, inode.mode, inode.nlink, inode.uid, inode.gid, inode.size_bytes, inode.used_bytes, *times)


@pytest.mark.parametrize("data", [b"", b"data", b"x" * 100_000], ids=["empty", "in its inode", "in a chunk"])
async def test_it_does_not_change_after_a_close(cluster, nothing_by_itself, data):
    async with alone(cluster) as (one, directory):
        sent = counted(one)
        ino = await one.write_file(b"f", data, directory)
        seen = shown(await one.vfs.attributes.getattr(ino))
        assert not changes(sent), "it need not be committed for that"
        await trio.sleep(0.05)
        await one.commits.commit_queue()
        assert changes(sent) == [m.Op.STEPS]
        assert shown(await one.vfs.attributes.getattr(ino)) == seen
        assert shown((await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode) == seen


async def test_a_change_after_a_look_is_seen(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
        seen = await one.vfs.attributes.getattr(ino)
        await trio.sleep(0.01)
        changed = await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
        assert changed.ctime_ns > seen.ctime_ns
        assert changed.mtime_ns == seen.mtime_ns
        await one.commits.commit_queue()
        assert shown(await one.vfs.attributes.getattr(ino)) == shown(changed)
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        await one.vfs.files.write(number, 4, b"more")
        await one.close(number)
        after = await one.vfs.attributes.getattr(ino)
        assert after.mtime_ns > seen.mtime_ns
        assert after.size_bytes == 8


async def test_file_written_again_after_a_stat_has_new_times(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
        seen = await one.vfs.attributes.getattr(ino)
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        await trio.sleep(0.01)
        await one.vfs.files.write(number, 4, b"more")
        await one.close(number)
        await one.commits.commit_queue()
        after = await one.vfs.attributes.getattr(ino)
        assert after.mtime_ns > seen.mtime_ns
        assert after.ctime_ns > seen.ctime_ns


async def test_one_with_a_hole_is_committed_for_a_look(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        sent = counted(one)
        ino, number = await one.make(b"f", directory)
        await one.vfs.files.write(number, 10, b"data")
        await one.close(number)
        await one.vfs.attributes.getattr(ino)
        assert changes(sent) == [m.Op.STEPS]


@pytest.mark.parametrize("size", [0, 4, 100_000])
async def test_who_looks_elsewhere_finds_what_was_closed(cluster, nothing_by_itself, size):
    async with alone(cluster) as (one, directory), cluster.client() as two:
        await leased(two)
        await one.write_file(b"f", b"x" * size, directory)
        assert b"f" in await listed(two, directory)
        assert await two.read_file(b"f", directory) == b"x" * size


async def test_a_look_from_elsewhere_has_name_and_bytes_told_in_one(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory), cluster.client() as two:
        await leased(two)
        for number in range(3):
            await one.write_file(b"f%d" % number, b"data", directory)
        sent = counted(one, each_step=True)
        assert (await two.vfs.lookup(ROOT, directory, b"f1")).size_bytes == 4
        assert changes(sent) == [m.Op.CREATE] * 3


async def test_stat_of_the_directory_commits_its_closed_files_in_order(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        sent = requests(one)
        names = [b"f%02d" % number for number in range(20)]
        for name in names:
            await one.write_file(name, b"data", directory)
        assert [name for name in await listed(one, directory) if name in names] == names
        assert sent == [20]


async def test_fsync_of_the_directory_covers_it(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
        await one.vfs.fsyncdir(one.vfs.opendir(ROOT, directory))
        assert (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode.size_bytes == 4


async def test_it_is_open_until_it_is_committed(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
        assert one.handles.holders(ino) == 1
        await one.commits.commit_queue()
        with trio.fail_after(5):
            while one.handles.holders(ino):
                await trio.sleep(0.005)


async def open_again(one, directory, ino):
    number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
    assert await one.vfs.files.read(number, 0, 100) == b"data"
    await one.vfs.files.write(number, 4, b"more")
    await one.close(number)
    assert await one.read_file(b"f", directory) == b"datamore"


async def append(one, directory, ino):
    number, _ = await one.vfs.files.open(ROOT, ino, os.O_WRONLY | os.O_APPEND)
    await one.vfs.files.write(number, 4, b"more")
    await one.close(number)
    assert await one.read_file(b"f", directory) == b"datamore"


async def unlink(one, directory, ino):
    await one.vfs.unlink(ROOT, directory, b"f")
    assert b"f" not in await listed(one, directory)


async def rename(one, directory, ino):
    await one.vfs.rename(ROOT, directory, b"f", ROOT_INODE, b"g", 0)
    assert await one.read_file(b"g") == b"data"


async def truncate(one, directory, ino):
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=2))
    assert await one.read_file(b"f", directory) == b"da"


async def set_times(one, directory, ino):
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mtime_ns=10**18))
    await one.commits.commit_queue()
    assert (await one.vfs.attributes.getattr(ino)).mtime_ns == 10**18


async def replace(one, directory, ino):
    await one.vfs.unlink(ROOT, directory, b"f")
    await one.write_file(b"f", b"other", directory)
    assert await one.read_file(b"f", directory) == b"other"


async def link(one, directory, ino):
    await one.vfs.link(ROOT, ino, ROOT_INODE, b"linked")
    assert await one.read_file(b"linked") == b"data"


@pytest.mark.parametrize(
    "change",
    [open_again, append, unlink, rename, truncate, set_times, replace, link],
    ids=lambda change: change.__name__,
)
@pytest.mark.parametrize("waits", [True, False], ids=["nothing is committed", "it may be under way"])
async def test_what_comes_after_the_close_comes_after_it(cluster, change, waits, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0 if waits else 0.0)
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
        await change(one, directory, ino)
        await one.commits.commit_queue()
        assert not len(one.new_files)


async def test_pages_written_between_close_and_release_are_committed(cluster, nothing_by_itself):
    """As the kernel does with a mapping that outlives its descriptor."""
    async with alone(cluster) as (one, directory):
        ino, number = await one.make(b"f", directory)
        await one.vfs.files.flush(number)
        await one.vfs.files.write(number, 0, b"mapped")
        await one.vfs.files.release(number)
        await one.commits.commit_queue()
        assert (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode.size_bytes == 6


async def test_a_large_file_is_committed_before_its_close_returns(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", bytes(CLOSED_BYTES_MAX + 1), directory)
        assert ino not in one.new_files


async def test_a_close_beyond_the_bound_waits_for_room_and_not_for_its_own_commit(
    cluster, nothing_by_itself, monkeypatch
):
    async with alone(cluster) as (one, directory), trio.open_nursery() as nursery:
        await one.commits.commit_queue()
        monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files.CLOSED_FILES_MAX", 5)
        gate, closed = trio.Event(), trio.Event()

        async def held(send, requests):
            await gate.wait()
            return await send(requests)

        async def write_more():
            await one.write_file(b"more", b"x", directory)
            closed.set()

        intercept_files(one, monkeypatch, held)
        for number in range(5):
            await one.write_file(b"f%d" % number, b"x", directory)
        nursery.start_soon(write_more)
        await trio.testing.wait_all_tasks_blocked()
        assert not closed.is_set()
        gate.set()
        await closed.wait()
        assert len(one.new_files) == 1


async def test_with_durable_closes_each_waits(cluster, nothing_by_itself):
    async with alone(cluster) as (one, directory):
        vars(one.parts.core.settings)["_deferred"] = Deferred.OPEN_FILES
        ino = await one.write_file(b"f", b"data", directory)
        assert ino not in one.new_files


async def test_outside_of_own_directories_each_waits(cluster, nothing_by_itself):
    async with cluster.client() as one:
        ino = await one.write_file(b"f", b"data")
        assert (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode.size_bytes == 4


FULL = PosixError(errno.ENOSPC, "the metadata service is full")


@pytest.fixture
async def failing(cluster, monkeypatch):
    """A mount, its own directory, and a switch: while it is on, the metadata service is full, or has another error."""
    monkeypatch.setattr("shoalfs.fs.pending.queue.queue_sender.AGAIN_S", 0.01)
    async with alone(cluster) as (one, directory):
        await one.commits.commit_queue()
        metadata, is_full = one.metadata, [FULL]
        mutate_one = metadata.mutate

        async def full(send, requests):
            if is_full[0]:
                return [is_full[0]]
            return await send(requests)

        async def full_one(op, request, reply, *_):
            if is_full[0] and op in (m.Op.COMMIT_INLINE, m.Op.COMMIT_EXTENTS):
                raise is_full[0]
            return await mutate_one(op, request, reply)

        intercept_files(one, monkeypatch, full)
        monkeypatch.setattr(metadata, "mutate", full_one)
        yield one, directory, is_full


@pytest.mark.long
async def test_a_refused_file_is_kept_whole_and_later_calls_get_its_error(cluster, failing, nothing_by_itself):
    one, directory, is_full = failing
    first = await one.write_file(b"first", b"data", directory)
    for later in (one.vfs.mkdir(ROOT, directory, b"done", 0o755), one.write_file(b"second", b"data", directory)):
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.ENOSPC):
            await later
    assert first in one.new_files
    assert one.handles.holders(first) == 1
    async with cluster.client() as two, trio.open_nursery() as nursery:

        async def read():
            assert await two.read_file(b"first", directory) == b"data"

        nursery.start_soon(read)
        await wait_until(lambda: not one.metadata.has_write_lease(directory))
        await trio.sleep(0.05)  # some attempts under the recall
        is_full[0] = False
    await wait_until(lambda: not one.handles.holders(first))
    assert not one.closes.is_held_up()
    assert not one.pending.counts.lost


async def test_a_file_that_is_refused_for_good_takes_all_behind_it_along(failing, nothing_by_itself, monkeypatch):
    one, directory, is_full = failing
    is_full[0] = PosixError(errno.EEXIST)
    monkeypatch.setattr("shoalfs.fs.pending.queue.plain_commits.PlainCommits._send", AsyncMock(side_effect=is_full[0]))
    for name in (b"first", b"second"):
        await one.write_file(name, b"data", directory)
    with pytest.raises(PosixError, check=lambda error: error.errno == errno.EIO):
        await one.vfs.fsyncdir(one.vfs.opendir(ROOT, directory))
    assert (one.pending.counts.lost, one.data_path.dirty_bytes, len(one.new_files)) == (2, 0, 0)
    assert {b"first", b"second"}.isdisjoint(await listed(one, directory))


@pytest.fixture
async def failed(failing):
    """A file whose close has waited, and has failed; and whose handle is released."""
    one, directory, is_full = failing
    is_full[0] = False
    ino, number = await one.make(b"f", directory)
    await one.commits.commit_these([ino])
    is_full[0] = DeadlineExceeded()
    await one.vfs.files.write(number, 0, b"data")
    with pytest.raises(DeadlineExceeded):
        await one.vfs.files.flush(number)
    await one.vfs.files.release(number)
    assert one.handles.holders(ino) == 1
    return ino


@pytest.mark.long
async def test_a_failed_close_holds_up_nothing_and_is_tried_again(cluster, failing, failed):
    one, directory, is_full = failing
    await one.vfs.mkdir(ROOT, directory, b"later", 0o755)
    is_full[0] = False
    await wait_until(lambda: not one.handles.holders(failed))
    async with cluster.client() as two:
        assert await two.read_file(b"f", directory) == b"data"


async def test_what_failed_and_is_unlinked_is_still_committed(failing, failed):
    """The trash may restore it."""
    one, directory, is_failing = failing
    await one.vfs.unlink(ROOT, directory, b"f")
    await trio.sleep(0.3)
    assert one.data_path.dirty_bytes
    is_failing[0] = False
    await wait_until(lambda: not one.handles.holders(failed))
    assert not one.data_path.dirty_bytes


async def test_data_without_space_is_dropped_at_the_failed_close(cluster, failing):
    one, directory, is_full = failing
    ino, number = await one.make(b"f", directory)
    await one.vfs.files.write(number, 0, b"data")
    one.data_path.find(ino)._note_failure(FULL)
    with pytest.raises(PosixError, match="full"):
        await one.vfs.files.flush(number)
    is_full[0] = False
    await one.vfs.files.release(number)
    assert not one.handles.holders(ino)
    assert not one.data_path.dirty_bytes
    async with cluster.client() as two:
        assert await two.read_file(b"f", directory) == b""


async def wait_until(holds):
    with trio.fail_after(5):
        while not holds():
            await trio.sleep(0.005)


async def test_a_leader_that_cannot_be_reached_loses_nothing(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.pending.queue.queue_sender.AGAIN_S", 0.01)
    async with alone(cluster) as (one, directory):

        async def away(send, requests):
            return [PeerUnreachable("no leader") for _ in requests]

        with monkeypatch.context() as patch:
            intercept_files(one, patch, away)
            ino = await one.write_file(b"f", b"data", directory)
            with pytest.raises(PeerUnreachable):
                await one.commits.commit_queue()
            assert ino in one.new_files
        async with cluster.client() as two:
            assert await two.read_file(b"f", directory) == b"data"


async def test_when_nobody_commits_any_more_nobody_waits(cluster, nothing_by_itself):
    """The end of a mount by a signal: its tasks are cancelled, and requests are still answered."""
    async with alone(cluster) as (one, directory):
        ino = await one.write_file(b"f", b"data", directory)
    assert one.closes.is_held_up()
    with pytest.raises(PosixError, match="the mount is ending"):
        await one.data_path.find(ino).flush(durable=False)
