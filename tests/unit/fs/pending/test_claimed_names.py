"""Shared directories over real services: creates wait for no commit, and no other mount can notice."""

import errno
import os
from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.pending.closing import closed_files
from shoalfs.fs.pending.ownership import claimed_names, directory_leases, entry_leases
from shoalfs.fs.pending.ownership.directory_leases import DirectoryLeases
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.vfs.directory_loader import DirectoryLoader
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.leader import quota_leases
from shoalfs.mds.leases import conflicts, sharing
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_directory_leases import changes, listed
from unit.fs.pending.test_write_leases import counted


@pytest.fixture
async def cluster(tmp_path):
    async with (
        world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=4_000, is_ordered=False) as running,
        open_network(running.carriers, Hello(cluster_id=b"", role=m.ADMIN, name="test")) as network,
    ):
        running.quotas = QuotaClient(LeaderFinder(network, (MDS,), 30_000))
        yield running


async def put(client, directory, name, data=b"data"):
    """As the kernel does it."""
    assert await client.vfs.lookup_or_none(ROOT, directory, name) is None
    return await client.write_file(name, data, directory)


async def share(directory, *clients):
    """Create files in turns until each client gets claims."""
    await clients[0].pending.commit_closed()  # the others have not looked the directory up
    with trio.fail_after(20):
        while True:
            claimed = []
            for one in clients:
                await put(one, directory, name := os.urandom(8).hex().encode())
                claimed.append(one.queue.relies_on((directory, name)))
            if all(claimed):
                break
    for one in clients:
        await one.pending.commit_closed()


@asynccontextmanager
async def shared(cluster, monkeypatch, **modes):
    """Two mounts and a directory that stays shared. Files that stay open are not committed for their age, nor for a
    listing in the background."""
    monkeypatch.setattr(DirectoryLoader, "looked_up", lambda *_: None)
    monkeypatch.setattr(sharing, "PAUSE_MS", 600_000)
    monkeypatch.setattr(conflicts, "CHANGES_MAX", 1 << 30)
    monkeypatch.setattr(sharing, "_UNUSED_MS", 600_000)
    monkeypatch.setattr(queue_sender, "_OPEN_S", 600.0)
    monkeypatch.setattr(claimed_names, "_HELD_S", 600.0)
    monkeypatch.setattr(entry_leases, "_HELD_S", 600.0)
    modes["ordered_names"] = True
    async with cluster.client(**modes) as one, cluster.client(**modes) as two:
        await leased(one, two)
        directory = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o777)).ino
        await share(directory, one, two)
        yield one, two, directory


