"""Quotas and write leases over real services: what a program saw succeed is never refused later."""

import errno
import os

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.fs.pending.closing import closed_files
from shoalfs.fs.pending.ownership import directory_leases
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.mds import messages as m
from shoalfs.mds.client.ample_owners import AmpleOwners
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.leader import quota_leases
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import quota
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_write_leases import counted

ALICE = m.Credentials(1000, 1000, is_checked=True)
OF_ALICE = m.Account(m.AccountKind.USER, ALICE.uid)
USERS = m.Account(m.AccountKind.USER, m.DEFAULT_ID)
MOST = 5_000


@pytest.fixture
async def cluster(tmp_path):
    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running,
        open_network(running.carriers, Hello(cluster_id=b"", role=m.ADMIN, name="test")) as network,
    ):
        running.leader = LeaderFinder(network, (MDS,), 30_000)
        running.quotas = QuotaClient(running.leader)
        yield running


async def directory(client, name, parent=ROOT_INODE):
    """Known to the leader when this returns."""
    made = await client.vfs.mkdir(ROOT, parent, name, 0o777)
    await client.commits.commit_queue()
    return made.ino


async def fill(client, parent, who=ROOT, stem=b"f"):
    """Make files until one is refused. Returns the names of the others."""
    names = []
    for number in range(MOST):
        name = b"%s%d" % (stem, number)
        try:
            _, handle, _ = await client.vfs.create(who, parent, name, 0o644, os.O_WRONLY | os.O_CREAT)
        except PosixError as error:
            if error.errno != errno.EDQUOT:
                raise
            return names
        await client.vfs.files.write(handle, 0, name)
        await client.close(handle)
        names.append(name)
        await trio.lowlevel.checkpoint()
    raise AssertionError("nothing was refused")


async def assert_all_there(cluster, parent, names):
    async with cluster.client() as other:
        assert [await other.read_file(name, parent) for name in names] == names


@pytest.mark.long
@pytest.mark.parametrize("ordered", [False, True])
async def test_directory_far_from_its_limit_is_leased_and_one_near_it_is_not(cluster, ordered):
    async with cluster.client(ordered_names=ordered) as one:
        await leased(one)
        far, near = await directory(one, b"far"), await directory(one, b"near")
        await cluster.quotas.set(b"/far", m.Limits(files=1_000_000))
        await cluster.quotas.set(b"/near", m.Limits(files=40))
        await one.own(far)
        below = await directory(one, b"below", near)
        assert len(await fill(one, below)) == 39
        assert not one.metadata.has_write_lease(below)


@pytest.mark.in_ci("True")
@pytest.mark.long
@pytest.mark.parametrize("ordered", [False, True])
async def test_files_on_their_way_when_the_limit_is_reached_are_kept(cluster, monkeypatch, ordered):
    """The lease is taken away too late here, as it is if many mounts fill one quota."""
    monkeypatch.setattr(quota_leases, "TIGHT_FILES", -5)
    async with cluster.client(ordered_names=ordered) as one:
        await leased(one)
        parent = await directory(one, b"d")
        await one.own(parent)
        await one.commits.commit_queue()
        await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
        await one.own(parent)
        limit = (await cluster.quotas.get(b"/d")).usage.inodes + 200
        await cluster.quotas.set(b"/d", m.Limits(files=limit))
        await one.own(parent)
        names = await fill(one, parent)
        await one.commits.commit_queue()
        status = await cluster.quotas.get(b"/d")
        assert status.usage.inodes - limit == status.quota.overdraft_files > 0
        assert not one.pending.losses
    await assert_all_there(cluster, parent, names)


async def test_quota_that_is_set_takes_the_leases_below_it(cluster):
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
        parent = await directory(one, b"d")
        await one.own(parent)
        await cluster.quotas.set(b"/d", m.Limits(files=1))
        assert not one.metadata.has_write_lease(parent)
        assert await fill(one, parent) == []


async def test_quota_that_is_set_takes_a_lease_that_came_without_names(cluster):
    """As a chmod of the directory gets it. The names are leased by the next lookup."""
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
        async with cluster.client() as other:
            parent = await directory(other, b"d")
        await one.vfs.lookup(ROOT, ROOT_INODE, b"d")
        with one.cache.ask() as asking:
            reply = await one.metadata.read(m.LEASE_FREE, m.LeaseFree(one.metadata.session, (parent,), ()))
            assert reply.body.granted == (parent,)
            one.cache.learn_write(asking, parent)
        assert one.metadata.has_write_lease(parent)
        await cluster.quotas.set(b"/d", m.Limits(files=1))
        assert not one.metadata.has_write_lease(parent)


