"""Courtesy in the simulated world: silence alone costs a session nothing, others wait for it one TTL at most, and no
two sessions ever hold the same lock."""

import os
from contextlib import suppress

import pytest
import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.locks.service import LeaderLocks
from shoalfs.mds.query import scans
from sim.broken import Broken
from sim.hunt import hunt, searches_for
from sim.leases.file_mount import LOG, Running
from sim.leases.file_world import CAUSES, FileWorld
from sim.seeds import seeds
from sim.world import TTL_S, play, simulate

SLACK_S = 0.6  # a pass of the leader's background tasks, and a retry


class OutageWorld(FileWorld):
    """Its leader still hears the chunkservers while all mounts are cut off."""

    def __init__(self, seed):
        super().__init__(seed)
        self._switch = trio.Lock()

    async def _keep_targets_up(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super()._keep_targets_up)
            while True:
                for state in self.group.states.values():
                    state.sessions.hear(int(trio.current_time() * 1000))
                await trio.sleep(1.0)

    async def _break_more(self, chance, kind):
        """A switch restarts, and its ports return one after the other."""
        if kind == "outage":
            async with self._switch, trio.open_nursery() as nursery:
                long_s = chance.choice((1, 1.5, 3)) * TTL_S
                for mount in self.mounts:
                    nursery.start_soon(mount.hinder, "cut", long_s + 0.5 * TTL_S * chance.random())
                await trio.sleep(long_s + TTL_S)


def exclusive(world):
    return m.Lock(world.files["large"], True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 1)


def lives(world, session):
    with world.group.store.read() as txn:
        return session in dict(scans.sessions(txn))


class Holder:
    """A mount with a lock, and a write that it has not committed."""

    async def begin(self, world, mount):
        self.world, self.mount, self.session = world, mount, mount.session.session
        await mount.session.locks.set(exclusive(world))
        assert await mount.linux.lookup((ROOT_INODE, b"new")) is None
        self.call = world.begin(mount, ("small", 0), is_write=True)
        self.number = await mount.linux.open(world.files["small"], os.O_RDWR)
        await mount.linux.write(self.number, 0, self.call.value)
        self.call.ended = trio.current_time()
        assert self.call.committed > self.call.ended
        return self

    async def check_unharmed(self):
        await self.mount.linux.fsync(self.number)
        assert self.mount.session.session == self.session
        assert self.call.committed <= trio.current_time()
        assert await self.world.mounts[2].session.locks.test(exclusive(self.world))


async def read_file(world, mount):
    await mount.linux.read(await mount.linux.open(world.files["small"], os.O_RDONLY))


async def try_lock(world, mount):
    while await mount.session.locks.set(exclusive(world)):
        await trio.sleep(0.1)


async def wait_for_lock(world, mount):
    await mount.session.locks.wait(exclusive(world))


NEEDS = (read_file, try_lock, wait_for_lock)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["cut", "stop"])
def test_silent_mount_keeps_what_no_other_needs_and_misses_no_change(kind):
    async def script(world):
        holder = await Holder().begin(world, world.mounts[0])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(holder.mount.hinder, kind, 4 * TTL_S)
            with trio.fail_after(TTL_S + SLACK_S):
                await world.mounts[1].linux.create((ROOT_INODE, b"new"), os.O_RDWR)
        assert await holder.mount.linux.lookup((ROOT_INODE, b"new"))
        await holder.check_unharmed()

    play(OutageWorld, script)


@pytest.mark.parametrize("need", NEEDS)
@pytest.mark.parametrize(("after_s", "has_new_leader"), [(0, False), (2 * TTL_S, False), (0, True), (2 * TTL_S, True)])
@pytest.mark.long
def test_other_mount_waits_until_the_ttl_is_over_and_no_longer(need, after_s, has_new_leader):
    async def script(world):
        holder = await Holder().begin(world, world.mounts[0])
        holder.mount.line.cut()
        cut_at = trio.current_time()
        await trio.sleep(after_s)
        if has_new_leader:
            await world.replace_leader()
        assert lives(world, holder.session)
        with trio.fail_at(cut_at + max(TTL_S, after_s) + SLACK_S):
            await need(world, world.mounts[1])
        assert not lives(world, holder.session)
        assert holder.mount.metadata.left_s() == 0
        holder.mount.line.heal()
        with pytest.raises(ShoalError):
            await holder.mount.linux.fsync(holder.number)
        with suppress(ShoalError):
            await holder.mount.linux.close(holder.number)

    play(OutageWorld, script)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_first_mount_that_returns_from_an_outage_waits_for_the_others(has_new_leader):
    async def script(world):
        holder = await Holder().begin(world, world.mounts[0])
        for mount in world.mounts:
            mount.line.cut()
        if has_new_leader:
            await world.replace_leader()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_file, world, world.mounts[1])
            await trio.sleep(3 * TTL_S)
            for mount in world.mounts[1:]:
                mount.line.heal()
            await trio.sleep(TTL_S * 0.7)
            holder.mount.line.heal()
        await holder.check_unharmed()

    play(OutageWorld, script)


