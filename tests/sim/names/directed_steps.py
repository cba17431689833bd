"""Directed histories of step_world.py. In each the list is sent only when something asks for it, so that nothing is
right by the luck of a timer. All raise Broken."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from shoalfs.base.errors import PeerUnreachable, PosixError
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.ops.log_entry import encode_entry
from sim.broken import Broken
from sim.names.name_world import LARGE
from sim.names.step_trees import Node
from sim.names.step_world import Changer, Looker, StepWorld
from sim.world import TTL_S

Script = Callable[[StepWorld], Awaitable[None]]
DIRECTED: dict[str, Script] = {}
PAUSE_S = 1.5  # between batches: long, but a directory is not idle yet


def directed(script: Script) -> Script:
    DIRECTED[script.__name__] = script
    return script


async def _begin(world: StepWorld) -> tuple[Changer, Looker, Node]:
    """The first mount has the write lease of the top of a tree, and the second will look."""
    changer = Changer(world.mounts[0])
    top = await changer.plant()
    await _take(changer, top)
    return changer, Looker(world.mounts[1]), top


async def _take(changer: Changer, directory: Node) -> None:
    await trio.sleep(0.3)  # until a lease that was recalled is forgotten
    for _ in range(10):
        await changer.mkdir(directory, b"busy")
        await changer.remove(directory, b"busy")
    await changer.sync()
    assert changer.mount.metadata.has_write_lease(directory.ino)


def _has_steps(changer: Changer, count: int) -> None:
    assert changer.mount.queue.steps == count


async def _file_as_step(changer: Changer, directory: Node, name: bytes) -> Node:
    await trio.sleep(0.3)  # until the native extension has the directory, and inode numbers
    file = await changer.create(directory, name, b"data")
    changer.mount.compiled.give()
    assert file.ino in changer.mount.queue
    return file


def _hold_back(changer: Changer) -> trio.Event:
    """The batches of the mount stay on their way until the event is set. All else goes through."""
    session, go = changer.mount.session, trio.Event()
    real = session.take_steps

    async def take_steps(*arguments: Any) -> Any:
        await go.wait()
        return await real(*arguments)

    session.take_steps = take_steps
    return go


def _refusals(changer: Changer) -> list[str]:
    """Gets the text of each step that the leader refuses from now on."""
    session, refused = changer.mount.session, []
    real = session.take_steps

    async def take_steps(*arguments: Any) -> Any:
        reply = await real(*arguments)
        answers = [answer for answer in reply[0] if isinstance(answer, m.Stepped)]
        refused.extend(outcome.text for answer in answers for outcome in answer.outcomes if outcome.code)
        return reply

    session.take_steps = take_steps
    return refused


def _take_name(world: StepWorld, directory: Node, name: bytes) -> int:
    """Give the name to a new symlink without a recall, which no request does. Returns its inode."""
    changes = {
        m.Op.UNLINK: m.Unlink(ROOT, directory.ino, name),
        m.Op.SYMLINK: m.Symlink(ROOT, directory.ino, name, b"new"),
    }
    for seq, (op, request) in enumerate(changes.items(), 1):
        world.group.apply(encode_entry(1, [(world.mounts[1].session.session, m.command_of(op, request, 100, seq))]))
    return world.stored(directory.ino)[directory.ino, name][0]


async def _fails(what: str, call: Awaitable[Any]) -> None:
    try:
        await call
    except PosixError as error:
        if error.errno == errno.EIO:
            return
        raise
    raise Broken(f"{what} has succeeded")


# --- looks from elsewhere --------------------------------------------------------------------------------------------


@directed
async def a_recall_in_the_middle_of_a_list(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    inner = await changer.mkdir(top, b"a")
    await changer.symlink(inner, b"b")
    await changer.rename(inner, b"b", top, b"c")
    _has_steps(changer, 3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(looker.look, changer.tree, top, b"c")
        for name in (b"d", b"e", b"f", b"g"):
            await trio.sleep(0.002)
            await changer.mkdir(inner, name)
    await looker.look(changer.tree, inner, b"g")


@directed
async def a_look_into_a_new_directory(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    inner = await changer.mkdir(top, b"a")
    await looker.look(changer.tree, top, b"a")
    await changer.mkdir(inner, b"b")
    _has_steps(changer, 1)
    await looker.look(changer.tree, inner, b"b")


@directed
async def a_look_at_a_file_that_is_a_step(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    file = await _file_as_step(changer, top, b"a")
    await looker.look(changer.tree, top, b"a")
    await changer.chmod(file)
    await looker.stat(changer.tree, file)


@directed
async def a_file_that_another_mount_has_cached_is_removed(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    file = await changer.create(top, b"a", LARGE)
    await changer.sync()
    await trio.sleep(0.2)
    await looker.look(changer.tree, top, b"a")
    await _take(changer, top)
    await looker.stat(changer.tree, file)
    await changer.remove(top, b"a")
    await looker.stat(changer.tree, file)


@directed
async def a_linked_file_is_looked_at_by_its_number(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    file = await _file_as_step(changer, top, b"a")
    await changer.sync()
    await changer.link(file, top, b"b")
    _has_steps(changer, 1)
    await looker.stat(changer.tree, file)
    await changer.remove(top, b"a")
    await looker.look(changer.tree, top, b"b")


@directed
async def a_file_that_another_mount_has_cached_is_linked(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    file = await _file_as_step(changer, top, b"a")
    await changer.sync()
    await looker.stat(changer.tree, file)
    await changer.stat(changer.tree, file)
    await changer.link(file, top, b"b")
    await looker.stat(changer.tree, file)


@directed
async def a_removed_file_is_looked_at_by_its_number(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    file = await changer.create(top, b"a")
    await changer.sync()
    await trio.sleep(0.2)
    await changer.remove(top, b"a")
    _has_steps(changer, 1)
    await changer.stat(changer.tree, top)
    await looker.stat(changer.tree, file)


@directed
async def a_lease_falls_idle_while_its_steps_are_on_their_way(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    go = _hold_back(changer)
    await changer.mkdir(top, b"a")
    await trio.sleep(3.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(looker.look, changer.tree, top, b"a")
        await trio.sleep(0.1)
        go.set()


# --- order -----------------------------------------------------------------------------------------------------------


@directed
async def steps_between_closed_files(world: StepWorld) -> None:
    changer, _, top = await _begin(world)
    began = trio.current_time()
    inner = await changer.mkdir(top, b"a")
    for number, data in enumerate((LARGE, b"data", b"", LARGE, b"data")):
        await changer.create(inner, b"f%d" % number, data)
        await changer.mkdir(inner, b"d%d" % number)
    await changer.sync()
    assert trio.current_time() - began < 0.9, "a file was waited for in vain"


@directed
async def a_file_takes_a_name_that_a_step_behind_a_slow_file_has_freed(world: StepWorld) -> None:
    changer, _, top = await _begin(world)
    await changer.symlink(top, b"b")
    await changer.sync()
    await changer.create(top, b"a", LARGE)
    await changer.remove(top, b"b")
    changer.mount.compiled.granted[top.ino].names.discard(b"b")  # as after a new grant
    await changer.create(top, b"b", b"data")
    try:
        await changer.sync()
    except PosixError as error:
        raise Broken(f"nothing broke, and yet: {error}") from error


@directed
async def a_file_is_renamed_to_a_name_that_a_later_step_has_freed(world: StepWorld) -> None:
    changer, _, top = await _begin(world)
    await changer.symlink(top, b"b")
    await changer.create(top, b"a", LARGE)
    await changer.remove(top, b"b")
    try:
        await changer.rename(top, b"a", top, b"b")
        await changer.sync()
    except PosixError as error:
        raise Broken(f"nothing broke, and yet: {error}") from error


async def _has_bytes(looker: Looker, file: Node, data: bytes) -> None:
    number = await looker.mount.linux.open(file.ino, os.O_RDONLY)
    if len(found := await looker.mount.vfs.files.read(number, 0, len(data) + 1)) != len(data) or found != data:
        raise Broken(f"file {file.ino} has {len(found)} other bytes")
    await looker.mount.linux.close(number)


@directed
async def a_file_gets_its_names_before_its_chunks_are_stored(world: StepWorld) -> None:
    """The mount repeats a refused step in its turn, so only the refusal shows that one was sent before its file."""
    changer, looker, top = await _begin(world)
    inner = await changer.mkdir(top, b"d")
    await changer.sync()
    refused = _refusals(changer)
    file = await changer.create(top, b"a", LARGE)
    await changer.link(file, top, b"b")
    await changer.remove(top, b"a")
    await changer.rename(top, b"b", inner, b"c")
    _has_steps(changer, 3)
    await changer.stat(changer.tree, file)
    await looker.look(changer.tree, inner, b"c")
    await looker.stat(changer.tree, file)
    await _has_bytes(looker, file, LARGE)
    await _has_bytes(changer, file, LARGE)
    if refused:
        raise Broken(f"the leader has refused steps: {refused}")


@directed
async def a_file_that_replaces_another_has_its_bytes(world: StepWorld) -> None:
    """Also if the mount dies after chunkservers have been silent for a while."""
    changer, looker, top = await _begin(world)
    await changer.symlink(top, b"b")
    await changer.sync()

    async def silent(*_: Any, **__: Any) -> None:
        await trio.sleep_forever()

    changer.mount.vfs.files._file_table._services.writer._group = silent
    file = await changer.create(top, b"a", LARGE)
    with trio.move_on_after(2 * PAUSE_S):
        await changer.rename(top, b"a", top, b"b")
        await trio.sleep_forever()
    changer.mount.kill()
    if await looker.mount.programs.lookup(top.ino, b"b") == file.ino:
        await _has_bytes(looker, file, LARGE)


@directed
async def a_call_goes_to_the_leader_after_a_step_elsewhere(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    own, shared = await changer.mkdir(top, b"a"), await changer.mkdir(top, b"b")
    await trio.sleep(0.2)  # a busy holder would keep its leases
    await looker.look(changer.tree, top, b"b")
    await looker.look(changer.tree, shared, b"c")
    await changer.mkdir(own, b"c")
    _has_steps(changer, 1)
    await changer.mkdir(shared, b"c")


@directed
async def a_sync_of_another_directory(world: StepWorld) -> None:
    changer, _, top = await _begin(world)
    inner = await changer.mkdir(top, b"a")
    await changer.sync()
    await changer.mkdir(inner, b"b")
    await changer.sync()


# --- faults ----------------------------------------------------------------------------------------------------------


@directed
async def the_reply_to_a_batch_is_lost(world: StepWorld) -> None:
    changer, _, top = await _begin(world)
    session = changer.mount.session
    real = session.take_steps

    async def unanswered(*arguments: Any) -> Any:
        session.take_steps = real
        await real(*arguments)
        raise PeerUnreachable("no leader was reached for two minutes")

    session.take_steps = unanswered
    await changer.mkdir(top, b"a")
    await changer.rename(top, b"a", top, b"b")
    with suppress(PeerUnreachable):
        await changer.sync()
    await changer.mkdir(top, b"a")
    try:
        await changer.sync()
    except PosixError as error:
        raise Broken(f"a batch that was applied counts as lost: {error}") from error


@directed
async def the_leader_changes_amid_steps(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    inner = await changer.mkdir(top, b"a")
    await changer.mkdir(inner, b"b")
    _has_steps(changer, 2)
    await world.replace_leader()
    await looker.look(changer.tree, top, b"a")
    await looker.look(changer.tree, inner, b"b")
    await changer.sync()


@directed
async def the_leader_changes_while_a_file_is_a_step(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    file = await _file_as_step(changer, top, b"a")
    await world.replace_leader()
    await looker.look(changer.tree, top, b"a")
    await looker.stat(changer.tree, file)
    await changer.sync()


@directed
async def the_leader_changes_after_a_close_has_dropped_the_lease_of_a_step(world: StepWorld) -> None:
    """The mount makes no more steps on the file, but the leader counts it as the holder until the list is applied."""
    changer, looker, top = await _begin(world)
    file = await _file_as_step(changer, top, b"a")
    await changer.sync()
    await changer.chmod(file)
    await changer.mount.linux.close(await changer.mount.linux.open(file.ino, os.O_RDONLY))
    _has_steps(changer, 1)
    assert not changer.mount.metadata.has_write_lease(file.ino)
    await world.replace_leader()
    await looker.stat(changer.tree, file)


@directed
async def a_file_is_refused(world: StepWorld) -> None:
    changer, _, top = await _begin(world)
    go = _hold_back(changer)
    await _file_as_step(changer, top, b"a")
    await changer.mkdir(top, b"b")
    changer.tree.is_over = True  # it has a second writer
    newer = _take_name(world, top, b"a")
    go.set()
    await trio.sleep(PAUSE_S + 0.2)
    if (found := {ino for ino, _ in world.stored(top.ino).values()}) != {newer}:
        raise Broken(f"{found} are there, and not {newer} alone")
    if await changer.mount.programs.lookup(top.ino, b"a") != newer:
        raise Broken("the mount shows what was refused")
    await _fails("the first fsync of the directory", changer.mount.programs.fsyncdir(top.ino))


@directed
async def a_recall_waits_for_slow_steps(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    await changer.symlink(top, b"a")
    await changer.sync()
    go = _hold_back(changer)
    await changer.remove(top, b"a")

    async def go_later() -> None:
        await trio.sleep(2 * TTL_S)
        go.set()

    world.nursery.start_soon(go_later)
    if await looker.mount.programs.lookup(top.ino, b"a") is not None:
        raise Broken("a name is back whose removal had returned")
    await changer.sync()


@directed
async def a_step_is_refused(world: StepWorld) -> None:
    """As `mv old new` would be done across directories: the second step must not be applied without the first."""
    changer, _, top = await _begin(world)
    await changer.symlink(top, b"a")
    kept = await changer.symlink(top, b"b")
    await changer.sync()
    go = _hold_back(changer)
    await changer.remove(top, b"a")
    await changer.remove(top, b"b")
    changer.tree.is_over = True  # it has a second writer
    newer = _take_name(world, top, b"a")
    go.set()
    await trio.sleep(PAUSE_S + 0.2)
    if (found := {ino for ino, _ in world.stored(top.ino).values()}) != {newer, kept.ino}:
        raise Broken(f"{found} are left of {newer} and {kept.ino}")
    if await changer.mount.programs.lookup(top.ino, b"b") != kept.ino:
        raise Broken("the mount shows what was refused")
    await _fails("the first fsync of the directory", changer.mount.programs.fsyncdir(top.ino))
    await changer.mount.programs.fsyncdir(top.ino)


@directed
async def the_session_is_lost_amid_steps(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    mount = changer.mount
    _, number = await mount.programs.create(world.files["top"], b"unrelated", os.O_RDWR)
    await changer.mkdir(top, b"a")
    _has_steps(changer, 1)
    mount.line.cut()
    await looker.mount.programs.lookup(top.ino, b"a")  # it needs the directory, which ends the silent session
    mount.line.reset()
    mount.line.heal()
    await trio.sleep(TTL_S)
    assert await looker.mount.programs.lookup(top.ino, b"a") is None
    assert await mount.programs.lookup(top.ino, b"a") is None
    await _fails("fsync of a file that was open", mount.vfs.files.fsync(number))
    await mount.vfs.files.fsync(number)
    await _fails("fsync of a directory that was open", changer.sync())
    await mount.vfs.fsyncdir(mount.vfs.opendir(ROOT, top.ino))


@directed
async def the_mount_is_killed_amid_steps(world: StepWorld) -> None:
    changer, looker, top = await _begin(world)
    synced = await changer.mkdir(top, b"a")
    await changer.sync()
    await changer.mkdir(synced, b"b")
    _has_steps(changer, 1)
    changer.mount.kill()
    assert await looker.mount.programs.lookup(top.ino, b"a") == synced.ino
    assert await looker.mount.programs.lookup(synced.ino, b"b") is None