async def test_creates_of_different_names_need_no_commit_and_no_recall(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        sent, before = [counted(one), counted(two)], await two.vfs.attributes.getattr(directory)
        opened = [(who, await who.make(b"%d-%d" % (n, n), directory)) for n in range(20) for who in [(one, two)[n % 2]]]
        for each in sent:
            assert not changes(each)
            assert Counter(each)["mds.claim"] == 10
        for client in (one, two):
            after = await client.vfs.attributes.getattr(directory)
            assert after.size_bytes == before.size_bytes + 10  # without the other's uncommitted files
            assert after.mtime_ns > before.mtime_ns
        assert len(one.new_files) == len(two.new_files) == 10
        for client, (_, number) in opened:
            await client.vfs.files.write(number, 0, b"data")
            await client.close(number)
        assert len(await listed(two, directory)) == before.size_bytes + 20
        assert all(len(changes(each)) < 5 for each in sent)
        assert await two.read_file(b"0-0", directory) == b"data"
        assert (await one.vfs.attributes.getattr(directory)).size_bytes == before.size_bytes + 20


async def test_lookups_bring_the_claims_of_creates_and_renames(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        for number in range(4):
            await put(one, directory, b"first%d" % number)
        size, sent, inos = (await one.vfs.attributes.getattr(directory)).size_bytes, counted(one), []
        for name in (b"a", b"b"):
            assert await one.vfs.lookup_or_none(ROOT, directory, name + b".tmp") is None
            inos.append((await one.make(name + b".tmp", directory))[0])
            assert await one.vfs.lookup_or_none(ROOT, directory, name) is None
            await one.vfs.rename(ROOT, directory, name + b".tmp", directory, name, 0)
        assert "mds.claim" not in sent
        assert (await one.vfs.attributes.stat(directory)).size_bytes == size + 2
        assert [(await two.vfs.lookup(ROOT, directory, name)).ino for name in (b"a", b"b")] == inos
        assert await one.vfs.lookup_or_none(ROOT, directory, b"only a stat") is None
        for client in (one, two):
            assert (await client.vfs.attributes.getattr(directory)).size_bytes == size + 2
        await put(two, directory, b"only a stat")
        with pytest.raises(PosixError) as refused:
            await one.make(b"only a stat", directory, os.O_RDWR | os.O_EXCL)
        assert refused.value.errno == errno.EEXIST


async def test_a_mount_that_polls_claims_no_more(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, _, directory):
        for number in range(8):
            await put(one, directory, b"first%d" % number)
        for number in range(5):
            assert await one.vfs.lookup_or_none(ROOT, directory, b"done%d" % number) is None
        assert (directory, b"done0") in one.cache.shared.claims.held
        assert (directory, b"done4") not in one.cache.shared.claims.held


async def test_a_claimed_name_has_one_winner(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        calls = {
            b"excl": lambda name: two.make(name, directory, os.O_RDWR | os.O_EXCL),
            b"mkdir": lambda name: two.vfs.mkdir(ROOT, directory, name, 0o755),
            b"rename": lambda name: two.vfs.rename(ROOT, directory, b"own", directory, name, m.RenameFlags.NOREPLACE),
        }
        await two.make(b"own", directory)
        for name, call in calls.items():
            ino, _ = await one.make(name, directory)
            assert one.new_files[ino].is_claimed
            with pytest.raises(PosixError) as refused:
                await call(name)
            assert refused.value.errno == errno.EEXIST
            assert (await two.vfs.lookup(ROOT, directory, name)).ino == ino


async def test_a_claimed_file_is_renamed_without_a_commit(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        sent, size = counted(one), (await two.vfs.attributes.getattr(directory)).size_bytes
        inos = []
        for name in (b"a", b"b"):
            inos.append((await one.make(b"tmp", directory))[0])
            assert (await one.vfs.lookup(ROOT, directory, b"tmp")).ino == inos[-1]
            await one.vfs.rename(ROOT, directory, b"tmp", directory, name, 0)
        assert not changes(sent)
        assert (await one.vfs.attributes.getattr(directory)).size_bytes == size + 2
        assert await two.vfs.lookup_or_none(ROOT, directory, b"tmp") is None
        assert [(await two.vfs.lookup(ROOT, directory, name)).ino for name in (b"a", b"b")] == inos


@pytest.mark.parametrize("holder", [0, 1], ids=["here", "elsewhere"])
@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_rename_replaces_a_claimed_file(cluster, monkeypatch, holder, is_committed):
    async with shared(cluster, monkeypatch) as (*clients, directory):
        _, number = await clients[holder].make(b"taken", directory)
        if is_committed:
            await clients[holder].vfs.files.fsync(number)
        newer, _ = await clients[0].make(b"taken.tmp", directory)
        await clients[0].vfs.rename(ROOT, directory, b"taken.tmp", directory, b"taken", 0)
        assert (await clients[1].vfs.lookup(ROOT, directory, b"taken")).ino == newer


async def test_a_claim_that_no_file_uses_is_not_counted(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        size = (await two.vfs.attributes.getattr(directory)).size_bytes
        monkeypatch.setattr(one.pending._own.view, "may_make", lambda _: False)
        await one.make(b"next", directory)
        assert (await two.vfs.attributes.getattr(directory)).size_bytes == size + 1
        assert len(await listed(two, directory)) == size + 1


async def plain(client, directory, name):
    await put(client, directory, name, client.data)


async def linked(client, directory, name):
    ino = await put(client, directory, name + b".part", client.data)
    await client.vfs.link(ROOT, ino, directory, name)
    await client.vfs.unlink(ROOT, directory, name + b".part")


async def with_times_and_mode(client, directory, name):
    ino = await put(client, directory, name, client.data)
    await client.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mtime_ns=1))
    await client.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o640))


async def moved_from_tmp(client, directory, name):
    await put(client, client.tmp, name, client.data)
    await client.vfs.rename(ROOT, client.tmp, name, directory, name, 0)


async def under_a_lock_file(client, directory, name):
    ino, number = await client.make(name + b".lock", directory)
    locks = FileLocks(client.session.locks, client.vfs.files)
    await locks.set(number, m.Lock(ino, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 0), wait=True)
    await put(client, directory, name, client.data)
    await client.vfs.unlink(ROOT, directory, name + b".lock")
    await client.vfs.files.flush(number)
    await locks.released(ino, number, 1)
    await client.vfs.files.release(number)


async def in_a_new_directory(client, directory, name):
    made = await client.vfs.mkdir(ROOT, directory, name + b".d", 0o755)
    await client.vfs.symlink(ROOT, made.ino, name, b"target")
    await client.vfs.unlink(ROOT, made.ino, name)
    await client.vfs.rmdir(ROOT, directory, name + b".d")
    await put(client, directory, name, client.data)


WAYS = [plain, linked, with_times_and_mode, moved_from_tmp, under_a_lock_file, in_a_new_directory]


@pytest.mark.parametrize(("size_bytes", "has_quota"), [(4, False), (60_000, True)])
async def test_only_new_names_take_requests_however_files_are_saved(cluster, monkeypatch, size_bytes, has_quota):
    if has_quota:
        await cluster.quotas.set(m.Account(m.AccountKind.DIRECTORY, ROOT_INODE), m.Limits(1 << 42, 10**7))
    async with shared(cluster, monkeypatch, ordered_close=True) as (one, two, directory):
        one.tmp, one.data = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"tmp", 0o777)).ino, bytes(size_bytes)
        await share(one.tmp, one, two)
        before = set(await listed(two, directory))
        monkeypatch.setattr(queue_sender, "_PAUSE_S", 600.0)
        monkeypatch.setattr(closed_files, "_PAUSE_S", 600.0)
        await one.pending.commit_closed()
        await trio.sleep(0.1)  # the pause that has begun
        sent, names = counted(one), [way.__name__.encode() for way in WAYS]
        for way, name in zip(WAYS, names, strict=True):
            await way(one, directory, name)
            assert not changes(sent), way
        requests = Counter(sent)
        assert requests.pop("mds.lookup") + requests.pop("mds.claim", 0) <= 11  # for so many names
        assert requests.keys() <= {"mds.renew", "mds.release", "mds.get_credits"}
        await one.pending.commit_closed()
        del sent[:]
        await one.vfs.unlink(ROOT, directory, names.pop(0))  # it stays the mount's own after its commit
        assert set(sent) <= {"mds.renew", "mds.release"}
        assert (await one.vfs.attributes.stat(directory)).size_bytes == len(before) + len(names)
        assert await two.vfs.lookup_or_none(ROOT, directory, b"plain") is None
        assert set(await listed(two, directory)) == before | {*names}
        for name in names:
            assert await two.read_file(name, directory) == one.data


