"""Directed histories for slow_world.py: a session ends at each point at which a commit waits."""

from contextlib import suppress
from itertools import count

import trio

from shoalfs.base.errors import SessionGone, ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from sim.slow.slow_world import FAR, Program, SlowWorld


async def sync_inline_bytes(program, name):
    await program.set(name)
    await program.sync(name)


async def sync_a_chunk(program, name):
    await program.set(name, 0, FAR)
    await program.sync(name)


async def close_a_chunk(program, name):
    await program.set(name, 0, FAR)
    await program.sync(name, "close")


async def sync_an_append(program, name):
    await program.append(name, FAR)
    await program.sync(name)


async def count_under_a_lock(program, name):
    await program.add(name)


COMMITS = (sync_a_chunk, sync_inline_bytes, close_a_chunk, sync_an_append, count_under_a_lock)


class Waits:
    """Counts the beginnings and ends of the first mount's requests, uploads and
    waits for a chunk number. The one with the number ``chosen``
    lasts until ``meanwhile`` has returned."""

    def __init__(self, world: SlowWorld) -> None:
        self.chosen, self.seen, self.meanwhile = 0, 0, None
        mount = world.mounts[0]
        session, leader = mount.client.session, mount.client.session._leader
        session.chunk_sequence = self._counted(session.chunk_sequence)
        mount.servers.put, mount.servers.sync = self._counted(mount.servers.put), self._counted(mount.servers.sync)
        call, counted = leader.call, self._counted(leader.call)
        leader.call = lambda method, *rest: (call if method in (m.RENEW, m.RECLAIM_LOCKS) else counted)(method, *rest)

    def _counted(self, function):
        async def counted(*arguments, **more):
            await self._wait()
            result = await function(*arguments, **more)
            await self._wait()
            return result

        return counted

    async def _wait(self) -> None:
        self.seen += 1
        if self.seen == self.chosen:
            with trio.CancelScope(shield=True):
                await self.meanwhile()


async def lose_the_session_at_each_wait(commit, is_overwritten, world: SlowWorld) -> None:
    """``is_overwritten``: another mount does the same to the file before the first one goes on."""
    first, second, judge = world.mounts
    world.lossy.add(first.number)
    waits = Waits(world)

    async def end_session() -> None:
        session = first.client.session.session
        await world.evict_session(session)
        with suppress(SessionGone):
            await first.client.session.read(m.GETATTR, m.GetAttr(ROOT_INODE, session))
        assert first.client.session.session != session

    async def meanwhile() -> None:
        await end_session()
        if is_overwritten:
            other = Program(second)
            for _ in range(2):
                await commit(other, name)
            await other.close_all()

    waits.meanwhile = meanwhile
    for chosen in count(1):
        name = f"{'log' if commit is sync_an_append else 'file'}{chosen}"
        await world.make(name)
        if commit is sync_a_chunk:  # so that the file has to leave its inode
            await sync_inline_bytes(Program(judge), name)
        await end_session()  # the new one has no chunk numbers yet
        await trio.sleep(0.5)  # until it is renewed
        waits.chosen, waits.seen, program = chosen, 0, Program(first)
        with suppress(ShoalError):
            await commit(program, name)
        waits.chosen, is_last = 0, waits.seen < chosen
        await program.close_all()
        if commit is count_under_a_lock:
            await commit(Program(judge), name)
        if is_last:
            assert chosen > 4, "the commit has not waited"
            return await world.read_all(judge)
    raise AssertionError("count() never ends")
