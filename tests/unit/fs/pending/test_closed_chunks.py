"""Closes of new files that do not fit into their inodes: their chunks are stored together, and then one request tells
of all of them with their extents (fs/pending/closing/closed_files.py)."""

import os

import msgspec
import pytest
import trio
import trio.testing

from harness.in_process.file_batches import intercept_files
from harness.in_process.vfs_world import world
from shoalfs.base.errors import DeadlineExceeded, StaleReceipt, TargetDown
from shoalfs.fs.native import protocol as wire
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_closed_files import requests, wait_until
from unit.fs.pending.test_directory_leases import TTL_MS, alone, changes
from unit.fs.pending.test_write_leases import counted

LARGE = b"0123456789" * 10_000


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=2, replicas=2, session_ttl_ms=TTL_MS, is_ordered=False) as running:
        yield running


@pytest.fixture(autouse=True)
def nothing_by_itself(monkeypatch):
    """Nothing is committed before somebody looks."""
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0)
    monkeypatch.setattr("shoalfs.fs.pending.queue.queue_sender.AGAIN_S", 0.01)


@pytest.fixture
async def mount(cluster):
    """A mount that has a directory to itself, and chunk numbers."""
    async with alone(cluster) as (one, directory):
        await one.write_file(b"first", LARGE, directory)
        await one.commits.commit_queue()
        yield one, directory


async def is_there(cluster, directory, files):
    async with cluster.client() as two:
        for name, data in files.items():
            assert await two.read_file(name, directory) == data


@pytest.mark.long
async def test_chunks_are_stored_and_then_one_request_tells_of_all(cluster, mount):
    one, directory = mount
    sent = requests(one)
    files = {b"f%d" % number: LARGE + b"%d" % number for number in range(30)}
    for name, data in files.items():
        await one.write_file(name, data, directory)
    await one.commits.commit_queue()
    assert sent == [30]
    for name, data in files.items():
        assert await one.read_file(name, directory) == data
    await is_there(cluster, directory, files)


async def test_small_ones_among_them_wait_for_their_turn(cluster, mount):
    one, directory = mount
    sent = requests(one)
    files = {b"f%d" % number: LARGE if number % 3 else b"small" for number in range(30)}
    for name, data in files.items():
        await one.write_file(name, data, directory)
    await one.commits.commit_queue()
    assert sent == [1, 29]
    await is_there(cluster, directory, files)


async def test_a_file_with_a_hole_and_one_in_pieces(cluster, mount):
    one, directory = mount
    sent = counted(one)
    _, number = await one.make(b"f", directory)
    for at in range(10):
        await one.vfs.files.write(number, at * 50_000, b"piece%d" % at)
    await one.close(number)
    await one.commits.commit_queue()
    assert changes(sent) == [m.Op.STEPS]
    expected = bytearray(450_006)
    for at in range(10):
        expected[at * 50_000 : at * 50_000 + 6] = b"piece%d" % at
    await is_there(cluster, directory, {b"f": bytes(expected)})


async def test_one_in_very_many_pieces_is_committed_alone(cluster, mount):
    one, directory = mount
    sent = counted(one)
    _, number = await one.make(b"f", directory)
    for at in range(100):
        await one.vfs.files.write(number, at * 1_000, b"p")
    await one.close(number)
    await one.commits.commit_queue()
    assert changes(sent) == [m.Op.STEPS, m.Op.COMMIT_EXTENTS]
    await is_there(cluster, directory, {b"f": (b"p" + bytes(999)) * 99 + b"p"})


async def test_refused_receipts_have_it_stored_again(cluster, mount, monkeypatch):
    """As after a restart of a chunkserver between the two steps. Those behind it wait."""
    one, directory = mount
    spoiled = []

    async def spoil(mutate, told):
        if isinstance(told[0], m.Create) and told[0].receipts and not spoiled:
            receipts = tuple(msgspec.structs.replace(r, target_epoch=r.target_epoch - 1) for r in told[0].receipts)
            spoiled.append(told[0].name)
            told = [msgspec.structs.replace(told[0], receipts=receipts), *told[1:]]
            answers = await mutate(told)
            assert [type(answer) for answer in answers] == [StaleReceipt]
            return answers
        return await mutate(told)

    intercept_files(one, monkeypatch, spoil)
    files = {b"f%d" % number: LARGE for number in range(3)}
    for name, data in files.items():
        await one.write_file(name, data, directory)
    await one.commits.commit_queue()
    assert spoiled == [b"f0"]
    await is_there(cluster, directory, files)


