"""Changes of names that return before their commit, against a real metadata node. Faults:
tests/sim/names/step_world.py."""

import errno
import os
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio

from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.pending.ownership import directory_leases, entry_leases
from shoalfs.fs.pending.queue import change_queue, queue_sender
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_directory_leases import changes, listed, opens_are
from unit.fs.pending.test_write_leases import counted

USER = m.Credentials(1000, 1001, is_checked=True)


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    """No timer decides anything."""
    monkeypatch.setattr(queue_sender, "_PAUSE_S", 3600.0)
    monkeypatch.setattr(directory_leases, "_WITHIN_S", 3600.0)
    monkeypatch.setattr(directory_leases, "_IDLE_S", 3600.0)
    monkeypatch.setattr(entry_leases, "_HELD_S", 3600.0)
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        yield running


@asynccontextmanager
async def alone(cluster, **options):
    """A mount, and a directory that it has to itself."""
    async with cluster.client(**{"ordered_names": True, **options}) as one:
        await leased(one)
        directory = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o777)).ino
        await one.own(directory)
        while one.directories._asking:
            await trio.sleep(0.01)
        await sync(one)
        yield one, directory


async def sync(client):
    await client.vfs.fsyncdir(client.vfs.opendir(ROOT, ROOT_INODE))


async def at_rest(client, name, directory, data=b"data"):
    """A file that is committed, closed and released."""
    ino = await client.write_file(name, data, directory)
    await client.commits.commit_queue()
    await client.releases.send_all()
    return ino


async def test_programs_have_seen_what_the_leader_then_has(cluster):
    async with alone(cluster) as (one, top):
        vfs = one.vfs
        moved, replaced = await at_rest(one, b"f", top), await at_rest(one, b"g", top)
        await vfs.link(ROOT, replaced, top, b"second")
        sent = counted(one)
        inner = (await vfs.mkdir(USER, top, b"inner", 0o7777, umask=0o27)).ino
        link = (await vfs.symlink(USER, inner, b"link", b"target")).ino
        await vfs.mkdir(USER, inner, b"gone", 0o755)
        await vfs.rmdir(USER, inner, b"gone")
        await vfs.rename(USER, top, b"f", top, b"g", 0)
        await vfs.rename(USER, top, b"g", inner, b"h", m.RenameFlags.NOREPLACE)
        await vfs.rename(USER, top, b"inner", top, b"renamed", 0)
        await vfs.unlink(USER, top, b"own0")
        await vfs.attributes.setattr(m.SetAttr(ROOT, link, uid=7, gid=8, mtime_ns=5))
        await vfs.attributes.setattr(m.SetAttr(ROOT, moved, mode=0o600, atime_ns=m.NOW))
        await vfs.attributes.setattr(m.SetAttr(ROOT, inner, mtime_ns=9))
        here = [await vfs.attributes.getattr(ino) for ino in (top, inner, link, moved, replaced)]
        assert not changes(sent)
        await sync(one)
        assert changes(sent) == [m.Op.STEPS]
        counted_there = dict.fromkeys(("version", "data_version", "next_cookie"), 0)
        for seen in here:
            there = (await one.session.read(m.GETATTR, m.GetAttr(seen.ino))).body.inode
            assert msgspec.structs.replace(seen, **counted_there) == msgspec.structs.replace(there, **counted_there)
        assert await vfs.readlink(link) == b"target"


async def test_a_time_that_is_set_on_a_directory_outlasts_the_commit_of_its_files(cluster, monkeypatch):
    async with alone(cluster) as (one, top):
        monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0)
        inner = (await one.vfs.mkdir(ROOT, top, b"inner", 0o755)).ino
        await one.write_file(b"f", b"data", inner)
        assert (await one.vfs.attributes.setattr(m.SetAttr(ROOT, inner, mtime_ns=9))).mtime_ns == 9
        assert one.queue.steps == 2
        await sync(one)
        after = await one.vfs.attributes.getattr(inner)
        assert (after.mtime_ns, after.size_bytes) == (9, 1)


async def test_a_listing_from_before_a_step_does_not_undo_it(cluster):
    async with alone(cluster) as (one, top):
        ino = await at_rest(one, b"f", top)
        old = await one.vfs.attributes.getattr(ino)
        await one.vfs.rename(ROOT, top, b"f", top, b"g", 0)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
        assert one.queue.steps == 2
        assert one.vfs.attributes.seen(old).mode & 0o777 == 0o600
        await sync(one)
        assert one.vfs.attributes.seen(old).mode & 0o777 == 0o600