async def test_mount_of_0_9_0_loses_its_leases_for_a_user_near_the_limit(cluster, monkeypatch):
    monkeypatch.setattr(AmpleOwners, "has", lambda *_: True)
    monkeypatch.setattr(AmpleOwners, "call", lambda self, *arguments: self._leader.call(*arguments))
    await cluster.quotas.set(OF_ALICE, m.Limits(files=3))
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        parent = await directory(one, b"d")
        await one.own(parent)
        names = await fill(one, parent, ALICE)
        await one.commits.commit_queue()
        assert (await cluster.quotas.get(OF_ALICE)).usage.files == len(names) >= 3
        await one.metadata.request_write_lease(parent)
        assert not one.metadata.has_write_lease(parent)
        await cluster.quotas.remove(OF_ALICE)
        await one.own(parent)
    await assert_all_there(cluster, parent, names)


@pytest.mark.parametrize("account", [OF_ALICE, m.Account(m.AccountKind.GROUP, ALICE.gid)], ids=["user", "group"])
async def test_owner_near_the_limit_is_left_to_the_leader_and_others_keep_the_lease(cluster, account):
    await cluster.quotas.set(account, m.Limits(files=3))
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await one.own(parent := await directory(one, b"d"))
        assert len(await fill(one, parent, ALICE)) == 3
        with pytest.raises(PosixError, match="quota on the files"):
            await one.vfs.mkdir(ALICE, parent, b"directory", 0o777)
        await one.own(parent)
        await one.metadata.getattr(parent)
        ino, handle = await one.make(b"of root", parent)
        assert ino in one.pending
        with pytest.raises(PosixError, match="quota on the files"):
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, uid=ALICE.uid, gid=ALICE.gid))
        await one.close(handle)
        await cluster.quotas.remove(account)
        await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
        await one.vfs.mkdir(ALICE, parent, b"directory", 0o777)
        assert one.session.owners.has(ALICE.uid, ALICE.gid)


async def test_owner_who_gets_near_the_limit_with_temporary_files_is_noticed(cluster, monkeypatch):
    await cluster.quotas.set(OF_ALICE, m.Limits(size_bytes=1 << 30))
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await one.own(parent := await directory(one, b"d"))
        await one.vfs.mkdir(ALICE, parent, b"first", 0o777)
        monkeypatch.setattr(quota_leases, "TIGHT_BYTES", 1 << 31)
        made, handle, _ = await one.vfs.create(ALICE, parent, b"temporary", 0o600, os.O_RDWR | os.O_CREAT)
        assert made.ino in one.pending
        await one.vfs.unlink(ALICE, parent, b"temporary")
        await one.commits.commit_queue()
        assert not one.session.owners.has(ALICE.uid, ALICE.gid)
        await one.close(handle)


async def test_one_batch_removes_a_file_and_commits_the_chunks_of_another(cluster, monkeypatch):
    for module in (closed_files, queue_sender):
        monkeypatch.setattr(module, "_PAUSE_S", 3_600.0)
    await cluster.quotas.set(OF_ALICE, m.Limits(size_bytes=1 << 30))
    async with cluster.client(ordered_close=True) as one:
        await leased(one)
        await one.own(ROOT_INODE)
        await one.write_file(b"older", data := b"large" * 10_000)
        await one.pending.commit_closed()
        handle, _ = await one.open(b"older", os.O_WRONLY | os.O_APPEND)
        await one.vfs.files.write(handle, 0, data)
        await one.close(handle)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"removed", 0o777)
        await one.vfs.rmdir(ROOT, ROOT_INODE, b"removed")
        await one.pending.commit_closed()
        assert await one.read_file(b"older") == 2 * data


async def test_promised_files_beyond_any_overdraft_hold_up_no_other_user(cluster, monkeypatch):
    monkeypatch.setattr(quota, "OVERDRAFT_FILES", 1)
    monkeypatch.setattr(quota_leases, "TIGHT_FILES", -20)
    await cluster.quotas.set(OF_ALICE, m.Limits(files=2))
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await one.own(parent := await directory(one, b"d"))
        names = await fill(one, parent, ALICE)
        await directory(one, b"of another user")
        assert len(names) > 20
    await assert_all_there(cluster, parent, names)


