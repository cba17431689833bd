"""Small files that were made and closed in the native extension are steps. Faults: tests/sim/names/step_world.py."""

import os

import msgspec
import pytest
import trio

from harness.native.compiled_part import Programs
from shoalfs.base.errors import DeadlineExceeded
from shoalfs.base.limits import INLINE_BYTES_DEFAULT
from shoalfs.fs.pending.queue import change_queue, queue_sender
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_directory_leases import changes, listed, opens_are
from unit.fs.pending.test_local_names import alone, cluster, sync  # noqa: F401
from unit.fs.pending.test_native_creates import granted, make
from unit.fs.pending.test_write_leases import counted


@pytest.fixture
async def mount(cluster):  # noqa: F811
    async with alone(cluster) as (one, top):
        await granted(one, top)
        await sync(one)
        yield one, top


def taken(client, directory, name, data=b"data", attributes=None):
    """A file that was closed in the native extension, and that Python has taken over."""
    made = make(client, directory, name, data)
    made.attributes = attributes
    client.compiled.give()
    return made.node


@pytest.mark.parametrize("attributes", [None, (0o600, 7, 8, 5, 6, None)], ids=["plain", "with attributes"])
@pytest.mark.parametrize("data", [b"", b"data", bytes(INLINE_BYTES_DEFAULT)], ids=["empty", "short", "longest"])
async def test_programs_have_seen_what_the_leader_then_has(mount, data, attributes):
    one, top = mount
    sent = counted(one)
    ino = taken(one, top, b"f", data, attributes)
    assert ino not in one.new_files
    here = [await one.vfs.attributes.getattr(each) for each in (ino, top)]
    await sync(one)
    assert changes(sent) == [m.Op.STEPS]
    for seen in here:
        there = (await one.session.read(m.GETATTR, m.GetAttr(seen.ino))).body.inode
        counted_there = dict.fromkeys(("version", "next_cookie", *["data_version"] * seen.is_dir), 0)
        assert msgspec.structs.replace(seen, **counted_there) == msgspec.structs.replace(there, **counted_there)


async def test_it_is_read_again_from_memory_before_and_after_its_commit(mount):
    one, top = mount
    ino = taken(one, top, b"f")
    for _ in range(2):
        sent = counted(one)
        number, caching = await one.vfs.files.open(ROOT, ino, os.O_RDONLY)
        assert (caching.keep, await one.vfs.files.read(number, 0, 10)) == (True, b"data")
        await one.close(number)
        assert "mds.open" not in sent
        await sync(one)


@pytest.mark.long
@pytest.mark.parametrize("flags", [os.O_APPEND, os.O_TRUNC, 0], ids=["appended", "truncated", "overwritten"])
@pytest.mark.parametrize("more", [b"more!", b"m" * 100_000], ids=["inline", "a chunk"])
async def test_it_is_written_again_before_its_commit(cluster, mount, flags, more):  # noqa: F811
    one, top = mount
    number, _ = await one.vfs.files.open(ROOT, taken(one, top, b"f"), os.O_WRONLY | flags)
    await one.vfs.files.write(number, 0, more)
    await one.close(number)
    async with cluster.client() as two:
        assert await two.read_file(b"f", top) == b"data" * (flags == os.O_APPEND) + more


async def test_it_outlives_its_name_while_it_is_open(mount):
    one, top = mount
    number, _ = await one.vfs.files.open(ROOT, taken(one, top, b"f"), os.O_RDWR)
    await one.vfs.unlink(ROOT, top, b"f")
    one.data_path.drop_cached()
    assert await one.vfs.files.read(number, 0, 10) == b"data"


@pytest.mark.long
async def test_further_calls_on_it_are_steps_and_its_lease_is_given_back(cluster, mount, monkeypatch):  # noqa: F811
    one, top = mount
    sent = counted(one)
    ino = taken(one, top, b"temporary")
    taken(one, top, b"gone")
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
    await one.vfs.rename(ROOT, top, b"temporary", top, b"f", 0)
    await one.vfs.unlink(ROOT, top, b"gone")
    assert not changes(sent)
    await sync(one)
    assert await one.read_file(b"f", top) == b"data"
    monkeypatch.setattr("shoalfs.fs.pending.ownership.directory_leases._IDLE_S", 0.0)
    entries = one.entries
    entries._until_s.update(dict.fromkeys(entries._until_s, 0.0))
    await opens_are(cluster, one, 0)