async def test_the_reply_to_a_batch_does_not_undo_a_later_step(cluster):
    async with alone(cluster) as (one, top):
        ino, real = await at_rest(one, b"f", top), one.session.take_steps

        async def with_a_step_meanwhile(*arguments):
            one.session.take_steps = real
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
            await one.vfs.mkdir(ROOT, top, b"inner", 0o755)
            return await real(*arguments)

        await one.vfs.rename(ROOT, top, b"f", top, b"g", 0)
        one.session.take_steps = with_a_step_meanwhile
        await sync(one)
        assert one.queue.steps == 2
        assert (await one.vfs.attributes.getattr(ino)).mode & 0o777 == 0o600
        assert (await one.vfs.attributes.getattr(top)).nlink == 3


@pytest.mark.parametrize("options", [{"ordered_names": False}, {"durable_close": True}], ids=["default", "dirsync"])
async def test_durable_names_are_on_disk_when_their_calls_return(cluster, options):
    async with alone(cluster, **options) as (one, top):
        sent = counted(one)
        await one.vfs.mkdir(ROOT, top, b"a", 0o755)
        await one.vfs.rename(ROOT, top, b"a", top, b"b", 0)
        await one.vfs.rmdir(ROOT, top, b"b")
        await one.vfs.unlink(ROOT, top, b"own0")
        assert changes(sent) == [m.Op.MKDIR, m.Op.RENAME, m.Op.RMDIR, m.Op.UNLINK]


async def test_a_leader_that_knows_no_steps_gets_none(cluster):
    async with alone(cluster) as (one, top):
        one.session.takes_steps = False
        sent = counted(one)
        await one.vfs.mkdir(ROOT, top, b"a", 0o755)
        assert changes(sent) == [m.Op.MKDIR]


async def test_calls_that_fail_say_so_themselves(cluster):
    async with alone(cluster) as (one, top):
        vfs = one.vfs
        full = (await vfs.mkdir(ROOT, top, b"full", 0o700)).ino
        await vfs.mkdir(ROOT, top, b"empty", 0o755)
        await vfs.symlink(ROOT, top, b"link", b"x")
        await one.make(b"open", full)
        for number, call in (
            (errno.ENOTEMPTY, lambda: vfs.rmdir(ROOT, top, b"full")),
            (errno.EEXIST, lambda: vfs.mkdir(ROOT, top, b"link", 0o755)),
            (errno.EEXIST, lambda: vfs.mkdir(ROOT, top, b"..", 0o755)),
            (errno.ENAMETOOLONG, lambda: vfs.mkdir(ROOT, top, b"x" * 256, 0o755)),
            (errno.EACCES, lambda: vfs.mkdir(m.Credentials(5, 5), full, b"x", 0o755)),
            (errno.ENOENT, lambda: vfs.symlink(ROOT, top, b"x", b"")),
            (errno.ENOENT, lambda: vfs.unlink(ROOT, top, b"x")),
            (errno.EISDIR, lambda: vfs.unlink(ROOT, top, b"empty")),
            (errno.ENOTDIR, lambda: vfs.rmdir(ROOT, top, b"link")),
            (errno.EISDIR, lambda: vfs.rename(ROOT, top, b"link", top, b"empty", 0)),
            (errno.ENOTDIR, lambda: vfs.rename(ROOT, top, b"empty", top, b"link", 0)),
            (errno.EEXIST, lambda: vfs.rename(ROOT, top, b"link", top, b"own0", m.RenameFlags.NOREPLACE)),
            (errno.EINVAL, lambda: vfs.rename(ROOT, top, b"full", full, b"x", 0)),
        ):
            with pytest.raises(PosixError) as raised:
                await call()
            assert raised.value.errno == number
        await sync(one)


async def test_a_tree_of_another_mount_is_removed_with_one_request_for_each_directory(cluster):
    async with cluster.client() as maker:
        await leased(maker)
        top = (await maker.vfs.mkdir(ROOT, ROOT_INODE, b"tree", 0o755)).ino
        inner = [(await maker.vfs.mkdir(ROOT, top, b"%d" % number, 0o755)).ino for number in range(4)]
        for directory in inner:
            for number in range(6):
                await at_rest(maker, b"%d" % number, directory)
    async with alone(cluster) as (one, _):
        await one.vfs.lookup(ROOT, ROOT_INODE, b"tree")
        sent = counted(one)
        for name, directory in zip(await listed(one, top), inner, strict=True):
            for file in await listed(one, directory):
                await one.vfs.unlink(ROOT, directory, file)
            await one.vfs.rmdir(ROOT, top, name)
        await sync(one)
        assert set(changes(sent)) == {m.Op.STEPS}
        assert sent.count("mds.lease_free") <= 1 + len(inner)
        assert not await listed(one, top)