async def set_trash(cluster):
    await cluster.leader.call(m.MUTATE, m.without_session(m.Op.SET_UPKEEP, m.Upkeep(trash_retention_ms=10**9)))


async def temporary(client, size_bytes, *, is_removed_first=True):
    """The handle of a synced file without a name."""
    _, handle = await client.make(b"temporary")
    await client.vfs.files.fsync(handle)
    if is_removed_first:
        await client.vfs.unlink(ROOT, ROOT_INODE, b"temporary")
    await client.vfs.files.write(handle, 0, bytes(size_bytes))
    await client.vfs.files.fsync(handle)
    if not is_removed_first:
        await client.vfs.unlink(ROOT, ROOT_INODE, b"temporary")
    return handle


@pytest.mark.long
@pytest.mark.parametrize("is_removed_first", [True, False], ids=["removed first", "written first"])
@pytest.mark.parametrize("has_trash", [False, True], ids=["no trash", "trash"])
async def test_temporary_files_count_until_their_close_and_no_longer(cluster, monkeypatch, has_trash, is_removed_first):
    monkeypatch.setattr("shoalfs.fs.meta.release_queue._DELAY_S", 600)
    await cluster.quotas.set(b"/", m.Limits(size_bytes=8 * MIB))
    if has_trash:
        await set_trash(cluster)
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        for _ in range(3):
            await one.close(await temporary(one, 5 * MIB, is_removed_first=is_removed_first))
        await temporary(one, 5 * MIB, is_removed_first=is_removed_first)
        with pytest.raises(PosixError, match="quota on the size"):
            await temporary(one, 5 * MIB, is_removed_first=is_removed_first)
        assert (await cluster.quotas.get(b"/")).usage.size_bytes == 5 * MIB


async def until_used(cluster, size_bytes):
    with trio.fail_after(60):
        while (await cluster.quotas.get(b"/")).usage.size_bytes != size_bytes:
            await trio.sleep(0.05)