@pytest.mark.parametrize("is_told", [True, False], ids=["when it is set", "with the next commit"])
async def test_a_full_quota_ends_claims(cluster, monkeypatch, is_told):
    async with shared(cluster, monkeypatch, ordered_close=True) as (one, _, directory):
        await put(one, directory, b"a")
        await one.vfs.unlink(ROOT, directory, b"a")
        await one.pending.commit_closed()
        if not is_told:
            monkeypatch.setattr(one.pending.credits, "quota_set", lambda: None)
        await cluster.quotas.set(m.Account(m.AccountKind.DIRECTORY, ROOT_INODE), m.Limits(files=1))
        if not is_told:
            await put(one, directory, b"a")
            await one.pending.commit_closed()
        with trio.fail_after(10):
            while (directory, b"a") in one.cache.shared.claims.held:
                await trio.sleep(0.02)
        with pytest.raises(PosixError) as refused:
            await put(one, directory, b"b")
        assert refused.value.errno == errno.EDQUOT


async def test_a_full_quota_ends_the_lease_of_a_directory_that_was_made_under_a_claim(cluster, monkeypatch):
    """Even if the claim is being recalled for another client, which leaves that lease."""
    await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
    async with shared(cluster, monkeypatch, ordered_close=True) as (one, _, directory):
        monkeypatch.setattr(queue_sender, "_PAUSE_S", 600.0)
        monkeypatch.setattr(directory_leases, "_IDLE_S", 600.0)
        made = await one.vfs.mkdir(ROOT, directory, b"d", 0o777)
        assert made.ino in one.cache.writes
        handle = one.pending.handle_write_back
        one.pending.handle_write_back = lambda request: handle(replace(request, may_be_for_quota=False))
        monkeypatch.setattr(quota_leases, "TIGHT_FILES", 1_000_000)
        await one.commits.commit_queue()
        with trio.fail_after(10):
            while made.ino in one.cache.writes:
                await trio.sleep(0.02)


