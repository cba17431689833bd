"""Histories with a kill at a moment that random ones seldom hit."""

import os

import pytest
import trio

from harness.in_process.settings import settings_of
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from sim.broken import Broken
from sim.hunt import searches_for
from sim.mapped.mapped_world import MappingMount
from sim.takeovers.held_mount import HeldMount, Process
from sim.takeovers.takeover_world import TakeoverWorld
from sim.world import run_world

DATA = b"large" * 6_000  # more than fits into an inode


async def _save(to: Process, directory: int) -> int:
    inode, number, _ = await to.vfs.create(ROOT, directory, b"file", 0o644, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    await to.files.write(number, 0, DATA)
    await to.files.flush(number)
    await to.release(number, inode.ino)
    return inode.ino


async def a_step_follows_a_create_whose_reply_is_late(world: TakeoverWorld) -> None:
    """The successor commits the file's bytes again, in the place of its close."""
    world.held = held = HeldMount(world, settings_of(clock=trio.current_time, ordered_names=True, ordered_close=True))
    world.other = MappingMount(world, 0)
    async with world.running():
        directory = (await held.call(lambda to: to.vfs.mkdir(ROOT, 1, b"directory", 0o755))).ino
        await trio.sleep(0.3)
        session, applied = held.serving.files._session, trio.Event()
        take_steps = session.take_steps

        async def unanswered(*arguments):
            await take_steps(*arguments)
            applied.set()
            await trio.sleep_forever()

        session.take_steps = unanswered
        ino = await held.call(lambda to: _save(to, directory), is_recorded=False)
        with trio.fail_after(1):
            await applied.wait()
            await held.call(lambda to: to.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600)))
        held.kill()
        with trio.move_on_after(5) as waiting:
            inode = await held.call(lambda to: to.vfs.attributes.getattr(ino), is_recorded=False)
        if waiting.cancelled_caught:
            raise Broken("the successor does not serve")
        assert inode.mode & 0o777 == 0o600
        assert await world.other.client.read_file(b"file", directory) == DATA
        assert (await world.other.client.vfs.attributes.getattr(ino)).mode == inode.mode


@pytest.mark.long
def test_a_close_does_not_wait_for_the_steps_behind_it():
    run_world(TakeoverWorld, 0, a_step_follows_a_create_whose_reply_is_late)


def a_close_waits_for_the_steps_behind_it(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Commits, "_last_step_for", lambda self, request: self._queue.last_step_on(self._read_by(request)))


@searches_for(a_close_waits_for_the_steps_behind_it)
def test_a_close_that_waits_for_them_is_found(monkeypatch: pytest.MonkeyPatch):
    a_close_waits_for_the_steps_behind_it(monkeypatch)
    with pytest.raises(Broken, match="does not serve"):
        run_world(TakeoverWorld, 0, a_step_follows_a_create_whose_reply_is_late)