async def test_what_cannot_be_stored_is_not_told_and_is_tried_again(cluster, mount, monkeypatch):
    one, directory = mount
    writer = one.data_path._services.writer

    async def away(*_, **__):
        raise TargetDown("nobody is there")

    with monkeypatch.context() as patch:
        patch.setattr(writer, "store", away)
        patch.setattr(writer, "_store_together", away)
        ino = await one.write_file(b"f", LARGE, directory)
        small = await one.write_file(b"small", b"data", directory)
        with pytest.raises(TargetDown):
            await one.commits.commit_queue()
        assert {ino, small} == one.new_files.keys()
        assert one.handles.holders(ino) == 1
    await is_there(cluster, directory, {b"f": LARGE})
    await wait_until(lambda: not one.handles.holders(ino))


@pytest.mark.parametrize("first", [b"data", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("applied", [True, False], ids=["applied", "not applied"])
async def test_writes_after_a_lost_answer_are_committed(cluster, mount, monkeypatch, first, applied):
    """The leader may have made the file as it was then. Telling again would change nothing, whatever it says."""
    one, directory = mount
    lost = []

    async def lose(mutate, told):
        if isinstance(told[0], m.Create) and (told[0].data or told[0].extents) and not lost:
            lost.append(told[0].name)
            if applied:
                await mutate(told)
            return [DeadlineExceeded("no answer") for _ in told]
        return await mutate(told)

    intercept_files(one, monkeypatch, lose)
    ino, number = await one.make(b"f", directory)
    await one.vfs.files.write(number, 0, first)
    await one.vfs.files.flush(number)
    with pytest.raises(DeadlineExceeded):
        await one.commits.commit_queue()
    assert ino in one.new_files
    await one.vfs.files.write(number, 1, b"XYZ")
    await one.close(number)
    await one.commits.commit_queue()
    expected = first[:1] + b"XYZ" + first[4:]
    assert await one.read_file(b"f", directory) == expected
    await is_there(cluster, directory, {b"f": expected})


async def test_a_request_for_a_closed_file_waits_for_its_chunks(cluster, mount, monkeypatch):
    one, directory = mount
    writer, gate = one.data_path._services.writer, trio.Event()
    store = writer._group

    async def held(*arguments, **options):
        await gate.wait()
        return await store(*arguments, **options)

    monkeypatch.setattr(writer, "_group", held)
    sent = counted(one)
    ino = await one.write_file(b"f", LARGE, directory)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.commits.commit_these, [ino])
        await trio.testing.wait_all_tasks_blocked()
        assert not changes(sent), "it is not created empty"
        gate.set()
    assert changes(sent) == [m.Op.STEPS]
    await is_there(cluster, directory, {b"f": LARGE})


@pytest.mark.parametrize("first", [b"data", LARGE], ids=["small", "large"])
async def test_a_window_that_is_full_while_the_file_is_told_of_stays(cluster, mount, monkeypatch, first):
    """It is taken for a chunk without waiting for the commit, which is not of it."""
    one, directory = mount
    gate = trio.Event()

    async def held(mutate, told):
        answers = await mutate(told)
        await gate.wait()
        return answers

    intercept_files(one, monkeypatch, held)
    ino, number = await one.make(b"f", directory)
    await one.vfs.files.write(number, 0, first)
    await one.vfs.files.flush(number)
    window = b"w" * one.data_path.find(ino).committed_inode.chunk_bytes
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.commits.commit_queue)
        await trio.testing.wait_all_tasks_blocked()
        for start in range(0, len(window), 1 << 20):
            await one.vfs.files.write(number, len(window) + start, window[start : start + (1 << 20)])
        await wait_until(lambda: one.data_path.find(ino).backlog)
        await trio.sleep(0.1)
        gate.set()
    await one.close(number)
    await one.commits.commit_queue()
    whole = first + bytes(len(window) - len(first)) + window
    await is_there(cluster, directory, {b"f": whole})


