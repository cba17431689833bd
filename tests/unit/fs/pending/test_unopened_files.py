"""Files of at most one chunk that were closed in the native extension get no FileData until they are used."""

# ruff: noqa: F811 - fixtures of other modules
import errno
import os
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.file_batches import intercept_files
from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.errors import DeadlineExceeded, PosixError, ShoalError, TargetDown
from shoalfs.fs.native import protocol as wire
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_closed_chunks import LARGE, cluster, is_there, nothing_by_itself  # noqa: F401
from unit.fs.pending.test_closed_files import wait_until
from unit.fs.pending.test_directory_leases import changes
from unit.fs.pending.test_file_steps import taken
from unit.fs.pending.test_local_names import alone, sync
from unit.fs.pending.test_native_creates import granted
from unit.fs.pending.test_write_leases import counted


@pytest.fixture
async def mount(cluster):
    async with alone(cluster) as (one, top):
        await granted(one, top)
        await one.session.chunk_sequence()
        await sync(one)
        yield one, top


def several(one, top, count=3, prefix=b"f"):
    files = {prefix + b"%d" % number: LARGE + b"%d" % number for number in range(count)}
    return files, [taken(one, top, name, data) for name, data in files.items()]


@pytest.fixture
def inline(mount, monkeypatch, is_inline):
    """When the queue has no room for their steps, files that fit into their inodes have none either."""
    if is_inline:
        monkeypatch.setattr("shoalfs.fs.pending.queue.change_queue.ChangeQueue.has_room_for_files", False)
        monkeypatch.setitem(globals(), "LARGE", b"a few bytes ")
    return is_inline


def cases(of_chunks, of_all):
    return [(case, False) for case in (*of_chunks, *of_all)] + [(case, True) for case in of_all]


async def away(*_, **__):
    raise TargetDown("no chunkserver answers")


@pytest.mark.long
@pytest.mark.parametrize("is_inline", [False, True])
async def test_one_request_commits_all_as_programs_saw_them(cluster, mount, inline):
    one, top = mount
    sent, table = counted(one), one.data_path
    files, inos = several(one, top, 30)
    seen = await one.vfs.attributes.stat(inos[0])
    assert table.dirty_bytes == sum(map(len, files.values()))
    await one.commits.commit_queue()
    assert (changes(sent), table.dirty_bytes) == ([m.Op.STEPS], 0)
    assert not any(map(table.find, inos))
    assert wire.attributes(seen) == wire.attributes((await one.session.read(m.GETATTR, m.GetAttr(inos[0]))).body.inode)

    await one.releases.send_all()
    for name in (b"f0", b"f29"):
        assert await one.read_file(name, top) == files[name]
    assert set(inos[1:-1]) <= one.compiled.opens.keys() & one.compiled.attributes.keys()
    table.drop_cached()
    assert one.compiled.opens.keys().isdisjoint(inos[1:-1]), "the extension would keep their bytes"
    await is_there(cluster, top, files)


@pytest.mark.long
async def test_requests_are_filled_and_the_last_files_follow(cluster, mount, monkeypatch):
    one, top = mount
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files.PUT_MANY_BYTES_MAX", 4 * len(LARGE) + 4)
    store = AsyncMock(wraps=one.data_path.writer.store_many)
    monkeypatch.setattr(one.data_path.writer, "store_many", store)
    files, inos = several(one, top, 6)
    assert one.data_path.find(inos[1]), "this one has a FileData now"
    await one.commits.commit_queue()
    groups = [len(call.args[0]) for call in store.call_args_list if call.args[0]]
    assert sorted(groups) == [2, 4]  # their tasks begin in any order
    await is_there(cluster, top, files)


async def test_missing_names_wait_once_for_a_batch_that_hangs(cluster, mount, monkeypatch):
    one, top = mount
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files.CLOSED_FILES_MAX", 3)
    monkeypatch.setattr("shoalfs.fs.pending.calls.native_creates._ROOM_S", 0.01)
    make_room, reached, gate = one.vfs._pending.make_room, trio.Event(), trio.Event()

    async def hang(mutate, creates):
        reached.set()
        await gate.wait()
        return await mutate(creates)

    intercept_files(one, monkeypatch, hang)
    taken(one, top, b"before", LARGE)
    one.closes.hurry()
    await reached.wait()
    assert not await make_room(top)
    files, _ = several(one, top)
    assert [await make_room(top), await make_room(top)] == [True, False]
    assert await one.vfs.lookup_or_none(ROOT, top, b"missing") is None
    gate.set()
    await one.commits.commit_queue()
    await is_there(cluster, top, files)


