"""Changes that the leader does with several commands, through a mount: each is complete when its call returns."""

import errno
import os
from functools import partial

import pytest
import trio

from harness.in_process.metadata import bounded
from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.vfs import trimming
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.leader.background_plan import BackgroundPlan
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

RECORD, RECORDS = 2_000, 20
OLD, NEW = b"o" * RECORD * RECORDS, b"n" * RECORD * RECORDS
TRIM_FILES = BackgroundPlan.trim_files


@pytest.fixture
def small_commands(monkeypatch):
    """A command removes three extents, and the leader leaves those that a truncation has cut off."""
    monkeypatch.setattr(BackgroundPlan, "trim_files", lambda _: iter(()))
    with bounded(3):
        yield


@pytest.fixture
async def cluster(tmp_path, small_commands):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


async def make_ragged(vfs, name):
    """A file with the bytes OLD in two extents for each record. Returns its inode and an open handle."""
    inode, number, _ = await vfs.create(ROOT, ROOT_INODE, name, 0o644, os.O_RDWR)
    await vfs.files.write(number, 0, OLD)
    await vfs.files.fsync(number)
    for at in range(0, len(OLD), RECORD):
        await vfs.files.write(number, at, b"oo")
    await vfs.files.fsync(number)
    return inode.ino, number


@pytest.mark.parametrize("flags", [0, os.O_SYNC], ids=["kept", "synced"])
async def test_an_append_after_a_truncation_keeps_its_first_bytes(cluster, flags):
    async with cluster.client() as one, cluster.client() as other:
        ino, _ = await make_ragged(one.vfs, b"f")
        number, _ = await one.open(b"f", os.O_WRONLY | os.O_APPEND | flags)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=RECORD))
        await one.vfs.files.write(number, RECORD, NEW)
        await one.vfs.files.fsync(number)
        assert await other.read_file(b"f") == OLD[:RECORD] + NEW


async def limit(cluster, size_bytes, kind=m.AccountKind.DIRECTORY, number=ROOT_INODE):
    async with open_network(cluster.carriers, Hello(cluster_id=b"", role=m.ADMIN, name="test")) as network:
        quotas = QuotaClient(LeaderFinder(network, (MDS,), 30_000))
        await quotas.set(m.Account(kind, number), m.Limits(size_bytes=size_bytes))


@pytest.mark.parametrize("way", ["clone", "allocate"])
async def test_extents_that_were_cut_off_do_not_keep_a_file_from_fitting_its_quota(cluster, way):
    async with cluster.client() as one:
        source = await one.write_file(b"source", NEW)
        ino, _ = await make_ragged(one.vfs, b"f")
        await limit(cluster, 2 * len(OLD) + RECORD)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=0))
        if way == "clone":
            assert await one.data_path.find(ino).clone(m.CloneRange(source, ino, 0, 0, len(NEW))) == len(NEW)
        else:
            await one.data_path.find(ino).allocate(m.Allocate(ino, 0, len(NEW)))
        assert await one.read_file(b"f") == (NEW if way == "clone" else bytes(len(NEW)))


async def test_an_allocation_beyond_a_quota_is_refused_after_the_trimming_and_leaves_the_size(cluster):
    async with cluster.client() as one:
        ino, _ = await make_ragged(one.vfs, b"f")
        await limit(cluster, len(OLD))
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=0))
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.EDQUOT):
            await one.data_path.find(ino).allocate(m.Allocate(ino, RECORD, len(OLD) + 1))
        assert (await one.vfs.attributes.getattr(ino)).size_bytes == 0


async def move_into_a_quota(cluster, one, way, size_bytes):
    """Truncate a ragged file to one record. Returns the call that moves it into an account with this limit."""
    ino, number = await make_ragged(one.vfs, b"f")
    team = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"team", 0o755)).ino
    if way == "exchange":
        await one.write_file(b"g", b"", team)
    await one.vfs.files.fsync(number)
    await limit(cluster, size_bytes, *((m.AccountKind.USER, 7) if way == "chown" else (m.AccountKind.DIRECTORY, team)))
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=RECORD))
    return {
        "chown": partial(one.vfs.attributes.setattr, m.SetAttr(ROOT, ino, uid=7)),
        "rename": partial(one.vfs.rename, ROOT, ROOT_INODE, b"f", team, b"g", 0),
        "exchange": partial(one.vfs.rename, ROOT, team, b"g", ROOT_INODE, b"f", m.RenameFlags.EXCHANGE),
    }[way]


@pytest.fixture(params=["chown", "rename", "exchange"])
def way(request):
    return request.param


@pytest.mark.long
async def test_a_truncated_file_moves_into_a_quota_that_it_fits(cluster, monkeypatch, way):
    async with cluster.client(ordered_names=False) as one:
        move = await move_into_a_quota(cluster, one, way, RECORD)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(move)
                await trio.sleep(0.1)
                monkeypatch.setattr(BackgroundPlan, "trim_files", TRIM_FILES)


@pytest.mark.parametrize("is_trimmed", [True, False], ids=["too large", "never trimmed"])
async def test_a_truncated_file_that_does_not_fit_is_refused(cluster, monkeypatch, is_trimmed):
    async with cluster.client(ordered_names=False) as one:
        move = await move_into_a_quota(cluster, one, "rename", RECORD - is_trimmed)
        if is_trimmed:
            monkeypatch.setattr(BackgroundPlan, "trim_files", TRIM_FILES)
        else:
            monkeypatch.setattr(trimming, "TRIM_WAIT_S", 0.1)
        with trio.fail_after(20), pytest.raises(PosixError, check=lambda error: error.errno == errno.EDQUOT):
            await move()