@pytest.mark.long
def test_new_leader_waits_for_a_mount_that_was_silent_and_has_returned():
    async def script(world):
        holder = await Holder().begin(world, world.mounts[0])
        await holder.mount.hinder("cut", 2 * TTL_S)
        while not holder.mount.metadata.left_s():
            await trio.sleep(0.001)
        holder.mount.line.cut()
        await world.replace_leader()
        await read_file(world, world.mounts[1])
        assert not holder.mount.metadata.left_s()
        holder.mount.kill()

    play(OutageWorld, script)


@pytest.mark.long
def test_silent_session_ends_with_the_courtesy():
    async def script(world):
        world.group.states[world.group.leader].sessions.courtesy_ms = 10_000
        holder = await Holder().begin(world, world.mounts[0])
        holder.mount.kill()
        await trio.sleep(TTL_S + 10 - SLACK_S)
        assert lives(world, holder.session)
        await trio.sleep(2 * SLACK_S)
        assert not lives(world, holder.session)

    play(OutageWorld, script)


# --- locks, whatever breaks ------------------------------------------------------------------------------------------


class Locking(Running):
    """Takes the lock now and then, and holds it long enough to fall silent with it."""

    async def _step(self):
        world, session = self.world, self.mount.session
        lock = m.Lock(world.files[LOG], True, id(self), 0, m.LOCK_END, m.LockKind.WRITE, 1)
        try:
            if self.chance.random() < 0.5:
                await session.locks.wait(lock)
            elif await session.locks.set(lock):
                return
            world.granted(self, session.session)
            await trio.sleep(self.chance.choice((0.1, 1.0, 2 * TTL_S)))
        finally:
            world.holders.pop(self, None)
        await session.locks.set(m.Lock(lock.ino, True, lock.owner, 0, m.LOCK_END, m.LockKind.UNLOCK, 1))


class LockWorld(OutageWorld):
    def __init__(self, seed):
        super().__init__(seed)
        self.holders = {}

    def program(self, mount):
        return Locking(mount)

    def granted(self, program, session):
        """A reply that a cut has delayed may be of a session that has ended since."""
        self.counts["granted"] += 1
        self.holders[program] = session
        if len(alive := [one for one in self.holders.values() if lives(self, one)]) > 1:
            raise Broken(f"the sessions {alive} hold the same lock at {trio.current_time():.4f}")


def lock_history(seed):
    return simulate(LockWorld, seed, 30.0, (*CAUSES, "mute", "outage"), calm_s=2.0)


@pytest.mark.parametrize("seed", seeds(3, quick=0))
def test_no_two_live_sessions_hold_a_lock_whatever_breaks(seed):
    assert lock_history(seed).counts["granted"] > 2


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_outages_of_all_mounts_cost_no_session(seed):
    counts = simulate(OutageWorld, seed, 16.0, ("outage",), calm_s=4.0).counts
    assert counts["outage"]
    assert not [what for what in counts if what.startswith("excused") or what[0].isupper()], counts


def a_silent_session_loses_its_locks_and_lives_on(patch):
    real = SessionTable.lapse

    def lapse(self, now_ms):
        found = real(self, now_ms)
        for table in tables:
            for session in found:
                table.ended(session)
        return found

    tables, lead = [], LeaderLocks.lead
    patch.setattr(LeaderLocks, "lead", lambda self, *rest: (tables.append(self), lead(self, *rest)))
    patch.setattr(SessionTable, "lapse", lapse)


@searches_for(a_silent_session_loses_its_locks_and_lives_on)
def test_a_lock_that_is_granted_beside_a_silent_holder_is_found(monkeypatch):
    a_silent_session_loses_its_locks_and_lives_on(monkeypatch)
    hunt("silent holder", lock_history, 25)
