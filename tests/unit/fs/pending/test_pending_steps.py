"""Pending files in the list of steps: how they are sent, and steps on them. Faults: tests/sim/names/step_world.py."""

import errno
import os

import msgspec
import pytest
import trio
import trio.testing

from harness.in_process.file_batches import intercept_files
from shoalfs.base.errors import PeerUnreachable, PosixError
from shoalfs.fs.pending.queue import change_queue, queue_sender
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_closed_files import shown
from unit.fs.pending.test_directory_leases import changes
from unit.fs.pending.test_local_names import alone, cluster, sync  # noqa: F401
from unit.fs.pending.test_write_leases import counted

LARGE = b"0123456789" * 10_000


@pytest.fixture
async def mount(cluster, monkeypatch):  # noqa: F811
    """No timer sends a file, with or without its content."""
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0)
    monkeypatch.setattr(queue_sender, "_OPEN_S", 3600.0)
    monkeypatch.setattr("shoalfs.fs.meta.release_queue._DELAY_S", 3600.0)  # a release waits for the file's steps
    async with alone(cluster) as (one, top):
        await one.write_file(b"first", LARGE, top)  # for chunk numbers
        await sync(one)
        yield one, top


async def linked(one, top, data=LARGE):
    """As git puts a file in its place."""
    ino = await one.write_file(b"temporary", data, top)
    await one.vfs.link(ROOT, ino, top, b"f")
    await one.vfs.unlink(ROOT, top, b"temporary")
    return ino


async def at_leader(one, ino):
    return (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode


@pytest.mark.parametrize("data", [b"", b"data", LARGE], ids=["empty", "in its inode", "in a chunk"])
async def test_a_file_and_its_further_names_are_one_request(cluster, mount, data):  # noqa: F811
    one, top = mount
    inner = (await one.vfs.mkdir(ROOT, top, b"inner", 0o755)).ino
    await sync(one)
    sent = counted(one)
    ino = await linked(one, top, data)
    await one.vfs.rename(ROOT, top, b"f", inner, b"g", 0)
    await one.vfs.link(ROOT, ino, top, b"second")
    here = {each: shown(await one.vfs.attributes.getattr(each)) for each in (ino, top, inner)}
    assert shown(await one.vfs.lookup(ROOT, inner, b"g")) == here[ino]
    assert not changes(sent)
    await sync(one)
    assert changes(sent) == [m.Op.STEPS]
    for each, seen in here.items():
        assert shown(await one.vfs.attributes.getattr(each)) == shown(await at_leader(one, each)) == seen
    async with cluster.client() as two:
        assert await two.read_file(b"g", inner) == data


async def test_its_first_name_is_used_again_at_once(cluster, mount):  # noqa: F811
    one, top = mount
    sent = counted(one)
    for name in (b"a", b"b", b"c"):
        await one.vfs.link(ROOT, await one.write_file(b"temporary", LARGE + name, top), top, name)
        await one.vfs.unlink(ROOT, top, b"temporary")
    assert not changes(sent)
    async with cluster.client() as two:
        for name in (b"a", b"b", b"c"):
            assert await two.read_file(name, top) == LARGE + name


@pytest.mark.parametrize("data", [b"data", LARGE], ids=["in its inode", "in a chunk"])
async def test_its_changes_do_not_pass_a_file_that_was_closed_after_it(mount, data):
    one, top = mount
    ino = await one.write_file(b"f", data, top)
    await one.write_file(b"later", LARGE, top)
    sent = counted(one, each_step=True)
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600, mtime_ns=10**18))
    await one.vfs.rename(ROOT, top, b"f", top, b"g", 0)
    seen = await one.vfs.attributes.getattr(ino)
    assert (seen.size_bytes, seen.mode & 0o777, seen.mtime_ns) == (len(data), 0o600, 10**18)
    assert not changes(sent)
    await sync(one)
    assert changes(sent) == [m.Op.CREATE, m.Op.CREATE, m.Op.SETATTR, m.Op.RENAME]
    assert shown(await one.vfs.attributes.getattr(ino)) == shown(await at_leader(one, ino)) == shown(seen)


@pytest.mark.long
@pytest.mark.parametrize("call", ["fsync", "truncate", "write"])
async def test_it_is_used_again_before_its_steps_are_sent(cluster, mount, call):  # noqa: F811
    one, top = mount
    ino, expected = await linked(one, top), LARGE
    with trio.fail_after(60):
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDWR)
        if call == "fsync":
            await one.vfs.files.fsync(number)
        elif call == "truncate":
            expected = LARGE[:5]
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=5))
        else:
            expected = b"new" + LARGE[3:]
            await one.vfs.files.write(number, 0, b"new")
        await one.close(number)
        seen = await one.vfs.attributes.getattr(ino)
        await sync(one)
    assert shown(await at_leader(one, ino)) == shown(seen)
    async with cluster.client() as two:
        assert await two.read_file(b"f", top) == expected


@pytest.mark.long
async def test_its_steps_wait_while_its_refused_chunks_are_stored_again(cluster, mount, monkeypatch):  # noqa: F811
    one, top = mount
    real = change_queue.step_of

    def spoiled(op, request, *rest):
        monkeypatch.setattr(change_queue, "step_of", real)
        receipts = tuple(msgspec.structs.replace(r, target_epoch=r.target_epoch - 1) for r in request.receipts)
        return real(op, msgspec.structs.replace(request, receipts=receipts), *rest)

    monkeypatch.setattr(change_queue, "step_of", spoiled)
    sent = counted(one, each_step=True)
    await linked(one, top)
    await one.commits.commit_queue()
    assert [op for op in changes(sent) if op != m.Op.DISCARD_CHUNKS] == [m.Op.CREATE, m.Op.LINK, m.Op.UNLINK] * 2
    async with cluster.client() as two:
        assert await two.read_file(b"f", top) == LARGE


async def test_it_outlives_its_last_name_while_it_is_open(mount):
    one, top = mount
    number, _ = await one.vfs.files.open(ROOT, await linked(one, top), os.O_RDONLY)
    sent = counted(one)
    await one.vfs.unlink(ROOT, top, b"f")
    assert m.Op.UNLINK in changes(sent)
    assert await one.vfs.files.read(number, 0, 10) == LARGE[:10]


async def test_an_open_file_that_finds_no_room_fails_no_other_call(mount, monkeypatch):
    one, top = mount
    (stuck, _), (other, _) = await one.make(b"stuck", top), await one.make(b"other", top)

    async def full(send, requests):
        return [PosixError(errno.EDQUOT)] if requests[0].ino == stuck else await send(requests)

    intercept_files(one, monkeypatch, full)
    with pytest.raises(PosixError):
        await one.commits.commit_these([stuck])
    await one.commits.commit_these([other])
    await one.vfs.mkdir(ROOT, top, b"after", 0o755)
    with trio.fail_after(60):
        await sync(one)
    assert list(one.new_files) == [stuck]


async def test_who_waits_behind_a_batch_that_reaches_no_leader_fails_with_it(mount, monkeypatch):
    one, top = mount
    inos = [(await one.make(name, top))[0] for name in (b"a", b"b")]
    given_up = trio.Event()

    async def away(send, requests):
        await (given_up if requests[0].ino == inos[0] else trio.Event()).wait()
        return [PeerUnreachable("no leader")]

    async def fails(ino):
        with pytest.raises(PeerUnreachable):
            await one.commits.commit_these([ino])

    intercept_files(one, monkeypatch, away)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(fails, ino)
                await trio.testing.wait_all_tasks_blocked()
            given_up.set()