async def test_two_mounts_that_make_the_same_directory_have_one_winner(cluster, monkeypatch):
    async with shared(cluster, monkeypatch, ordered_close=True) as (one, two, directory):

        async def make(client, name):
            try:
                made.append((await client.vfs.mkdir(ROOT, directory, name, 0o755)).ino)
            except PosixError as error:
                made.append(-error.errno)

        for name in (b"a", b"b", b"c"):
            made = []
            async with trio.open_nursery() as nursery:
                for client in (one, two):
                    nursery.start_soon(make, client, name)
            assert min(made) == -errno.EEXIST
            assert {(await client.vfs.lookup(ROOT, directory, name)).ino for client in (one, two)} == {max(made)}


async def test_a_lock_on_a_claimed_file_holds_against_another_mount(cluster, monkeypatch):
    async with shared(cluster, monkeypatch, ordered_close=True) as (one, two, directory):
        ino, _ = await one.make(b"lock", directory)
        lock, sent = m.Lock(ino, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 0), counted(one)
        assert await one.session.locks.set(lock) is None
        assert "mds.set_lock" not in sent
        assert (await two.vfs.lookup(ROOT, directory, b"lock")).ino == ino
        await two.vfs.files.open(ROOT, ino, os.O_RDWR)
        assert await two.session.locks.set(lock) is not None
        await one.vfs.unlink(ROOT, directory, b"lock")
        again, _ = await one.make(b"lock", directory)
        assert not one.pending.is_private(again), "the leader has to make the mounts take turns"


async def test_an_open_file_is_lost_with_the_step_that_has_freed_its_name(cluster, monkeypatch):
    async with shared(cluster, monkeypatch, ordered_close=True) as (one, two, directory):
        older = await put(one, directory, b"a")
        await one.pending.commit_closed()
        monkeypatch.setattr(one.queue, "next_batch", lambda _: ([], False))
        await one.vfs.unlink(ROOT, directory, b"a")
        other_user = m.Credentials(1000, 1000, is_checked=True)
        same, beside = [
            (await one.vfs.create(other_user, directory, name, 0o644, os.O_RDWR))[0].ino for name in (b"a", b"b")
        ]
        one.pending._sender.lose_all(PosixError(errno.ESTALE))
        monkeypatch.delattr(one.queue, "next_batch")
        assert same not in one.new_files, "its close would return, and its refusal would lose all later changes"
        for client in (one, two):
            assert [(await client.vfs.lookup(ROOT, directory, name)).ino for name in (b"a", b"b")] == [older, beside]


