"""Directed histories of name_world.py, each named after the mistake of planted_names.py that it finds. Chance meets
what these take in one history of a hundred, and in another one after each change of the code."""

import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from shoalfs.base.errors import ShoalError
from sim.broken import Broken
from sim.names.name_world import LARGE, NameProgram, NameWorld
from sim.world import TTL_S

Script = Callable[[NameWorld], Awaitable[None]]
DIRECTED: dict[str, Script] = {}


def directed(script: Script) -> Script:
    DIRECTED[script.__name__] = script
    return script


async def _granted(world: NameWorld) -> NameProgram:
    """A program of the first mount, whose native extension may make files, and has none."""
    program = NameProgram(world.mounts[0], world)
    await program.fill()
    await trio.sleep(0.3)
    await program.fill()
    await program.mount.programs.fsyncdir(world.directory)
    await trio.sleep(0.3)
    assert world.directory in program.mount.compiled.granted
    return program


@directed
async def a_new_leader_is_not_told_of_what_the_compiled_part_made(world: NameWorld) -> None:
    maker = await _granted(world)
    await maker.make("a", may_close=False)
    assert maker.mount.compiled.made
    await trio.sleep(0.001)  # or the look would count as beside the create
    await world.replace_leader()
    await NameProgram(world.mounts[1], world).see("a")


@directed
async def a_sync_of_the_directory_forgets_the_compiled_part(world: NameWorld) -> None:
    """The file is still open, because every sync fetches the closed ones by itself."""
    maker = await _granted(world)
    await maker.make("a", may_close=False)
    assert maker.mount.compiled.made
    await maker.mount.programs.fsyncdir(world.directory)
    if world.calls[-1].told == math.inf:
        raise Broken(f"its directory was synced, and nobody was told: {world.calls[-1]}")


class EarlyCloseWorld(NameWorld):
    ordered_names = ordered_close = True


@directed
async def a_sync_of_the_directory_leaves_bytes_out(world: EarlyCloseWorld) -> None:
    """The file was open for so long that it was created without them."""
    programs = (await _granted(world)).mount.programs
    ino, number = await programs.create(world.directory, b"slow", os.O_RDWR)
    await trio.sleep(2.0)
    await programs.write(number, LARGE)
    await programs.close(number)
    await programs.fsyncdir(world.directory)
    world.filled([ino], len(LARGE))


WORLDS = {a_sync_of_the_directory_leaves_bytes_out: EarlyCloseWorld}
"""The others run in a NameWorld."""


@directed
async def the_compiled_part_makes_files_when_leases_are_over(world: NameWorld) -> None:
    maker = await _granted(world)

    async def make(name: str) -> None:
        with suppress(ShoalError):
            await maker.make(name, may_close=False)

    maker.mount.line.cut()
    async with trio.open_nursery() as nursery:
        for number in range(int(2 * TTL_S) + 4):  # a directory that is idle would be given back
            nursery.start_soon(make, f"busy{number}")
            await trio.sleep(0.5)
        await NameProgram(world.mounts[1], world).make("a", may_close=False)
        nursery.start_soon(make, "a")
        await trio.sleep(0.1)
        maker.mount.line.heal()


@directed
async def mutations_overtake_what_was_made(world: NameWorld) -> None:
    maker = await _granted(world)
    await maker.make("a", may_close=False)
    await trio.sleep(0.001)
    try:
        await maker._remove("a")
    except ShoalError as error:
        raise Broken(f"nothing broke, and yet: {error}") from error


@directed
async def files_are_made_where_names_are_not_all_known(world: NameWorld) -> None:
    maker = await _granted(world)
    await maker.make("a", may_close=False)
    await maker.mount.programs.fsyncdir(world.directory)
    maker.mount.cache.drop(names=[(world.directory, b"a")])  # as after a mutation that has failed
    await maker.make("a", may_close=False)


@directed
async def the_lease_is_given_beside_those_who_know_the_names(world: NameWorld) -> None:
    looker = NameProgram(world.mounts[1], world)
    await looker.see("a")
    maker = NameProgram(world.mounts[0], world)
    for number in range(8):  # enough for the lease, and too few for a recall of all names
        await maker.make(f"other{number}", may_close=False)
    await trio.sleep(0.3)
    assert maker.mount.metadata.has_write_lease(world.directory)
    await maker.make("a", may_close=False)
    await trio.sleep(0.001)
    await looker.see("a")