async def test_file_in_the_trash_counts_while_a_session_reads_it(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leader.background_plan.COUNT_OPEN_MS", 0)
    await cluster.quotas.set(b"/", m.Limits(size_bytes=MIB))
    await set_trash(cluster)
    async with cluster.client() as one:
        await one.write_file(b"f", bytes(1_000))
        await one.vfs.files.open(ROOT, (await one.vfs.lookup(ROOT, ROOT_INODE, b"f")).ino, os.O_RDONLY)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        await until_used(cluster, 1_000)
        await cluster.stop_mds()
        await cluster.start_mds()
    await until_used(cluster, 0)


async def test_link_is_a_step_within_a_quota_tree_and_refused_across(cluster):
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        free, limited = await directory(one, b"free"), await directory(one, b"limited")
        below = await directory(one, b"below", limited)
        await cluster.quotas.set(b"/limited", m.Limits(size_bytes=1 << 40))
        for parent in (limited, below, free):
            await one.own(parent)
        ino, handle = await one.make(b"f", limited)
        await one.close(handle)
        steps = one.pending.counts.steps_made
        await one.vfs.link(ROOT, ino, below, b"second")
        assert one.pending.counts.steps_made == steps + 1
        with pytest.raises(PosixError, match="cannot cross"):
            await one.vfs.rename(ROOT, below, b"second", free, b"moved", 0)
        with pytest.raises(PosixError, match="cannot cross"):
            await one.vfs.link(ROOT, ino, free, b"third")


@pytest.mark.long
@pytest.mark.parametrize("how", ["is set", "replaces a quota"])
async def test_default_takes_the_leases_and_holds_for_a_user_without_files_after_a_restart(cluster, how):
    await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
    if how == "replaces a quota":
        await cluster.quotas.set(USERS, m.Limits(files=3))
        await cluster.quotas.set(OF_ALICE, m.Limits())
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await one.own(parent := await directory(one, b"d"))
        await (cluster.quotas.set(USERS, m.Limits(files=3)) if how == "is set" else cluster.quotas.remove(OF_ALICE))
        assert not one.metadata.has_write_lease(parent)
    await cluster.stop_mds()
    await cluster.start_mds()
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        await one.own(parent)
        names = await fill(one, parent, ALICE)
        await one.commits.commit_queue()
        status = await cluster.quotas.get(OF_ALICE)
        assert status.usage.files == len(names) == 3 + status.quota.overdraft_files < quota.OVERDRAFT_FILES
        assert not one.pending.losses
    await assert_all_there(cluster, parent, names)


async def test_rename_and_chown_under_leases_are_refused_at_the_call(cluster):
    async with cluster.client(ordered_names=True) as one:
        await leased(one)
        source, target = await directory(one, b"source"), await directory(one, b"target")
        ino, handle = await one.make(b"large", source)
        await one.vfs.files.write(handle, 0, bytes(2 * MIB))
        await one.close(handle)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(quota_leases, "TIGHT_BYTES", 0)
            await cluster.quotas.set(b"/target", m.Limits(size_bytes=MIB))
            await cluster.quotas.set(OF_ALICE, m.Limits(size_bytes=MIB))
            await one.own(source)
            await one.own(target)
            await one.metadata.request_write_lease(ino)
            with pytest.raises(PosixError, match="quota on the size of user 1000"):
                await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, uid=ALICE.uid))
            with pytest.raises(PosixError, match="quota on the size of directory"):
                await one.vfs.rename(ROOT, source, b"large", target, b"large", 0)


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["in place", "appended"])
async def test_a_write_beyond_the_credit_waits_and_fails_itself(cluster, flags):
    async with cluster.client() as one:
        await leased(one)
        _, handle = await one.make(b"f", flags=os.O_RDWR | flags)
        await cluster.quotas.set(b"/", m.Limits(size_bytes=5 * MIB + 100_000))
        for at in range(5):
            await one.vfs.files.write(handle, at * MIB, bytes(MIB))
            assert at or one.data_path.dirty_bytes, "it has not waited"
        with pytest.raises(PosixError, match="quota on the size"):
            await one.vfs.files.write(handle, 5 * MIB, bytes(MIB))
        await one.close(handle)
    assert (await cluster.quotas.get(b"/")).usage.size_bytes == 5 * MIB


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["in place", "appended"])
async def test_accepted_bytes_are_kept_when_another_mount_uses_up_the_quota_and_reads_them(cluster, flags):
    await cluster.quotas.set(b"/", m.Limits(size_bytes=5 * MIB))
    async with cluster.client() as one, cluster.client() as other:
        await leased(one, other)
        _, handle = await one.make(b"f", flags=os.O_RDWR | flags)
        await one.vfs.files.write(handle, 0, data := os.urandom(2 * MIB))
        await other.write_file(b"filler", bytes(5 * MIB))
        assert await other.read_file(b"f") == data
        with pytest.raises(PosixError, match="quota on the size"):
            await one.vfs.files.write(handle, 2 * MIB, b"more")
        await one.close(handle)
    assert (await cluster.quotas.get(b"/")).quota.overdraft_bytes == 2 * MIB


