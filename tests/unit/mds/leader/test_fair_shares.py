"""Shares of a leader whose log takes a time in proportion to the steps, in virtual time; and of real mounts."""

from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leader.fair_shares import (
    BATCHES_COST,
    BULK_COST,
    PERIOD_S,
    REQUEST_COST,
    STEP_COST,
    TURN_COST_MIN,
    FairShares,
)
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model.step import PACKED_FILES_PER_STEP
from shoalfs.mds.query.stored_replies import StoredMutated
from shoalfs.transport.rpc.service import Call, Service
from unit.fs.meta.test_metadata_cache import leased

COST_S = 0.0002


class Leader:
    """Also stands in for its GroupCommit. It works in the order of arrival, and ``sync_s`` takes none of its time."""

    def __init__(self, nursery, sync_s):
        self.nursery, self.sync_s, self.service, self.thread = nursery, sync_s, Service(), trio.StrictFIFOLock()
        self.entries, self.begun, self.costs, self.recalled, self.busy_s = 0, [], Counter(), [], 0
        self.service.add(m.MUTATE, self.mutate)
        self.service.add(m.RENEW, self.mutate)
        coherence = SimpleNamespace(recalls=SimpleNamespace(awaited=lambda: self.recalled))
        state = SimpleNamespace(batch_cost_max=0, coherence=coherence)
        self.shares = FairShares(self.service, state, self, lambda: self.busy_s)
        nursery.start_soon(self.shares.run)

    @property
    def is_idle(self):
        return not self.begun

    async def mutate(self, call, request, payload):
        cost = REQUEST_COST + STEP_COST * request.commands[0].seq
        self.begun.append(call.connection)
        if self.sync_s:
            await trio.sleep(self.sync_s)
        async with self.thread:
            await trio.sleep(cost * COST_S)
        self.begun.remove(call.connection)
        self.costs[call.connection] += cost
        self.busy_s += cost * COST_S
        self.entries += self.is_idle
        return StoredMutated(0, ())

    async def send(self, client, steps, *, are_packed=False):
        run = m.Step(m.NEW_FILES, msgspec.Raw(msgspec.msgpack.encode((steps, b""))), 1)
        batch = m.Steps((run,) if are_packed else (m.Step(0, msgspec.Raw(b"\0"), 1),) * steps)
        command = m.command_of(m.Op.STEPS, batch, seq=steps // (PACKED_FILES_PER_STEP if are_packed else 1))
        call = Call(None, trio.current_time(), 60, client)
        return await self.service.handlers[m.MUTATE.number](call, m.Mutate(1, (command,)), b"")

    async def repeat(self, client, steps, pause_s=0):
        steps_max = 0
        while True:
            steps_max = (await self.send(client, min(steps, steps_max or steps))).steps_max
            if pause_s:
                await trio.sleep(pause_s)


@asynccontextmanager
async def flooded(sync_s=0):
    async with trio.open_nursery() as nursery:
        leader = Leader(nursery, sync_s)
        for client, threads, steps in (("threads", 24, 4), ("batches", 1, 128), ("few", 3, 4)):
            for _ in range(threads):
                nursery.start_soon(leader.repeat, client, steps)
        nursery.start_soon(leader.repeat, "quiet", 1, 0.1)
        await trio.sleep(2)
        leader.costs.clear()
        yield leader
        nursery.cancel_scope.cancel()


async def test_threads_and_batches_buy_no_more(autojump_clock):
    async with flooded() as leader:
        await trio.sleep(2)
        for client in ("threads", "batches", "few"):
            assert leader.costs[client] * COST_S == pytest.approx(2 / 3, rel=0.1)


async def test_light_client_waits_for_one_turn_and_a_renewal_for_none(autojump_clock):
    longest_turn = TURN_COST_MIN + BULK_COST
    async with flooded() as leader:
        for _ in range(10):
            with trio.fail_after((longest_turn + 6 * STEP_COST) * COST_S):  # the others have 236 steps outstanding
                await leader.send("new", 1)
            await trio.sleep(0.05)
        assert leader.service.handlers[m.RENEW.number] == leader.mutate


async def test_batches_of_packed_files_are_cut_less(autojump_clock):
    async with flooded() as leader:
        singles, files = [(await leader.send("batches", 128, are_packed=each)).steps_max for each in (False, True)]
        assert singles == BULK_COST // STEP_COST
        assert 3 * singles < files <= PACKED_FILES_PER_STEP * singles


async def test_client_that_owes_a_recall_waits_for_no_turn(autojump_clock):
    async with flooded() as leader:
        assert leader.begun.count("threads") < 4
        leader.recalled.append("threads")
        leader.nursery.start_soon(leader.send, "new", 1)
        await trio.sleep(COST_S / 2)
        assert leader.begun.count("threads") == 24
        assert (await leader.send("threads", 100)).steps_max == 0


async def test_turns_do_not_leave_the_leader_idle_behind_a_slow_disk(autojump_clock):
    async with flooded(sync_s=0.02) as leader:
        await trio.sleep(3)
        assert leader.costs.total() * COST_S > 0.7 * 3


async def test_nothing_waits_once_the_flood_has_ended(autojump_clock):
    async with flooded() as leader:
        held = leader.service.counters["requests_held"]
    assert held
    assert not leader.shares._waiting
    assert not leader.shares._queue.items
    await trio.sleep(3)
    assert (await leader.send("threads", 100)).steps_max == 0
    assert leader.service.counters["requests_held"] == held


async def test_a_mount_sends_short_batches_beside_another(tmp_path):
    async with (
        world(tmp_path, chunkservers=1, replicas=1) as cluster,
        cluster.client(ordered_names=True) as flood,
        cluster.client() as other,
    ):
        await leased(flood, other)
        await flood.own(ROOT_INODE)
        directory, made = (await flood.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino, 0
        with trio.fail_after(100 * PERIOD_S):
            while flood.session.steps_max != BATCHES_COST // STEP_COST:
                await other.session.read(m.ACCESS, m.Access(ROOT, ROOT_INODE, 0))
                for _ in range(100):
                    await flood.vfs.symlink(ROOT, directory, b"%d" % (made := made + 1), b"target")
                await flood.pending.commit_closed()
        batches = flood.sender.batches
        for _ in range(100):
            await flood.vfs.symlink(ROOT, directory, b"%d" % (made := made + 1), b"target")
        await flood.pending.commit_closed()
        assert flood.sender.batches - batches >= 2
        assert (await other.vfs.attributes.getattr(directory)).size_bytes == made