async def test_entries_of_cached_siblings_are_leased_together_once_a_directory_was_removed(cluster):
    async with cluster.client() as maker:
        await leased(maker)
        top = (await maker.vfs.mkdir(ROOT, ROOT_INODE, b"tree", 0o755)).ino
        inner = [(await maker.vfs.mkdir(ROOT, top, b"%d" % number, 0o755)).ino for number in range(6)]
        for directory in inner:
            await at_rest(maker, b"f", directory)
    async with alone(cluster) as (one, _):
        await one.vfs.lookup(ROOT, ROOT_INODE, b"tree")
        for directory in (top, *inner):
            await listed(one, directory)
        sent = counted(one)
        for number, directory in enumerate(inner):
            await one.vfs.unlink(ROOT, directory, b"f")
            await one.vfs.rmdir(ROOT, top, b"%d" % number)
        assert sent.count("mds.lease_free") == 3, "for the first, for the top, and for all others"
        assert not await listed(one, top)


async def test_entries_of_a_tree_that_is_removed_are_leased_ahead(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.vfs.tree_walks._PAUSE_S", 3600.0)
    monkeypatch.setattr(entry_leases, "_LOOK_S", 3600.0)
    async with cluster.client() as maker:
        await leased(maker)
        top = (await maker.vfs.mkdir(ROOT, ROOT_INODE, b"tree", 0o755)).ino
        inner = [(await maker.vfs.mkdir(ROOT, top, b"%d" % number, 0o755)).ino for number in range(8)]
        files = [await at_rest(maker, b"f", directory) for directory in inner]
    async with alone(cluster) as (one, _):
        await one.vfs.lookup(ROOT, ROOT_INODE, b"tree")
        await listed(one, top)
        for number, directory in enumerate(inner):
            await listed(one, directory)
            if number == 3:  # from here on the walk is predicted
                with trio.fail_after(5):
                    while not all(map(one.metadata.has_write_lease, files[4:])):
                        await trio.sleep(0.01)
            await one.vfs.unlink(ROOT, directory, b"f")
            await one.vfs.rmdir(ROOT, top, b"%d" % number)
        assert not await listed(one, top)


@pytest.mark.long
async def test_attributes_of_many_files_are_set_with_one_request_for_their_leases(cluster):
    async with cluster.client() as maker:
        await leased(maker)
        top = (await maker.vfs.mkdir(ROOT, ROOT_INODE, b"tree", 0o755)).ino
        files = [await at_rest(maker, b"%d" % number, top) for number in range(12)]
    async with alone(cluster) as (one, _), cluster.client() as two:
        await leased(two)
        await two.vfs.attributes.getattr(files[-1])
        await listed(one, top)
        one.directories.changes_per_s = lambda: 100.0
        sent = counted(one)
        for ino in files:
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
        assert (sent.count("mds.lease_free"), changes(sent)) == (1, [m.Op.STEPS, m.Op.SETATTR]), "one is cached"
        assert {(await two.vfs.attributes.getattr(ino)).mode & 0o777 for ino in files} == {0o600}


async def test_a_file_that_is_open_here_or_elsewhere_outlives_its_name(cluster):
    async with alone(cluster) as (one, top), cluster.client() as two:
        await leased(two)
        here, there = await at_rest(one, b"here", top), await at_rest(one, b"there", top)
        await one.vfs.unlink(ROOT, top, b"own0")  # this brings the leases of both
        opened = [
            (client, (await client.vfs.files.open(ROOT, ino, os.O_RDONLY))[0])
            for client, ino in ((one, here), (two, there))
        ]
        sent = counted(one)
        await one.vfs.unlink(ROOT, top, b"here")
        await one.vfs.unlink(ROOT, top, b"there")
        assert changes(sent).count(m.Op.UNLINK) == 2
        for client, number in opened:
            assert await client.vfs.files.read(number, 0, 10) == b"data"
        assert not (await two.vfs.attributes.getattr(there)).nlink


async def test_open_files_replace_older_ones_by_steps(cluster, monkeypatch):
    """The leases of those have ended, as they do after seconds."""
    monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0)
    async with alone(cluster, ordered_close=True) as (one, top):
        names = [b"%d" % number for number in range(10)]
        older = [await at_rest(one, name, top) for name in names]
        one.pending._own.entries._release_idle(older)
        await one.releases.send_all()
        assert one.cache.writes.isdisjoint(older)
        sent = counted(one)
        for name in names:
            _, handle, _ = await one.vfs.create(ROOT, top, b"draft", 0o644, os.O_WRONLY | os.O_CREAT)
            await one.vfs.files.write(handle, 0, b"new " + name)
            await one.vfs.rename(ROOT, top, b"draft", top, name, 0)
            await one.close(handle)
        assert (sent.count(m.LEASE_FREE.name), [op for op in sent if isinstance(op, int)]) == (1, [])
        async with cluster.client() as two:
            assert [await two.read_file(name, top) for name in names] == [b"new " + name for name in names]


