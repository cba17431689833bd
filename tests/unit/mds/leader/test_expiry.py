"""The leader's expiry over real services: what clients have open or use stays, whatever they tell the leader."""

import os
import time
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.vfs_world import world
from shoalfs.base.errors import Overloaded
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.vfs.file_uses import FileUses
from shoalfs.mds import messages as m
from shoalfs.mds.leader import expiry
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import inode as inodes

pytestmark = pytest.mark.long

HOUR_NS = 3_600 * 10**9


class Leader:
    """The leader's Expiry. ``before_removal`` runs while the next removal is on its way."""

    def __init__(self, monkeypatch):
        self.before_removal = None
        self.passes = 0
        apply, one_pass, run = expiry.Expiry._apply, expiry.Expiry._pass, expiry.Expiry.run

        async def running(this):
            self.expiry, self.service = this, this._mutate.__self__
            await run(this)

        async def applied(this, coherence, commands):
            if commands[0].op == m.Op.EXPIRE_FILE and (hook := self.before_removal):
                self.before_removal = None
                await hook()
            await apply(this, coherence, commands)

        async def passed(this, *arguments):
            count = await one_pass(this, *arguments)
            self.passes += 1
            return count

        monkeypatch.setattr(expiry.Expiry, "_apply", applied)
        monkeypatch.setattr(expiry.Expiry, "_pass", passed)
        monkeypatch.setattr(expiry.Expiry, "run", running)
        monkeypatch.setattr(expiry, "SETTLE_S", 0.3)

    async def do(self, op, request):
        (outcome,) = (await self.expiry._mutate(m.without_session(op, request))).outcomes
        assert not outcome.code, outcome.text

    async def more_passes(self, count=2):
        wanted = self.passes + count
        await until(lambda: self.passes >= wanted)


async def until(is_done):
    with trio.fail_after(120):
        while not is_done():
            await trio.sleep(0.05)


@asynccontextmanager
async def site(tmp_path, monkeypatch, names, **options):
    """A directory with these files, which expires after a second from when ``begin`` is called."""
    leader = Leader(monkeypatch)
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False, **options) as cluster:
        async with cluster.client() as writer:
            leader.top = (await writer.vfs.mkdir(ROOT, ROOT_INODE, b"top", 0o755)).ino
            leader.inos = {name: await writer.write_file(name, b"data", leader.top) for name in names}
            await writer.commits.commit_queue()
        await leader.do(m.Op.SET_UPKEEP, m.Upkeep(trash_retention_ms=1_000_000))
        yield cluster, leader


async def begin(leader):
    await leader.do(m.Op.SET_SCRATCH_RULE, m.ScratchRule(leader.top, 1_000))


def stored(leader, name):
    with leader.expiry._store.read() as txn:
        return inodes.load(txn, leader.inos[name])


async def test_open_files_stay_also_unknown_ones_and_over_a_new_leader(tmp_path, monkeypatch):
    names = (b"cold", b"asked", b"leased", b"native")
    async with site(tmp_path, monkeypatch, names) as (cluster, leader), cluster.client() as client:
        await leader.do(m.Op.SET_UPKEEP, m.Upkeep(deletions_held=True))
        await begin(leader)
        await until(lambda: all(stored(leader, name).watched_ns for name in names))
        for name in (b"leased", b"native"):
            await client.read_file(name, leader.top)
            await client.releases.send_all()
            await client.releases.settle(leader.inos[name])
        assert client.compiled.open(leader.inos[b"native"]) is not None
        handles = [(await client.vfs.files.open(ROOT, leader.inos[name], os.O_RDONLY))[0] for name in names[1:3]]
        assert client.handles.registered == {leader.inos[b"asked"]}
        await leader.more_passes(8)
        assert stored(leader, b"cold").nlink
        await leader.do(m.Op.SET_UPKEEP, m.Upkeep(deletions_held=False))
        await until(lambda: not stored(leader, b"cold").nlink)
        await cluster.stop_mds()
        await cluster.start_mds()
        await leader.more_passes(3)
        assert all(stored(leader, name).nlink for name in names[1:])
        await client.close(handles[0])
        await until(lambda: not stored(leader, b"asked").nlink)