@pytest.mark.long
@pytest.mark.parametrize("why", ["too long", "no steps", "many files", "many bytes"])
async def test_others_become_pending_files(cluster, mount, why, monkeypatch):  # noqa: F811
    one, top = mount
    assert taken(one, top, b"first") in one.queue
    data = bytes(INLINE_BYTES_DEFAULT + (why == "too long"))
    one.session.takes_steps = why != "no steps"
    if why.startswith("many"):
        monkeypatch.setattr(change_queue, "FILE_STEPS_MAX" if why == "many files" else "FILE_STEPS_BYTES_MAX", 1)
    assert taken(one, top, b"f", data) in one.new_files
    async with cluster.client() as two:
        assert await two.read_file(b"f", top) == data


async def test_it_waits_behind_a_file_whose_chunks_hang_and_closes_then_wait_too(mount, monkeypatch):
    one, top = mount
    writer, stored = one.data_path._services.writer, trio.Event()
    real = writer._group

    async def late(*arguments, **options):
        await stored.wait()
        return await real(*arguments, **options)

    writer._group = late
    slow, small = taken(one, top, b"slow", bytes(100_000)), taken(one, top, b"small")
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._HELD_UP_S", 0.01)
    with trio.move_on_after(0.1):
        await one.commits.commit_queue()
    assert slow in one.new_files
    assert small in one.queue
    assert one.closes.is_held_up()
    stored.set()
    await one.commits.commit_queue()
    assert not one.closes.is_held_up()


async def test_its_number_is_used_before_the_leader_forgets_the_range(mount):
    one, top = mount
    taken(one, top, b"f")
    for _ in range(3):
        one.session.take_inode_numbers(1 << 20)
        await one.commits.prepare()
    await sync(one)
    assert await one.read_file(b"f", top) == b"data"