async def test_chunks_are_on_disk_before_a_rename_replaces_a_file(cluster):
    async with alone(cluster) as (one, top):
        await at_rest(one, b"old", top)
        new = await at_rest(one, b"new", top, b"x" * 100_000)
        await one.vfs.rename(ROOT, top, b"new", top, b"old", 0)
        assert one.queue.steps == 1
        assert not one.data_path.find(new).is_dirty


async def test_a_full_list_makes_calls_wait(cluster, monkeypatch):
    monkeypatch.setattr(change_queue, "STEPS_MAX", 3)
    async with alone(cluster) as (one, top):
        for number in range(10):
            await one.vfs.mkdir(ROOT, top, b"new%d" % number, 0o755)
            assert one.queue.steps <= 3
        assert len([name for name in await listed(one, top) if name.startswith(b"new")]) == 10


async def test_numbers_are_used_before_the_leader_forgets_their_range(cluster):
    async with alone(cluster) as (one, top):
        await one.vfs.mkdir(ROOT, top, b"first", 0o755)
        _, number = await one.make(b"open", top)
        for _ in range(3):
            one.session.take_inode_numbers(1 << 20)
            await one.commits.prepare()
        await one.close(number)
        await sync(one)
        assert {b"first", b"open"} <= set(await listed(one, top))


@pytest.mark.long
async def test_leases_of_many_new_directories_are_bounded_and_all_are_given_back(cluster, monkeypatch):
    monkeypatch.setattr(directory_leases, "DIRECTORIES_WRITTEN_MAX", 4)
    monkeypatch.setattr(entry_leases, "_HELD_S", 0.3)
    async with alone(cluster) as (one, top):
        for number in range(12):
            inner = (await one.vfs.mkdir(ROOT, top, b"new%d" % number, 0o755)).ino
            await one.vfs.symlink(ROOT, inner, b"link", b"x")
            assert len(one.directories._own) <= 4
        await one.vfs.unlink(ROOT, top, b"own0")
        await sync(one)
        monkeypatch.setattr(directory_leases, "_IDLE_S", 0.0)
        await opens_are(cluster, one, 0)
        assert not one.cache.writes


@pytest.mark.long
@pytest.mark.parametrize("ordered_names", [False, True], ids=["durable", "ordered"])
async def test_closed_files_are_not_created_empty_when_their_directory_is_released(cluster, monkeypatch, ordered_names):
    async with alone(cluster, ordered_names=ordered_names) as (one, top), cluster.client() as two:
        monkeypatch.setattr("shoalfs.fs.pending.closing.closed_files._PAUSE_S", 3600.0)
        await one.commits.commit_queue()
        sent = counted(one, each_step=True)
        for number in range(5):
            await one.write_file(b"f%d" % number, b"data", top)
        monkeypatch.setattr(directory_leases, "_IDLE_S", 0.0)
        with trio.fail_after(30):
            while one.metadata.has_write_lease(top):
                await trio.sleep(0.01)
            assert await two.read_file(b"f4", top) == b"data"
            while one.directories.owns(top):
                await trio.sleep(0.01)
        assert changes(sent) == [m.Op.CREATE] * 5


async def test_an_operators_path_leads_through_pending_changes(cluster):
    """As in `mv new old; mkdir -p new/inner; shoal quota set new/inner`."""
    async with alone(cluster) as (one, top), open_network(cluster.carriers, Hello(role=m.ADMIN)) as network:
        await one.vfs.mkdir(ROOT, top, b"new", 0o755)
        await sync(one)
        sent = counted(one)
        await one.vfs.rename(ROOT, top, b"new", top, b"old", 0)
        inner = await one.vfs.mkdir(ROOT, (await one.vfs.mkdir(ROOT, top, b"new", 0o755)).ino, b"inner", 0o755)
        assert not changes(sent)
        assert (await network.call(MDS, m.RESOLVE, m.ResolvePath(b"/d/new/inner"))).body.inode.ino == inner.ino