async def test_opens_and_closes_are_recorded_without_access_times(tmp_path, monkeypatch):
    async with site(tmp_path, monkeypatch, (b"f",)) as (cluster, leader):
        await leader.do(m.Op.SET_UPKEEP, m.Upkeep(deletions_held=True))
        await begin(leader)
        await until(lambda: stored(leader, b"f").watched_ns)
        async with cluster.client(notes_reads=False) as client:
            ino, first = leader.inos[b"f"], stored(leader, b"f")
            await until(lambda: client.session.use_ms)

            async def is_recorded(call):
                await leader.more_passes(3)
                before_ns = stored(leader, b"f").watched_ns
                result = await done if hasattr(done := call(), "__await__") else done
                await until(lambda: stored(leader, b"f").watched_ns > before_ns)
                return result

            number, _ = await is_recorded(lambda: client.vfs.files.open(ROOT, ino, os.O_RDONLY | os.O_NOATIME))
            await is_recorded(lambda: client.close(number))
            await client.releases.send_all()
            await client.releases.settle(ino)
            assert await is_recorded(lambda: client.compiled.open(ino)) is not None
            assert await is_recorded(lambda: client.compiled.release(ino))
        assert stored(leader, b"f") == replace(first, watched_ns=stored(leader, b"f").watched_ns)


async def test_file_that_is_opened_during_its_removal_comes_back(tmp_path, monkeypatch):
    async with site(tmp_path, monkeypatch, (b"f",)) as (cluster, leader), cluster.client() as client:
        leader.before_removal = lambda: client.vfs.files.open(ROOT, leader.inos[b"f"], os.O_RDONLY)
        before_ns = stored(leader, b"f").ctime_ns
        await begin(leader)
        await until(lambda: leader.before_removal is None)
        await leader.more_passes()
        assert stored(leader, b"f").ctime_ns > before_ns
        assert await client.read_file(b"f", leader.top) == b"data"


async def test_client_that_is_cut_off_keeps_what_it_could_have_open_and_its_session(tmp_path, monkeypatch):
    names = (b"cold", b"leased")
    async with (
        site(tmp_path, monkeypatch, names, session_ttl_ms=1_000) as (cluster, leader),
        cluster.client() as client,
    ):
        await leader.do(m.Op.SET_UPKEEP, m.Upkeep(deletions_held=True))
        await begin(leader)
        await until(lambda: all(stored(leader, name).watched_ns for name in names))
        await client.vfs.lookup(ROOT, leader.top, b"leased")
        sessions, session = leader.expiry._state.sessions, client.metadata.session
        with monkeypatch.context() as cut:
            cut.setattr(sessions, "renew", Mock(side_effect=Overloaded("cut off")))
            cut.setattr(leader.expiry._state.coherence.recalls, "_links", Unreachable())
            await until(lambda: session in sessions.silent)
            await leader.do(m.Op.SET_UPKEEP, m.Upkeep(deletions_held=False))
            await until(lambda: not stored(leader, b"cold").nlink)
            await leader.more_passes()
            assert stored(leader, b"leased").nlink
            assert sessions.accepts(session)
        await until(lambda: not stored(leader, b"leased").nlink)


async def test_files_that_arrive_after_the_clock_was_set_back_stay(tmp_path, monkeypatch):
    async with site(tmp_path, monkeypatch, ()) as (cluster, leader):
        await begin(leader)
        await leader.more_passes(10)
        leader.service._batcher.now_ns = leader.expiry._now_ns = lambda: time.time_ns() - HOUR_NS
        async with cluster.client(ordered_close=True) as client:
            await until(lambda: client.metadata.now_ns() < time.time_ns() - HOUR_NS // 2)
            monkeypatch.setattr(FileUses, "add", Mock())  # as if each had come before its file was committed
            for name in (b"%d" % number for number in range(8)):
                leader.inos[name] = await client.write_file(name, b"data", leader.top)
            await client.commits.commit_queue()
        await leader.more_passes(5)
        assert all(stored(leader, name).nlink for name in leader.inos)
        assert any(stored(leader, name).ctime_ns < time.time_ns() - HOUR_NS // 2 for name in leader.inos)


class Unreachable(dict):
    """The leader's connections to sessions, of which it learns none."""

    def __setitem__(self, session, link):
        pass
