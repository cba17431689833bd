"""A mount keeps the write lease of a file beyond its close, and decides its locks and attributes meanwhile."""

import os
import random
import struct
from unittest.mock import Mock

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import SessionGone
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.fs.pending.ownership import entry_leases
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.pending.queue.file_record import content_of
from shoalfs.fs.vfs import directory_loader
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_ordered_close import APPEND, LARGE, changes, mounts, write  # noqa: F401
from unit.fs.pending.test_private_files import lock
from unit.fs.pending.test_write_leases import counted

UNLOCK = m.LockKind.UNLOCK


@pytest.fixture(autouse=True)
def leases_stay(monkeypatch):
    monkeypatch.setattr(entry_leases, "_HELD_S", 3600.0)


async def synced(client, name, data=b"old"):
    """An open file that the leader knows."""
    ino, number = await client.make(name)
    await client.vfs.files.write(number, 0, data)
    await client.vfs.files.fsync(number)
    return ino, number


def requests(sent):
    return [what for what in sent if what != "mds.renew"]


async def test_a_closed_file_is_appended_to_and_removed_without_asking_again(mounts):  # noqa: F811
    async with mounts() as (one, two):
        ino, number = await synced(one, b"journal")
        await one.close(number)
        await one.releases.send_all()
        sent = counted(one)
        await write(one, b"journal", APPEND, b"new")
        assert (await one.vfs.unlink(ROOT, ROOT_INODE, b"journal")).ino == ino
        assert not requests(sent)
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"journal") is None


async def test_one_recall_releases_all_closed_files(mounts):  # noqa: F811
    async with mounts() as (one, two):
        made = [await synced(one, name, LARGE) for name in (b"a", b"b", b"open")]
        for _, number in made[:2]:
            await one.close(number)
        await two.vfs.attributes.getattr(made[0][0])
        assert [one.metadata.has_write_lease(ino) for ino, _ in made] == [False, False, True]
        await one.releases.send_all()
        assert await two.read_file(b"b") == LARGE


async def test_attributes_and_removal_of_an_open_file_are_steps(mounts):  # noqa: F811
    plain_list = struct.pack("<I" + 3 * "HHI", 2, 1, 6, 0, 4, 4, 0, 32, 0, 0)
    async with mounts() as (one, two):
        ino, number = await synced(one, b"f", LARGE)
        sent = counted(one)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mtime_ns=1234))
        await one.vfs.xattrs.set(ROOT, ino, m.ACL_ACCESS, plain_list)
        await one.vfs.xattrs.remove(ROOT, ROOT_INODE, m.ACL_DEFAULT)
        shown = await one.vfs.attributes.getattr(ino)
        assert (changes(sent), shown.mtime_ns, shown.mode & 0o777) == ([], 1234, 0o640)
        await one.vfs.files.write(number, 0, b"later")
        stored = await two.vfs.attributes.getattr(ino)
        assert (stored.mode, stored.mtime_ns > 1234) == (shown.mode, True)

        ino, number = await synced(one, b"g", LARGE)
        sent.clear()
        await one.vfs.unlink(ROOT, ROOT_INODE, b"g")
        assert changes(sent) == []
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"g") is None
        await one.vfs.files.write(number, len(LARGE), b"more")
        await one.vfs.files.fsync(number)
        assert await one.vfs.files.read(number, 0, 1 << 20) == LARGE + b"more"


@pytest.mark.parametrize("event", ["lock", "test", "read", "release", "new leader"])
@pytest.mark.parametrize("maker", ["this mount", "another"])
async def test_another_mount_meets_a_lock_that_took_no_request(tmp_path, maker, event):
    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
        cluster.client(ordered_close=True) as one,
        cluster.client() as two,
    ):
        await leased(one, two)
        if maker == "another":
            ino = await two.write_file(b"db", b"old")
            await write(one, b"db", APPEND, b"new")
            await one.session.locks.set(lock(ino))
            await one.session.locks.set(lock(ino, kind=UNLOCK))
        else:
            ino, number = await synced(one, b"db")
            await one.close(number)
        sent = counted(one)
        assert await one.session.locks.set(lock(ino)) is None
        assert await one.session.locks.set(lock(ino, owner=2)) == lock(ino)
        assert "mds.set_lock" not in sent
        if event == "read":
            await two.read_file(b"db")
        elif event == "release":
            one.pending._own.entries.release_own()
            await one.releases.send_all()
        elif event == "new leader":
            await cluster.stop_mds()
            await cluster.start_mds()
        assert await (two.session.locks.test if event == "test" else two.session.locks.set)(lock(ino)) is not None
        await one.session.locks.set(lock(ino, kind=UNLOCK))
        assert await two.session.locks.set(lock(ino)) is None
        await write(one, b"db", APPEND, b"new")
        assert await one.session.locks.set(lock(ino)) is not None


@pytest.mark.long
async def test_locks_exclude_each_other_while_the_lease_moves(tmp_path, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leases.conflicts.CONFLICTS_MIN", 1 << 30)
    inside, turns = [], []

    async def work(client, owner):
        chance = random.Random(owner)
        for _ in range(12):
            number, _ = await client.open(b"db", os.O_WRONLY | os.O_APPEND)
            await client.vfs.files.write(number, 0, b"x")
            for _ in range(4):
                await client.session.locks.wait(lock(ino, owner))
                inside.append(owner)
                await trio.sleep(chance.choice([0, 0, 0.002]))
                assert inside == [owner]
                turns.append(inside.pop())
                await client.session.locks.set(lock(ino, owner, UNLOCK))
            await client.close(number)
            await trio.sleep(chance.random() * 0.04)

    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
        cluster.client(ordered_close=True) as one,
        cluster.client(ordered_close=True) as two,
    ):
        await leased(one, two)
        ino = await one.write_file(b"db", b"")
        async with trio.open_nursery() as nursery:
            for owner, client in enumerate((one, one, two), 1):
                nursery.start_soon(work, client, owner)
    assert len(turns) == 3 * 12 * 4