@pytest.fixture
def _small_credits(monkeypatch):
    for module in ("fs.data.reservation", "mds.leader.quota_leases"):
        monkeypatch.setattr(f"shoalfs.{module}.QUOTA_CREDIT_BYTES", MIB // 4)
    monkeypatch.setattr("shoalfs.mds.model.quota.OVERDRAFT_WITH_CREDIT_BYTES", MIB // 4)
    monkeypatch.setattr("shoalfs.fs.data.writeback._PERIOD_S", 600)
    monkeypatch.setattr("shoalfs.fs.data.account_credits._CREDIT_S", 600)


async def committed_file(client, name, parent=ROOT_INODE):
    """Its handle."""
    _, handle = await client.make(name, parent)
    await client.vfs.files.write(handle, 0, b"x")
    await client.vfs.files.fsync(handle)
    return handle


@pytest.mark.usefixtures("_small_credits")
@pytest.mark.parametrize("event", ["first quota", "lowered", "lowered by a new leader", "filled by a rename"])
async def test_bytes_under_a_large_credit_are_kept_when_the_room_is_gone(cluster, event):
    async with cluster.client() as one, cluster.client() as other:
        await leased(one, other)
        limited = await directory(one, b"d")
        if event != "first quota":
            await cluster.quotas.set(b"/d", m.Limits(size_bytes=12 * MIB))
        handle = await committed_file(one, b"f", limited)
        await one.vfs.files.write(handle, 0, data := os.urandom(MIB))
        assert one.data_path.dirty_bytes >= MIB
        if event == "lowered by a new leader":
            await cluster.stop_mds()
            await cluster.start_mds()
        if event == "filled by a rename":
            await other.write_file(b"filler", bytes(12 * MIB - 1))
            await other.vfs.rename(ROOT, ROOT_INODE, b"filler", limited, b"filler", 0)
        else:
            await cluster.quotas.set(b"/d", m.Limits(size_bytes=1))
        await one.close(handle)
        assert await other.read_file(b"f", limited) == data


@pytest.mark.usefixtures("_small_credits")
@pytest.mark.parametrize("why", ["little room", "soft limit", "moved", "given away", "expired"])
async def test_a_write_beyond_an_ordinary_credit_waits_without_ample_room(cluster, why, monkeypatch):
    if why == "expired":
        monkeypatch.setattr("shoalfs.fs.data.account_credits._CREDIT_S", 0)
    async with cluster.client() as one:
        await leased(one)
        limited = await directory(one, b"d")
        limits = m.Limits(soft_size_bytes=1) if why == "soft limit" else m.Limits(size_bytes=7 * MIB)
        await cluster.quotas.set(OF_ALICE if why == "given away" else b"/d", limits)
        ino, handle = await one.make(b"f", limited if why in ("little room", "soft limit") else ROOT_INODE)
        await one.vfs.files.write(handle, 0, bytes(2 * MIB))
        if why in ("moved", "given away"):
            assert one.data_path.dirty_bytes
            await one.vfs.files.fsync(handle)
        if why == "moved":
            await one.vfs.rename(ROOT, ROOT_INODE, b"f", limited, b"f", 0)
        if why == "given away":
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, uid=ALICE.uid))
        await one.vfs.files.write(handle, 2 * MIB, bytes(2 * MIB))
        assert not one.data_path.dirty_bytes