@pytest.mark.long
async def test_closes_wait_when_many_bytes_do(cluster, mount, monkeypatch):
    one, directory = mount
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files.CLOSED_WAITING_BYTES_MAX", 3 * len(LARGE))
    files = {b"f%d" % number: LARGE for number in range(4)}
    for name, data in list(files.items())[:3]:
        assert await one.write_file(name, data, directory) in one.new_files
    assert [await one.write_file(b"f3", LARGE, directory)] == [*one.new_files]
    await is_there(cluster, directory, files)


async def test_a_close_that_waits_with_the_others_tells_the_error(cluster, mount, monkeypatch):
    one, directory = mount
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files.CLOSED_WAITING_BYTES_MAX", len(LARGE))

    async def away(*_, **__):
        raise TargetDown("nobody is there")

    with monkeypatch.context() as patch:
        patch.setattr(one.data_path._services.writer, "store", away)
        patch.setattr(one.data_path._services.writer, "_store_together", away)
        await one.write_file(b"f0", LARGE, directory)
        ino, number = await one.make(b"f1", directory)
        await one.vfs.files.write(number, 0, LARGE)
        with pytest.raises(TargetDown):
            await one.vfs.files.flush(number)
        await one.vfs.files.release(number)
        assert one.handles.holders(ino) == 1
    await is_there(cluster, directory, {b"f0": LARGE, b"f1": LARGE})


@pytest.mark.long
async def test_a_file_that_is_old_and_still_open_does_not_pass_a_closed_one(cluster, mount):
    one, directory = mount
    closed = await one.write_file(b"closed", LARGE, directory)
    still_open, number = await one.make(b"open", directory)
    await wait_until(lambda: one.new_files[still_open].is_ready)
    assert closed in one.new_files
    await one.close(number)


@pytest.mark.parametrize("more", [b"", b"more"], ids=["left alone", "overwritten"])
async def test_a_file_closed_during_a_commit_is_stored_meanwhile(cluster, mount, monkeypatch, more):
    one, directory = mount
    is_sending, may_send = trio.Event(), trio.Event()

    async def held(mutate, told):
        is_sending.set()
        await may_send.wait()
        return await mutate(told)

    intercept_files(one, monkeypatch, held)
    await one.write_file(b"f0", LARGE, directory)
    one.closes.hurry()
    await is_sending.wait()
    file = one.data_path.find(await one.write_file(b"f1", LARGE, directory))
    seen = await one.vfs.attributes.getattr(file.ino)
    one.closes.hurry()
    await wait_until(lambda: any(unit.stored for unit in file.backlog.units))
    if more:
        number, _ = await one.vfs.files.open(ROOT, file.ino, os.O_WRONLY)
        await one.vfs.files.write(number, 0, more)
    may_send.set()
    if more:
        await one.close(number)
    await one.commits.commit_queue()
    there = (await one.session.read(m.GETATTR, m.GetAttr(file.ino))).body.inode
    assert ((there.mtime_ns, there.ctime_ns) == (seen.mtime_ns, seen.ctime_ns)) is not bool(more)
    await is_there(cluster, directory, {b"f0": LARGE, b"f1": more + LARGE[len(more) :]})


async def test_the_extension_has_the_attributes_until_they_change(cluster, mount):
    one, directory = mount
    ino = await one.write_file(b"f", LARGE, directory)
    await one.commits.commit_queue()
    await wait_until(lambda: ino in one.compiled.attributes)
    async with cluster.client() as two:
        assert one.compiled.attributes[ino] == wire.attributes(await two.vfs.attributes.getattr(ino))
        await two.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
    assert ino not in one.compiled.attributes