@pytest.mark.parametrize(("moment", "is_inline"), cases(["stored ahead", "storing"], ["waiting", "sent", "committed"]))
@pytest.mark.long
async def test_files_are_used_at_any_moment(cluster, mount, inline, monkeypatch, moment):
    one, top = mount
    vfs, table, reached, gate = one.vfs, one.data_path, trio.Event(), trio.Event()
    store = table.writer.store_many

    async def late(call):
        result = await call
        reached.set()
        await gate.wait()
        return result

    async def change(ino, flags):
        number, _ = await vfs.files.open(ROOT, ino, os.O_WRONLY | flags)
        await vfs.files.write(number, 0, b"new")
        await vfs.files.fsync(number)
        await one.close(number)

    if moment == "storing":
        monkeypatch.setattr(table.writer, "store_many", lambda writes: late(store(writes)))
    elif moment in ("sent", "stored ahead"):
        intercept_files(one, monkeypatch, lambda mutate, creates: late(mutate(creates)))
    if moment == "stored ahead":
        monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files.PUT_MANY_BYTES_MAX", len(LARGE))
        taken(one, top, b"before", LARGE)
        one.closes.hurry()
        await reached.wait()
    files, inos = several(one, top, 6)
    if moment == "stored ahead":
        taken(one, top, b"after", LARGE)
        await wait_until(lambda: one.new_files[inos[-1]].is_ready)
    elif moment == "committed":
        await one.commits.commit_queue()
    elif moment != "waiting":
        one.closes.hurry()
        await reached.wait()
    if not (inline and moment == "sent"):  # then the open waits for the reply
        assert await one.read_file(b"f5", top) == files[b"f5"]
    async with trio.open_nursery() as nursery:
        for ino, flags in zip(inos, (0, os.O_TRUNC, os.O_APPEND), strict=False):
            nursery.start_soon(change, ino, flags)
        nursery.start_soon(vfs.unlink, ROOT, top, b"f3")
        nursery.start_soon(vfs.rename, ROOT, top, b"f4", top, b"moved", 0)
        await wait_until(lambda: table.unopened.keys().isdisjoint(inos[:3]))
        gate.set()
    await one.commits.commit_queue()
    files |= {b"f0": b"new" + files[b"f0"][3:], b"f1": b"new", b"f2": files[b"f2"] + b"new", b"moved": files[b"f4"]}
    del files[b"f3"], files[b"f4"]
    assert {name: await one.read_file(name, top) for name in files} == files
    assert table.dirty_bytes == 0
    await is_there(cluster, top, files)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "is_inline"), cases(["no chunkserver", "old receipts"], ["lost request", "lost reply", "full quota"])
)
async def test_files_are_committed_after_a_failure(cluster, mount, inline, monkeypatch, fault):
    one, top = mount

    async def fail(mutate, creates):
        if fault == "old receipts":
            old = [tuple(replace(r, target_epoch=r.target_epoch - 1) for r in each.receipts) for each in creates]
            return await mutate([replace(each, receipts=r) for each, r in zip(creates, old, strict=True)])
        if fault == "lost reply":
            await mutate(creates)
        return [PosixError(errno.EDQUOT) if fault == "full quota" else DeadlineExceeded("no answer")]

    with monkeypatch.context() as patch:
        if fault == "no chunkserver":
            patch.setattr(one.data_path.writer, "store", away)
            patch.setattr(one.data_path.writer, "_store_together", away)
        else:
            intercept_files(one, patch, fail)
        files, inos = several(one, top)
        with pytest.raises(ShoalError):
            await one.commits.commit_queue()
        assert set(inos) == one.new_files.keys()
    await one.commits.commit_queue()
    assert not any(map(one.handles.holders, inos))
    await is_there(cluster, top, files)


async def test_chunks_are_on_disk_before_their_files_are_created(mount, monkeypatch):
    one, top = mount
    table = one.data_path
    monkeypatch.setattr(table.written, "_files_max", 2)
    monkeypatch.setattr(table.written, "chunks", BoundedDict(2))
    monkeypatch.setattr(table.writer._chunks, "sync", away)
    _, inos = several(one, top)
    await one.commits.commit_queue()
    assert [*table.written.chunks] == [*inos[-2:]]
    assert all(stored.is_durable for _, stored in table.written.chunks.values())
    number, _ = await one.vfs.files.open(ROOT, inos[-1], os.O_RDONLY)
    await one.vfs.files.fsync(number)  # it asks no chunkserver
    await one.close(number)
