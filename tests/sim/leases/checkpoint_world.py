"""A small world for training jobs: programs on three mounts save checkpoints and load them, while one log is appended
to here and followed there, and all of file_world.py's faults happen; and chunkservers lose power. One seed, one
history.

**A checkpoint** is saved as libraries do it: a temporary file is written in pieces, synced, closed, and renamed over
the name. Checked, of everybody's loads:

* what is loaded is one checkpoint, whole: never pieces of two, never a part, and its bytes are on some disk;
* the name is a register (Herlihy and Wing 1990) whose values are checkpoints, for all mounts; a save whose answer never
  came may have happened at any time since, or never. A load during a rename on its own mount counts from the start of
  that call: the kernel holds the directory's lock, so its cached name cannot be dropped until the rename returns;
* at the end, whatever has crashed, every mount loads it.

**The log**, to which all append, is followed by programs that keep it open and read on where they stopped: what each
has put together is what :func:`~sim.leases.file_histories.check_log` says of a log that is read at once.
"""

import errno
import math
import os
import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId, TargetId
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from sim.broken import Broken
from sim.leases.file_histories import LogCall
from sim.leases.file_mount import LOG, VALUE_BYTES, FileMount, Program
from sim.leases.file_world import CAUSES, FileWorld
from sim.raft.check_registers import RegisterCall, is_linearizable

DIRECTORY = b"checkpoints"
NAME = b"latest"
REPEATS = (5, 300)  # of its value, in a checkpoint: one that lives in the metadata, and one in chunks
PIECES = 4
CHECKPOINT_CAUSES = (*CAUSES, "power")
_APPENDS_MAX = 100
_LOAD_ATTEMPTS = 4  # the file may be replaced and removed between looking it up and opening it


@dataclass(eq=False)
class CheckpointCall:
    """A save or a load. ``ended`` infinity: it failed, or nobody knows."""

    mount: int
    began: float
    is_save: bool
    value: bytes = b""  # of a load: empty if there is none yet
    ended: float = math.inf


def check_checkpoints(calls: Sequence[CheckpointCall]) -> int:
    """Returns how many calls were taken into account. Raises Broken."""
    told = [
        RegisterCall(call.began, call.ended, call.is_save, call.value)
        for call in calls
        if call.is_save or call.ended < math.inf
    ]
    if not is_linearizable(told, b""):
        lines = (
            f"{c.began:9.4f} {c.ended:9.4f} mount {c.mount} {'saves' if c.is_save else 'loads'} {c.value!r}"
            for c in sorted(calls, key=lambda call: call.began)
        )
        raise Broken("the checkpoint's name is no register:\n" + "\n".join(lines))
    return len(told)


class CheckpointWorld(FileWorld):
    def __init__(self, seed: int) -> None:
        self.directory = InodeId(0)
        self.checkpoints: list[CheckpointCall] = []
        self.repeats: dict[bytes, int] = {}
        self.renaming: dict[CheckpointCall, float] = {}  # saves, and since when
        super().__init__(seed)

    def program(self, mount: FileMount) -> Job:
        return Job(mount, self)

    def whole(self, content: bytes) -> bytes:
        """The value of a checkpoint that was loaded. Raises Broken unless it is one that somebody saved."""
        value = content[:VALUE_BYTES]
        if value not in self.repeats or content != value * self.repeats[value]:
            seen = sorted({content[at : at + VALUE_BYTES] for at in range(0, len(content), VALUE_BYTES)})
            raise Broken(f"half a checkpoint was loaded: {len(content)} bytes of {seen}")
        return value

    async def _make_files(self, mount: FileMount) -> None:
        number = await mount.linux.create((ROOT_INODE, LOG.encode()), os.O_RDWR)
        log = mount.linux.inode_of(number)
        await mount.linux.close(number)
        self.directory = (await mount.vfs.mkdir(ROOT, ROOT_INODE, DIRECTORY, 0o755)).ino
        self.files[LOG] = log

    async def _break_more(self, chance: random.Random, kind: str) -> None:
        """A chunkserver loses power, and what was not on its disk."""
        if kind != "power":
            return
        target = TargetId(chance.choice((1, 2)))
        self.servers.restart(target, lose=True)
        self.register_target(target, int(trio.current_time() * 1e9))

    def has_ended(self, session: SessionId) -> bool:
        return session not in self._sessions

    async def _read_all(self) -> None:
        """At the end every mount loads the checkpoint, and sees the log."""
        for mount in self.mounts:
            job = Job(mount, self)
            try:
                await job.load()
            except ShoalError as error:
                raise Broken(f"mount {mount.number} cannot load the checkpoint: {error!r}") from error
            await job.follow()

    def check(self) -> None:
        super().check()
        self.counts["checked"] = check_checkpoints(self.checkpoints)
        for call in self.checkpoints:
            done = "done" if call.ended < math.inf else "unknown"
            self.counts[f"{'save' if call.is_save else 'load'} {done}"] += 1