@pytest.mark.usefixtures("_small_credits")
async def test_a_stream_with_a_large_credit_leaves_other_files_their_ordinary_one(cluster):
    async with cluster.client() as one:
        await leased(one)
        limited = await directory(one, b"d")
        await cluster.quotas.set(b"/d", m.Limits(soft_size_bytes=1))
        log, shard = await committed_file(one, b"log", limited), await committed_file(one, b"shard")
        await one.vfs.files.write(shard, 0, bytes(4 * MIB))
        await one.vfs.files.write(log, 0, bytes(MIB // 8))
        assert one.data_path.dirty_bytes >= 4 * MIB + MIB // 8
        await one.vfs.files.write(log, MIB // 8, bytes(MIB // 4))
        assert one.data_path.dirty_bytes < 4 * MIB + MIB // 8


@pytest.mark.usefixtures("_small_credits")
async def test_a_large_credit_is_not_taken_if_accounts_change_before_its_reply(cluster, monkeypatch):
    async with cluster.client() as one:
        await leased(one)
        await cluster.quotas.set(OF_ALICE, m.Limits(size_bytes=MIB))
        of_file, credit = quota_leases.QuotaLeases.credit, quota_leases._Room.credit

        def overtaken(function):
            return lambda *arguments: one.data_path.reservation.accounts_changed() or function(*arguments)

        monkeypatch.setattr(quota_leases.QuotaLeases, "credit", overtaken(of_file))
        monkeypatch.setattr(quota_leases._Room, "credit", overtaken(credit))  # for its accounts
        await one.vfs.files.write(await committed_file(one, b"f"), 0, bytes(2 * MIB))
        assert not one.data_path.dirty_bytes


async def test_refused_write_without_a_lease_does_not_land_later(cluster):
    await cluster.quotas.set(b"/", m.Limits(size_bytes=10))
    async with cluster.client() as one:
        _, handle = await one.make(b"f")
        with pytest.raises(PosixError, match="quota on the size"):
            await one.vfs.files.write(handle, 0, b"more than ten bytes")
        await cluster.quotas.set(b"/", m.Limits(size_bytes=MIB))
        await one.close(handle)
        assert await one.read_file(b"f") == b""


async def far_from_its_limit(cluster, one):
    """A directory with a quota that is not tight yet."""
    await leased(one)
    await cluster.quotas.set(b"/", m.Limits(files=1_000_000))
    parent = await directory(one, b"d")
    await cluster.quotas.set(b"/d", m.Limits(files=quota_leases.TIGHT_FILES + 200))
    return parent


async def test_quota_that_gets_tight_takes_a_lease_that_came_without_names(cluster, monkeypatch):
    async with cluster.client(ordered_names=True) as one:
        parent = await far_from_its_limit(cluster, one)
        async with cluster.client() as other:
            beside = await directory(other, b"beside", parent)
        await one.vfs.lookup(ROOT, parent, b"beside")
        with one.cache.ask() as asking:
            reply = await one.metadata.read(m.LEASE_FREE, m.LeaseFree(one.metadata.session, (beside,), ()))
            assert reply.body.granted == (beside,)
            one.cache.learn_write(asking, beside)
        await one.own(parent)
        monkeypatch.setattr(quota_leases, "TIGHT_FILES", 1_000_000)
        await one.write_file(b"last", b"", parent)
        await one.commits.commit_queue()
        with trio.fail_after(10):
            while one.metadata.has_write_lease(beside):
                await trio.sleep(0.01)


@pytest.mark.parametrize("is_late", [False, True], ids=["for the quota", "the first is for another client"])
async def test_directories_that_are_born_one_in_another_do_not_outrun_the_recall(cluster, monkeypatch, is_late):
    """Each is born with a lease, before the leader knows that it would have to recall it."""
    async with cluster.client(ordered_names=True) as one:
        parent = await far_from_its_limit(cluster, one)
        await one.own(parent)
        await one.commits.commit_queue()
        monkeypatch.setattr(quota_leases, "TIGHT_FILES", 1_000_000)
        if is_late:
            top, handle = parent, one.pending.handle_write_back
            one.pending.handle_write_back = lambda request: handle(
                replace(request, may_be_for_quota=False) if request.ino == top else request
            )
        for _ in range(200):
            steps = one.pending.counts.steps_made
            parent = (await one.vfs.mkdir(ROOT, parent, b"deeper", 0o777)).ino
            if one.pending.counts.steps_made == steps:
                return
            await trio.sleep(0.002)
        raise AssertionError("the leader was never asked")


@pytest.mark.parametrize("has_quota", [False, True])
async def test_recall_for_another_client_leaves_new_subdirectories_their_leases(cluster, monkeypatch, has_quota):
    if has_quota:
        await cluster.quotas.set(b"/", m.Limits(1 << 42, 10**7))
    monkeypatch.setattr(queue_sender, "_PAUSE_S", 600.0)
    monkeypatch.setattr(directory_leases, "_IDLE_S", 600.0)
    monkeypatch.setattr(directory_leases, "_BUSY_S", 600.0)
    async with cluster.client(ordered_names=True) as one, cluster.client() as two:
        await leased(one, two)
        parent = await directory(one, b"d")
        await one.own(parent)
        born = [(await one.vfs.mkdir(ROOT, parent, b"%d" % number, 0o777)).ino for number in range(5)]
        await two.vfs.mkdir(ROOT, parent, b"other", 0o777)
        sent = counted(one)
        for ino in born:
            await one.vfs.symlink(ROOT, ino, b"link", b"target")
        assert set(sent) <= {"mds.renew", "mds.release", "mds.report_load"}


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["in place", "appended"])
@pytest.mark.parametrize("account", [b"/d", OF_ALICE], ids=["directory", "user"])
async def test_write_that_does_not_fit_a_full_quota_fails_itself(cluster, account, flags):
    async with cluster.client() as one:
        await leased(one)
        parent = await directory(one, b"d")
        await cluster.quotas.set(account, m.Limits(size_bytes=10))
        made, handle, _ = await one.vfs.create(ALICE, parent, b"f", 0o644, os.O_WRONLY | os.O_CREAT | flags)
        await one.vfs.files.write(handle, 0, b"0123456789")
        with pytest.raises(PosixError) as refusal:
            await one.vfs.files.write(handle, 10, b"x")
        assert refusal.value.errno == errno.EDQUOT
        second, _ = await one.vfs.files.open(ALICE, made.ino, os.O_WRONLY)
        assert not one.metadata.has_write_lease(made.ino)
        await cluster.quotas.set(account, m.Limits(size_bytes=1 << 30, files=1))
        await one.close(second)
        await one.close(handle)
        handle, _ = await one.vfs.files.open(ALICE, made.ino, os.O_WRONLY)
        await one.vfs.files.write(handle, 10, b"x")
        assert one.metadata.has_write_lease(made.ino), "a limit on files does not slow writes down"
        await one.close(handle)
