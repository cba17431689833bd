"""Directed histories for slow_world.py, in which many calls want the same file."""

from contextlib import suppress

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import CREDITS_DEFAULT, SLOTS_PER_SESSION
from sim.slow.slow_world import FAR, Program, SlowWorld, stand_by


async def _noted(call, *arguments) -> None:
    with suppress(ShoalError):  # the checker sees it
        await call(*arguments)


async def wait_in_a_crowd(world: SlowWorld) -> None:
    """More calls wait for a dead mount than a connection has credits, or a session slots."""
    dead, crowded, _ = world.mounts
    world.lossy.add(dead.number)
    for name in ("held", "own1", "unseen"):
        await world.make(name)
    await Program(dead).set("held")
    dead.line.cut()
    async with trio.open_nursery() as nursery:
        for _ in range(max(CREDITS_DEFAULT, SLOTS_PER_SESSION) + 10):
            nursery.start_soon(_noted, Program(crowded).set_times, "held")
            nursery.start_soon(_noted, Program(crowded).get, "held")
        await trio.sleep(2.2)  # each has been tried once
        bystander = Program(crowded)
        with suppress(ShoalError), bystander.call("own", "unseen"):
            await stand_by(bystander)
            await bystander.get("unseen")


async def outgrow_a_contended_inode(world: SlowWorld) -> None:
    """Two mounts overwrite a small file without a pause, and the third writes far behind its end."""

    async def overwrite(program: Program) -> None:
        while not world.is_quiet:
            await program.set("file")
            await trio.sleep(0.002)

    await world.make("file", bytes(8))
    async with trio.open_nursery() as nursery:
        for mount in world.mounts[1:] * 2:
            nursery.start_soon(overwrite, Program(mount))
        await trio.sleep(0.3)
        with trio.move_on_after(3):
            await _noted((grower := Program(world.mounts[0])).set, "file", FAR)
            await _noted(grower.sync, "file")
        world.is_quiet = True