class Job(Program):
    world: CheckpointWorld

    def __init__(self, mount: FileMount, world: CheckpointWorld) -> None:
        super().__init__(mount)
        self.world = world
        self._followed = b""

    async def run(self) -> None:
        """At its end it closes the log: one that has lost bytes fails while anybody on the mount has it open."""
        await super().run()
        await self._start_again()

    async def _step(self) -> None:
        draw = self.chance.random()
        if draw < 0.25:
            await self._save()
        elif draw < 0.70:
            await self.load()
        elif draw < 0.80 and sum(call.is_append for call in self.world.histories.log) < _APPENDS_MAX:
            await self._append()
        else:
            await self.follow()

    def _begin(self, *, is_save: bool) -> CheckpointCall:
        value = self.world.new_value(self.mount) if is_save else b""
        call = CheckpointCall(self.mount.number, trio.current_time(), is_save, value)
        self.world.checkpoints.append(call)
        return call

    async def _save(self) -> None:
        world = self.world
        call = self._begin(is_save=True)
        world.repeats[call.value] = repeats = self.chance.choice(REPEATS)
        content = call.value * repeats
        temporary = b"tmp-" + call.value
        number = await self.mount.linux.create((world.directory, temporary), os.O_RDWR)
        try:
            step = len(content) // PIECES
            for piece in range(PIECES):
                start = piece * step
                end = start + step if piece < PIECES - 1 else len(content)
                await self.mount.linux.write(number, start, content[start:end])
            await self.mount.linux.fsync(number)
        except ShoalError:
            with suppress(ShoalError):
                await self.mount.linux.close(number)
            raise
        await self.mount.linux.close(number)
        world.renaming[call] = trio.current_time()
        try:
            await self.mount.linux.rename(world.directory, temporary, NAME)
        finally:
            del world.renaming[call]
        call.ended = trio.current_time()

    async def load(self) -> None:
        """Raises ShoalError; Broken if what is there is no whole checkpoint."""
        call = self._begin(is_save=False)
        own_renames = (since for save, since in self.world.renaming.items() if save.mount == call.mount)
        call.began = min(own_renames, default=call.began)
        for attempt in range(_LOAD_ATTEMPTS):
            ino = await self.mount.linux.lookup((self.world.directory, NAME))
            if ino is None:
                call.ended = trio.current_time()
                return
            session = self.mount.session.session
            try:
                number = await self.mount.linux.open(ino, os.O_RDONLY)
            except PosixError as error:
                if error.errno not in (errno.ESTALE, errno.ENOENT) or attempt == _LOAD_ATTEMPTS - 1:
                    raise
                continue
            break
        try:
            content = await self.mount.linux.read(number)
        except PosixError as error:
            if error.errno == errno.ESTALE and self.world.has_ended(session):
                raise  # with it ended what it had open, and another save has replaced the file since
            # Chunkservers always answer here: what cannot be read is on no disk any more.
            raise Broken(f"bytes of the checkpoint are lost: inode {ino}: {error!r}") from error
        finally:
            await self.mount.linux.close(number)
        call.value = self.world.whole(content)
        call.ended = trio.current_time()

    async def follow(self) -> None:
        """Read on in the log, where it was left."""
        call = LogCall(self.mount.number, trio.current_time(), False, b"")
        self.world.histories.log.append(call)
        number = await self._handle(LOG)
        self._followed += await self.mount.linux.read(number, len(self._followed))
        call.value, call.ended = self._followed, trio.current_time()