async def test_one_that_its_program_goes_on_with_gets_its_mode_without_a_request(mount):
    """As rsync does it: by another handle, after the close."""
    one, top = mount
    sent = counted(one)
    ino = make(one, top, b"f", b"data").node
    one.compiled.give(ino)
    handle, _ = await one.vfs.files.open(ROOT, ino, os.O_RDONLY)
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o640))
    await one.vfs.files.release(handle)
    await sync(one)
    assert m.Op.SETATTR not in changes(sent)
    assert (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode.mode & 0o777 == 0o640


async def test_it_gets_its_name_by_link_and_unlink_without_a_request(cluster, mount):  # noqa: F811
    """As git does it."""
    one, top = mount
    sent = counted(one)
    ino = taken(one, top, b"temporary")
    assert (await one.vfs.link(ROOT, ino, top, b"f")).nlink == 2
    await one.vfs.unlink(ROOT, top, b"temporary")
    here = await one.vfs.attributes.getattr(ino)
    assert not changes(sent)
    async with cluster.client() as two:
        there = await two.vfs.lookup(ROOT, top, b"f")
        assert await two.read_file(b"f", top) == b"data"
    assert msgspec.structs.replace(here, version=there.version) == there


async def test_a_link_is_applied_before_the_leader_forgets_the_range_of_its_file(mount):
    one, top = mount
    ino = taken(one, top, b"f")
    await sync(one)
    await one.vfs.link(ROOT, ino, top, b"g")
    assert ino in one.queue
    for _ in range(2):
        one.session.take_inode_numbers(1 << 20)
        await one.commits.prepare()
    assert ino not in one.queue


@pytest.mark.long
async def test_its_kept_bytes_are_not_read_after_another_client_has_written(cluster, mount):  # noqa: F811
    one, top = mount
    ino = taken(one, top, b"f")
    async with cluster.client() as two:
        assert await two.read_file(b"f", top) == b"data"
        number, _ = await two.vfs.files.open(ROOT, ino, os.O_WRONLY)
        await two.vfs.files.write(number, 0, b"DA")
        await two.close(number)
    assert one.data_path.find(ino) is None
    assert await one.read_file(b"f", top) == b"DAta"


@pytest.mark.parametrize(("bound", "value"), [("_files_max", 2), ("_bytes_max", 9)])
async def test_beyond_a_bound_its_bytes_come_from_the_leader(mount, monkeypatch, bound, value):
    one, top = mount
    monkeypatch.setattr(one.data_path.written, bound, value)
    inodes = [await one.vfs.attributes.getattr(taken(one, top, name)) for name in (b"x1", b"x2", b"x3")]
    assert [*map(one.data_path.written.get, inodes)] == [None, b"data", b"data"]
    assert await one.read_file(b"x1", top) == b"data"


async def test_a_further_command_follows_only_files_and_a_repeated_request_applies_none_twice(mount, monkeypatch):
    one, top = mount
    monkeypatch.setattr(change_queue, "COMMAND_BYTES_MAX", 3_000)
    monkeypatch.setattr(queue_sender, "AGAIN_S", 0.0)
    real, sizes = one.session.take_steps, []

    async def first_reply_is_lost(number, commands):
        sizes.append([*map(len, commands)])
        reply = await real(number, commands)
        if len(sizes) == 1:
            raise DeadlineExceeded("lost")
        return reply

    one.session.take_steps = first_reply_is_lost
    for number in range(13):
        taken(one, top, b"new %d" % number, bytes(1_000))
        if number == 8:
            await one.vfs.unlink(ROOT, top, b"new 0")
    with pytest.raises(DeadlineExceeded):
        await sync(one)
    await sync(one)
    assert sizes == [[2, 2, 2], [2, 2, 2], [2, 3], [2, 1]]
    assert [name for name in await listed(one, top) if b"new" in name] == [b"new %d" % n for n in range(1, 13)]


@pytest.mark.parametrize("forms", [(True, True), (False, True), (True, False)])
async def test_files_travel_packed_and_may_be_repeated_in_the_other_form(mount, monkeypatch, forms):
    one, top = mount
    monkeypatch.setattr(queue_sender, "AGAIN_S", 0.0)
    assert one.session._takes_packed_files
    take_steps, call, ops = one.session.take_steps, one.session.owners.call, []

    async def noted(method, request):
        if method is m.MUTATE and request.commands[0].op == m.Op.STEPS:
            ops.append([step.op for step in msgspec.msgpack.decode(request.commands[0].body, type=m.Steps).steps])
        return await call(method, request)

    async def first_reply_is_lost(*batch):
        one.session._takes_packed_files = forms[len(ops)]
        reply = await take_steps(*batch)
        if len(ops) == 1:
            raise DeadlineExceeded("lost")
        return reply

    one.session.take_steps, one.session.owners.call = first_reply_is_lost, noted
    inos = [taken(one, top, b"new %d" % number, b"%d" % number) for number in range(6)]
    with pytest.raises(DeadlineExceeded):
        await sync(one)
    await sync(one)
    assert ops == [[m.NEW_FILES] if is_packed else [m.Op.CREATE] * 6 for is_packed in forms]
    assert not one.queue.entries
    for number, ino in enumerate(inos):
        assert (await one.session.read(m.LOOKUP, m.Lookup(ROOT, top, b"new %d" % number))).body.inode.ino == ino


async def test_a_sync_sends_its_batch_itself_and_the_queue_repeats_it_after_a_cancellation(mount):
    one, top = mount
    real, me, attempts = one.session.take_steps, trio.lowlevel.current_task(), []

    async def cancelled_before_the_reply(number, commands):
        attempts.append((number, trio.lowlevel.current_task() is me))
        reply = await real(number, commands)
        scope.cancel()
        await trio.lowlevel.checkpoint()
        return reply

    one.session.take_steps = cancelled_before_the_reply
    with trio.CancelScope() as scope:
        taken(one, top, b"f")
        await one.pending.commit_closed()
    assert scope.cancelled_caught
    await sync(one)
    assert attempts == [(attempts[0][0], True), (attempts[0][0], False)]
    assert await one.read_file(b"f", top) == b"data"


@pytest.mark.parametrize("size_bytes", [0, 4, INLINE_BYTES_DEFAULT + 1])
async def test_an_fsync_commits_an_open_file_after_earlier_closes_and_its_handle_goes_on(mount, cluster, size_bytes):  # noqa: F811
    one, top = mount
    programs, data = Programs(one.vfs, one.compiled), b"x" * size_bytes
    ino, handle = await programs.create(top, b"synced", os.O_RDWR)
    await programs.write(handle, data)
    make(one, top, b"closed before")
    sent = counted(one)
    await programs.fsync(handle)
    assert one.pending.counts[:2] == (0, 0)
    assert size_bytes > INLINE_BYTES_DEFAULT or changes(sent) == [m.Op.STEPS]
    assert (await one.session.read(m.GETATTR, m.GetAttr(ino))).body.inode.size_bytes == size_bytes
    await one.vfs.files.write(handle, size_bytes, b"more")
    async with cluster.client() as other:
        assert await other.read_file(b"synced", top) == data + b"more"
        await other.vfs.unlink(ROOT, top, b"synced")
    await one.vfs.files.write(handle, size_bytes, b"last")
    await programs.fsync(handle)
    assert bytes(await one.vfs.files.read(handle, 0, 1 << 20)) == data + b"last"
    await programs.close(handle)
