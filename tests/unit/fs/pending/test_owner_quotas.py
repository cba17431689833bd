"""Quotas of users and groups with ample room: changes take the same routes as without a quota, and limits hold."""

import os

import pytest
import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import MIB
from shoalfs.base.method import Nothing
from shoalfs.base.versions import DEFAULT_QUOTAS
from shoalfs.mds import messages as m
from shoalfs.mds.leader.quota_leases import QuotaLeases
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending import test_quota_leases
from unit.fs.pending.test_quota_leases import ALICE, OF_ALICE, USERS, directory

cluster = test_quota_leases.cluster

BOB = m.Credentials(1001, 1001, is_checked=True)
AMPLE = m.Limits(1 << 42, 10**7)
NAMES = [b"f%d" % number for number in range(30)]


async def write(client, parent, name, size_bytes, who=ALICE):
    inode, handle, _ = await client.vfs.create(who, parent, name, 0o644, os.O_WRONLY | os.O_CREAT)
    try:
        await client.vfs.files.write(handle, 0, bytes(size_bytes))
    finally:
        await client.close(handle)
    return inode.ino


async def two_directories(client):
    await leased(client)
    made = await directory(client, b"a"), await directory(client, b"b")
    for ino in made:
        await client.own(ino)
    return made


async def entries(cluster, client):
    """How many the log has, once the client has committed everything."""
    await client.commits.commit_queue()
    return dict((await cluster.leader.call(m.STATUS, Nothing())).body.counters)["entries"]


@pytest.mark.parametrize("has_default", [False, True])
async def test_creates_links_moves_and_removals_share_log_entries(cluster, has_default):
    if has_default:
        await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        before = await entries(cluster, one)
        inos = [await write(one, a, name, 100) for name in NAMES]
        await one.commits.commit_queue()
        for ino, name in zip(inos, NAMES, strict=True):
            await one.vfs.link(ALICE, ino, b, b"link of " + name)
            await one.vfs.rename(ALICE, a, name, b, name, 0)
            await one.vfs.unlink(ALICE, b, name)
        assert await entries(cluster, one) - before < len(NAMES) / 2
    assert (await cluster.quotas.get(OF_ALICE)).usage == m.Usage(100 * len(NAMES), len(NAMES))


async def test_large_new_files_of_one_owner_share_a_credit(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.data.reservation._LARGE_CREDIT_S", 600)
    asked, credit = [], QuotaLeases.credit
    monkeypatch.setattr(QuotaLeases, "credit", lambda *given: asked.append(given[2].uid) or credit(*given))
    await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        places = await two_directories(one)
        before = await entries(cluster, one)
        for number, name in enumerate(NAMES[:10]):
            await write(one, places[number % 2], name, 2 * MIB)
        assert await entries(cluster, one) - before < 15, "one for each file"
        assert asked == [ALICE.uid]
        with trio.fail_after(10):
            while one.data_path.reservation._large:  # each file gives its copy up
                await trio.sleep(0.01)
        await cluster.quotas.set(USERS, m.Limits(21 * MIB))
        with pytest.raises(PosixError, match="quota on the size"):
            await write(one, places[0], b"too much", 2 * MIB)
    assert (await cluster.quotas.get(OF_ALICE)).usage.size_bytes == 20 * MIB


@pytest.mark.parametrize("limited", ["user", "directory"])
async def test_credit_is_not_shared_with_other_accounts(cluster, monkeypatch, limited):
    monkeypatch.setattr("shoalfs.fs.data.reservation._LARGE_CREDIT_S", 600)
    monkeypatch.setattr("shoalfs.mds.leader.quota_leases.TIGHT_BYTES", 0)
    await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        await cluster.quotas.set(m.Account(m.AccountKind.USER, BOB.uid) if limited == "user" else b"/b", m.Limits(MIB))
        await one.own(a)
        await one.own(b)
        await write(one, a, b"fits", 2 * MIB)
        with pytest.raises(PosixError, match="quota on the size"):
            await write(one, b, b"does not", 2 * MIB, BOB if limited == "user" else ALICE)


async def test_first_quota_of_a_directory_ends_moves_without_the_leader(cluster):
    await cluster.quotas.set(USERS, AMPLE)
    await cluster.quotas.set(OF_ALICE, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        await write(one, a, b"f", 100)
        await cluster.quotas.set(b"/b", AMPLE)
        assert not one.metadata.has_write_lease(a)
        await one.own(a)
        await one.own(b)
        await one.commits.commit_queue()
        steps = one.pending.counts.steps_made
        await one.vfs.rename(ALICE, a, b"f", b, b"f", 0)
        assert one.pending.counts.steps_made == steps


async def test_mount_of_an_older_cluster_leaves_moves_to_the_leader(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leader.quota_leases.DEFAULT_QUOTAS", DEFAULT_QUOTAS._replace(version=1_000))
    await cluster.quotas.set(OF_ALICE, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        await two_directories(one)
        assert one.cache.has_directory_quotas