async def test_idle_claims_are_released_without_a_recall(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, _, directory):
        await put(one, directory, b"a")
        monkeypatch.setattr(claimed_names, "_HELD_S", 0.0)
        claims, sent = one.cache.shared.claims, counted(one)
        with trio.fail_after(10):
            while claims.held or claims.ended:
                await trio.sleep(0.02)
        assert "mds.release" in sent
        assert await one.vfs.lookup(ROOT, directory, b"a")


@pytest.mark.long
async def test_a_change_of_the_directory_follows_the_claimed_files(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        for name in await listed(two, directory):
            await two.vfs.unlink(ROOT, directory, name)
        await one.make(b"first", directory)
        with pytest.raises(PosixError) as refused:
            await two.vfs.rmdir(ROOT, ROOT_INODE, b"d")
        assert refused.value.errno == errno.ENOTEMPTY
        ino, _ = await one.make(b"second", directory)
        assert one.metadata.shared.rights_of(directory).mode & 0o7777 == 0o777
        await two.vfs.attributes.setattr(m.SetAttr(ROOT, directory, mode=0o2770, gid=7))
        assert one.metadata.shared.rights_of(directory) is None
        assert (await two.vfs.attributes.getattr(ino)).gid == 0
        ino, _ = await one.make(b"third", directory)
        assert one.new_files[ino].is_claimed
        assert (await one.vfs.attributes.getattr(ino)).gid == 7
        with pytest.raises(PosixError) as refused:
            await one.vfs.create(m.Credentials(1000, 1000, ()), directory, b"denied", 0o644, os.O_RDWR)
        assert refused.value.errno == errno.EACCES


async def test_claims_outlast_a_restart_of_the_leader(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        inos = [(await who.make(name, directory))[0] for who, name in ((one, b"one"), (two, b"two"))]
        await cluster.stop_mds()
        await cluster.start_mds()
        with pytest.raises(PosixError) as refused:
            await two.make(b"one", directory, os.O_RDWR | os.O_EXCL)
        assert refused.value.errno == errno.EEXIST
        assert (await one.vfs.lookup(ROOT, directory, b"two")).ino == inos[1]


@pytest.mark.long
async def test_a_directory_is_leased_again_when_one_mount_is_left(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        directory = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o777)).ino
        await share(directory, one, two)
        await one.own(directory)
        await one.pending.commit_closed()
        assert len(await listed(two, directory)) == (await two.vfs.attributes.getattr(directory)).size_bytes


async def test_a_lookup_beside_a_busy_holder_follows_its_uncommitted_chmod(cluster, monkeypatch):
    monkeypatch.setattr(DirectoryLeases, "is_busy", lambda self, directory: True)
    async with cluster.client(ordered_names=True) as one, cluster.client() as two:
        await leased(one, two)
        directory = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino
        await one.own(directory)
        await one.pending.commit_closed()
        monkeypatch.setattr(queue_sender, "_PAUSE_S", 600.0)
        await trio.sleep(0.1)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, directory, mode=0o700))
        assert directory in one.queue
        with pytest.raises(PosixError) as refused:
            await two.vfs.lookup(m.Credentials(1000, 1000, ()), directory, b"own0")
        assert refused.value.errno == errno.EACCES
        assert one.metadata.has_write_lease(directory)


@pytest.mark.long
async def test_a_directory_that_one_mount_fills_is_leased_again_beside_a_reader(cluster, monkeypatch):
    async with shared(cluster, monkeypatch) as (one, two, directory):
        monkeypatch.setattr(conflicts, "CHANGES_MAX", 32)
        with trio.fail_after(10):
            while not one.metadata.has_write_lease(directory):
                await two.vfs.attributes.getattr(directory)
                for _ in range(4):
                    await put(one, directory, os.urandom(8).hex().encode())