async def test_a_tree_that_another_mount_has_read_is_removed_after_few_recalls(mounts):  # noqa: F811
    async with mounts() as (one, two):
        names = [b"%d" % number for number in range(30)]
        top = (await two.vfs.mkdir(ROOT, ROOT_INODE, b"top", 0o755)).ino
        for name in names:
            await two.write_file(name, b"old", top)
        await two.pending.commit_closed()
        await two.releases.send_all()  # it only caches them from now on
        for name in names:
            await one.vfs.lookup(ROOT, top, name)
        await one.vfs.attributes.getattr(top)
        sent = counted(one)
        for name in names:
            await one.vfs.unlink(ROOT, top, name)
        assert changes(sent).count(m.Op.UNLINK) <= 10
        assert not (await two.vfs.attributes.getattr(top)).size_bytes


async def test_a_lookup_brings_the_content_while_programs_open_what_they_find(mounts, monkeypatch):  # noqa: F811
    monkeypatch.setattr(directory_loader.DirectoryLoader, "_ask", lambda self, work: False)
    async with mounts() as (one, two):
        for name, data in (b"first", b""), (b"inline", b"old"), (b"chunk", LARGE), (b"changed", b"old"):
            await one.write_file(name, data)
        await one.pending.commit_closed()
        await two.vfs.attributes.getattr(ROOT_INODE)
        await two.vfs.attributes.getattr((await two.vfs.lookup(ROOT, ROOT_INODE, b"first")).ino)
        await two.read_file(b"first")
        await one.releases.send_all()
        sent = counted(two)
        assert [await two.read_file(name) for name in (b"inline", b"chunk")] == [b"old", LARGE]
        assert [what for what in requests(sent) if what != "mds.release"] == ["mds.lookup"] * 2
        await two.vfs.lookup(ROOT, ROOT_INODE, b"changed")
        await write(one, b"changed", APPEND, b" and new")
        assert await two.read_file(b"changed") == b"old and new"


async def test_the_target_of_a_symlink_is_requested_once(mounts):  # noqa: F811
    async with mounts() as (one, two):
        await one.vfs.symlink(ROOT, ROOT_INODE, b"link", b"target")
        ino = (await two.vfs.lookup(ROOT, ROOT_INODE, b"link")).ino
        await two.vfs.attributes.getattr(ino)
        sent, sent_by_maker = counted(two), counted(one)
        assert [await client.vfs.readlink(ino) for client in (one, two, two)] == [b"target"] * 3
        assert (sent.count("mds.readlink"), sent_by_maker.count("mds.readlink")) == (1, 0)


async def test_a_lock_of_a_session_that_has_one_there_recalls_nothing(mounts):  # noqa: F811
    """Else two mounts that send their locks in a write-back could wait for each other."""
    async with mounts() as (one, two):
        ino, _ = await synced(one, b"db")
        assert await two.session.locks.set(lock(ino)) is None
        await write(one, b"db", APPEND, b"new")
        assert await two.session.locks.set(lock(ino)) is None
        assert one.metadata.has_write_lease(ino)
        assert await one.session.locks.set(lock(ino)) is not None


@pytest.mark.long
async def test_steps_that_wait_behind_locks_are_not_sent_under_the_next_session(mounts, nursery):  # noqa: F811
    async with mounts() as (one, two):
        ino, _ = await synced(one, b"db", b"old")
        locks = one.session.locks
        assert await locks.set(lock(ino)) is None
        await write(one, b"db", os.O_WRONLY, b"one")
        await one.session.mutate(m.Op.END_SESSION, m.EndSession(one.session.session), Nothing)
        await write(two, b"db", os.O_WRONLY, b"two")
        locks.leases_ended([ino])
        nursery.start_soon(one.commits.commit_queue)
        with pytest.raises(SessionGone):
            await locks.publish()
        await leased(one)
        await one.write_file(b"later", b"")
        await one.pending.commit_closed()
        assert await two.read_file(b"db") == b"two"


async def test_a_synced_new_file_with_chunks_takes_one_command(mounts):  # noqa: F811
    async with mounts() as (one, two):
        sent = counted(one)
        _, number = await synced(one, b"f", LARGE)
        assert changes(sent) == [m.Op.STEPS]
        await one.vfs.files.write(number, len(LARGE), b"more")
        assert await two.read_file(b"f") == LARGE + b"more"
        await one.close(number)


@pytest.mark.parametrize("durable", [False, True])
def test_a_create_for_an_fsync_counts_only_durable_receipts(durable):
    receipts = tuple(Mock(m.Receipt, durable=is_on_disk) for is_on_disk in (True, False))
    held = content_of(m.CommitExtents(7, (Mock(m.Extent),), receipts, durable=durable))
    assert held.receipts == (receipts[:1] if durable else receipts)


async def test_a_file_with_chunks_replaces_another_by_a_step(mounts, monkeypatch):  # noqa: F811
    monkeypatch.setattr(queue_sender, "_PAUSE_S", 60.0)
    async with mounts() as (one, two):
        await one.close((await synced(one, b"f"))[1])
        sent = counted(one)
        await one.write_file(b"next", LARGE)
        await one.vfs.rename(ROOT, ROOT_INODE, b"next", ROOT_INODE, b"f", 0)
        assert (changes(sent), one.pending.counts.steps) == ([], 1)
        assert await two.read_file(b"f") == LARGE
