"""As step_world.py, with programs that save files in two directories: most stay in the native extension until their
commit, with their renames and modes. And directed histories of that."""

from collections.abc import Awaitable, Callable

import trio

from sim.leases.file_mount import FileMount
from sim.names.directed_steps import _begin, _hold_back
from sim.names.name_world import LARGE
from sim.names.step_trees import Node
from sim.names.step_world import NAMES, Changer, EagerStepWorld, Looker, StepWorld

_NAMES = (*NAMES, *(b"%d" % number for number in range(12)))


class Saver(Changer):
    async def plant(self) -> Node:
        top = await super().plant()
        await self.mkdir(top, b"directory")
        return top

    async def _change(self) -> None:
        now, chance = self.tree.now, self.chance
        directory = self.tree.top if chance.random() < 0.8 else self._directory()
        free = [name for name in _NAMES if (directory, name) not in now.names]
        files = [place for place, node in now.names.items() if not node.is_dir]
        draw = chance.random()
        if len(free) < 4:
            await self.remove(*chance.choice([place for place in files if place[0] is directory]))
        elif draw < 0.45 or not files:
            await self.create(directory, chance.choice(free))
        elif draw < 0.75:
            await self.rename(*chance.choice(files[-3:]), directory, chance.choice(free))
        elif draw < 0.9:
            await self.chmod(now.names[chance.choice(files[-3:])])
        elif draw < 0.95:
            await self.link(now.names[chance.choice(files[-3:])], directory, chance.choice(free))
        else:
            await self.remove(*chance.choice(files[-3:]))
        queued = self.mount.pending._native.files._of
        self.world.counts["versions"] += any(len(entries) > 1 for entries in queued.values())
        self.mount.queue.check()


class SavingWorld(EagerStepWorld):
    def changer(self, mount: FileMount) -> Changer:
        return Saver(mount)


Script = Callable[[StepWorld], Awaitable[None]]
DIRECTED: dict[str, Script] = {}


def directed(script: Script) -> Script:
    DIRECTED[script.__name__] = script
    return script


async def _saved(world: StepWorld, data: bytes = b"data") -> tuple[Changer, Looker, Node, list[Node]]:
    """The extension has six files, each of which was renamed when the next one was closed."""
    changer, looker, top = await _begin(world)
    await changer.create(top, b"first")
    await trio.sleep(0.3)  # until the extension has the directory, and inode numbers
    await changer.sync()
    files = [await changer.create(top, b"draft0", data)]
    for number in range(1, 6):
        files.append(await changer.create(top, b"draft%d" % (number % 2), data))
        await changer.rename(top, b"draft%d" % (1 - number % 2), top, b"%d" % number)
    assert {file.ino for file in files} == changer.mount.compiled.made.keys()
    return changer, looker, top, files


async def _commit(changer: Changer) -> None:
    """Unlike an fsync of the directory, this adopts nothing."""
    await changer.mount.pending.commit_closed()
    changer.world._note_truth()


@directed
async def a_step_follows_saved_files(world: StepWorld) -> None:
    changer, _, top, files = await _saved(world)
    await changer.mkdir(top, b"done")
    await changer.stat(changer.tree, top)
    assert len(changer.mount.compiled.made) == len(files)
    changer.mount.session.steps_max = 1
    await _commit(changer)
    await changer.stat(changer.tree, top)


@directed
async def a_step_stays_behind_a_batch_of_saved_files(world: StepWorld) -> None:
    changer, _, top, _ = await _saved(world)
    go = _hold_back(changer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_commit, changer)
        await trio.sleep(0.01)
        await changer.mkdir(top, b"done")
        go.set()
    await changer.stat(changer.tree, top)
    await changer.look(changer.tree, top, b"3")
    await changer.sync()


@directed
async def a_file_changes_while_its_batch_is_on_its_way(world: StepWorld) -> None:
    changer, looker, top, files = await _saved(world, LARGE)
    go = _hold_back(changer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_commit, changer)
        await trio.sleep(0.1)
        await changer.chmod(files[0])
        await changer.rename(top, b"2", top, b"last")
        await changer.remove(top, b"3")
        go.set()
    for program in (changer, looker):
        await program.stat(changer.tree, files[0])
        await program.look(changer.tree, top, b"last")
        await program.stat(changer.tree, top)


@directed
async def another_mount_looks_for_a_saved_file(world: StepWorld) -> None:
    changer, looker, top, _ = await _saved(world)
    await looker.look(changer.tree, top, b"5")
    await looker.stat(changer.tree, top)


@directed
async def a_name_is_looked_up_at_the_leader(world: StepWorld) -> None:
    """The leader has the file under its first name, and the mount has evicted the names of the directory."""
    changer, _, top, _ = await _saved(world)
    session, go = changer.mount.session, trio.Event()
    take_steps = session.take_steps

    async def answered_late(*arguments):
        reply = await take_steps(*arguments)
        await go.wait()
        return reply

    session.take_steps = answered_late
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_commit, changer)
        await trio.sleep(0.1)
        await changer.rename(top, b"draft1", top, b"last")
        changer.mount.cache._forget_names(top.ino)
        changer.mount.compiled.granted[top.ino].names.add(b"draft1")  # as when it is crowded: Python gets the lookup
        nursery.start_soon(changer.look, changer.tree, top, b"draft1")
        await trio.sleep(0.1)
        go.set()
