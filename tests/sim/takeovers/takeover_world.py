"""A world in which a program works on a mount whose process is killed again and again, in virtual time. One seed, one
history.

The calls come one at a time. Some are of a second mount, which reads, writes, creates and removes. The seed draws the
mount's options, the bounds of the leader's commands, whether the leader trims files, and how often each call comes.

What is real is as in sim/world.py, and all of fs/handover but what the native extension records. What is
checked, against a plain model:

* no call fails or hangs, and both mounts see the bytes and names that the calls have left;
* no marker is ever committed before the closes that came before it;
* if the last process has no successor, what was synced, or closed before a committed marker, is there.
"""

import errno
import os
import random
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import count, takewhile
from operator import eq
from unittest import mock

import trio

from harness.in_process.metadata import bounded
from harness.in_process.settings import settings_of
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import SESSION_TTL_MS
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import BackgroundPlan
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.ops.write_set import child_of
from sim.broken import Broken
from sim.leases import lease_group
from sim.mapped.mapped_world import MappingMount
from sim.mapped.page_cache import PAGE
from sim.takeovers.held_mount import POINTS, HeldMount, Process
from sim.world import World, run_world

FILES_MAX = 3
SIZE_BYTES_MAX = 60_000
CALL_S = 120.0
APPENDING = os.O_WRONLY | os.O_APPEND
FLAGS = (os.O_RDONLY, os.O_RDWR, os.O_RDWR, APPENDING, APPENDING | os.O_SYNC)


@dataclass(eq=False)
class File:
    """``versions``: its bytes after each call, and after the one in progress. ``closed`` and ``sure`` are places in
    them: at the last close, and at the last promise that they are committed. ``handles`` has the flags of each."""

    name: bytes
    ino: int
    versions: list[bytes] = field(default_factory=lambda: [b""])
    closed: int = 0
    sure: int = 0
    handles: dict[int, int] = field(default_factory=dict)
    is_removed: bool = False

    @property
    def data(self) -> bytes:
        return self.versions[-1]

    def put(self, at: int, data: bytes) -> None:
        self.versions.append(self.data[:at].ljust(at, b"\0") + data + self.data[at + len(data) :])

    def check(self, found: bytes, who: str) -> None:
        if found != self.data:
            at = sum(takewhile(bool, map(eq, found, self.data, strict=False)))
            raise Broken(f"{who} reads {len(found)} of {len(self.data)} bytes of {self.name}, wrong from {at} on")

    def check_since(self, version: int, found: bytes, when: str) -> None:
        """Later calls may be committed in part, so each byte may be of another version."""
        allowed = self.versions[version:]
        if found in allowed:
            return
        columns = zip(found, *(one.ljust(len(found), b"\0") for one in allowed), strict=False)
        if len(found) < min(map(len, allowed)) or any(byte not in others for byte, *others in columns):
            raise Broken(f"{when}, {self.name} lacks bytes that were written before")


async def _read_page(number: int, start: int, to: Process):
    return await to.files.read(number, start, PAGE, fills_pages=True)


async def _write_page(number: int, start: int, data: bytes, to: Process) -> bool:
    """Returns whether the page was taken. One from before a takeover may be refused, if others may have written."""
    try:
        await to.mapped.write(number, start, data)
    except PosixError as error:
        given = to.held.handles.mappings.given[to.held.handles.file(number).file.ino]
        may_refuse = given.file.ino in to.held.handles.watched
        if not (may_refuse and error.errno == errno.EIO and given.inherited(start, start + len(data))):
            raise
        return False
    return True


class Program:
    """Its public methods are what the seed draws."""

    def __init__(self, world: TakeoverWorld) -> None:
        self._world, self._call, self._other = world, world.held.call, world.other.client
        self._chance = random.Random(world.chance.random())
        self._numbers = count()
        self.files: list[File] = []  # those with a name or a handle
        self.names: set[bytes] = set()

    def _name(self, kind: bytes) -> bytes:
        self.names.add(name := b"%s%d" % (kind, next(self._numbers)))
        return name

    def _bytes(self, *sizes: int) -> bytes:
        return self._chance.randbytes(self._chance.choice(sizes))

    def _place(self, file: File) -> int:
        size = min(len(file.data), SIZE_BYTES_MAX)
        return self._chance.choice((0, size, self._chance.randint(0, size)))

    async def _handle(self, file: File, *wanted: int) -> int:
        """One with any of these flags; it is opened if there is none."""
        if found := [number for number, flags in file.handles.items() if flags in wanted]:
            return self._chance.choice(found)
        flags = self._chance.choice(wanted)
        await self._call(lambda to: to.vfs.attributes.getattr(file.ino), is_recorded=False)
        number, _ = await self._call(lambda to: to.files.open(ROOT, file.ino, flags))  # a removed one through /proc
        file.handles[number] = flags
        return number

    async def _write(self, file: File, number: int, at: int, data: bytes) -> None:
        file.put(at, data)
        await self._call(lambda to: to.files.write(number, at, data))

    async def _close(self, file: File, number: int) -> None:
        await self._call(lambda to: to.files.flush(number), is_recorded=False)
        await self._call(lambda to: to.release(number, file.ino), is_recorded=False)
        if file.handles.pop(number) != os.O_RDONLY:
            file.closed = len(file.versions) - 1
        self._forget(file)

    def _forget(self, file: File) -> None:
        if file.is_removed and not file.handles:
            self.files.remove(file)

    async def _create(self, name: bytes) -> tuple[int, int]:
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        inode, number, _ = await self._call(lambda to: to.vfs.create(ROOT, ROOT_INODE, name, 0o644, flags))
        return inode.ino, number

    def _unname(self, file: File) -> None:
        file.is_removed = True
        self.names.remove(file.name)
        self._forget(file)

    async def create(self, _: File | None = None) -> None:
        if len(self.files) < FILES_MAX:
            ino, number = await self._create(name := self._name(b"file"))
            self.files.append(file := File(name, ino, handles={number: os.O_RDWR}))
            await self._write(file, number, 0, self._bytes(10, 3_000, 30_000, 30_000))

    async def open(self, file: File) -> None:
        await self._handle(file, self._chance.choice(FLAGS))

    async def write(self, file: File) -> None:
        await self._write(file, await self._handle(file, os.O_RDWR), self._place(file), self._bytes(5, 3_000, 30_000))

    async def update(self, file: File) -> None:
        """Many small writes, which leave many extents."""
        number = await self._handle(file, os.O_RDWR)
        for _ in range(self._chance.choice((4, 12))):
            await self._write(file, number, self._chance.randint(0, len(file.data)), self._bytes(2, 20))
        if self._chance.random() < 0.5:
            await self.sync(file)

    async def append(self, file: File) -> None:
        number = await self._handle(file, self._chance.choice((APPENDING, APPENDING | os.O_SYNC)))
        await self._write(file, number, len(file.data), self._bytes(5, 3_000, 10_000))

    async def truncate(self, file: File) -> None:
        number = await self._handle(file, os.O_RDWR)
        size = self._chance.choice((0, len(file.data) // 8, self._place(file), len(file.data) + 5_000))
        file.versions.append(file.data[:size].ljust(size, b"\0"))
        request = m.SetAttr(ROOT, file.ino, size_bytes=size, by_handle=True)
        await self._call(lambda to: to.vfs.attributes.setattr(request, number))

    async def store(self, file: File) -> None:
        """Through a mapping: the kernel reads some pages, writes them back, and drops them."""
        number, starts = await self._handle(file, os.O_RDWR), range(0, len(file.data), PAGE)
        starts = self._chance.sample(starts, min(len(starts), 4))
        for start in starts:
            read = partial(_read_page, number, start)
            if bytes(await self._call(read, is_recorded=False)) != file.data[start : start + PAGE]:
                raise Broken(f"the page at {start} of {file.name} has other bytes")
        for start in starts:
            end = min(start + PAGE, len(file.data))
            file.put(at := self._chance.randrange(start, end), self._bytes(1, 64)[: end - at])
            if not await self._call(partial(_write_page, number, start, file.data[start:end])):
                file.versions.append(file.versions[-2])

    async def save(self, file: File) -> None:
        """As a job that replaces its results in place, and says so."""
        number = await self._handle(file, os.O_RDWR)
        await self._write(file, number, 0, self._bytes(len(file.data) or 30_000))
        await self._close(file, number)
        await self.mark(file)

    async def sync(self, file: File) -> None:
        number = await self._handle(file, *FLAGS)
        await self._call(lambda to: to.files.fsync(number), is_recorded=False)
        file.sure = len(file.versions) - 1

    async def close(self, file: File) -> None:
        numbers = self._chance.sample(list(file.handles), len(file.handles))
        for number in self._chance.choice((numbers, numbers[:1])):
            await self._close(file, number)

    async def mark(self, _: File) -> None:
        name = self._name(b"marker")
        self._world.markers[name] = {file: file.closed for file in self.files}
        if self._chance.random() < 0.5:
            await self._call(lambda to: to.vfs.mkdir(ROOT, ROOT_INODE, name, 0o755))
        else:
            ino, number = await self._create(name)
            await self._close(File(name, ino, handles={number: os.O_RDWR}), number)

    async def remove(self, file: File) -> None:
        if not file.is_removed:
            self._unname(file)
            await self._call(lambda to: to.vfs.unlink(ROOT, ROOT_INODE, file.name))

    async def read(self, file: File) -> None:
        number = await self._handle(file, os.O_RDONLY, os.O_RDWR)
        found = await self._call(lambda to: to.files.read(number, 0, 1 << 30), is_recorded=False)
        file.check(bytes(found), "the program")

    async def consume(self, file: File) -> None:
        """As a worker that looks at a file, and later opens it, removes it and reads it."""
        await self.read(file)
        if not file.is_removed:
            for number in list(file.handles):
                await self._close(file, number)
            await self.pause(file)
            await self._handle(file, os.O_RDONLY)
            await self.remove(file)
            await self.read(file)
            await self.close(file)

    async def pause(self, _: File) -> None:
        await trio.sleep(self._chance.choice((0.005, 0.1, 1.5)))

    async def read_elsewhere(self, file: File) -> None:
        if not file.is_removed:
            file.check(await self._other.read_file(file.name), "the other mount")

    async def write_elsewhere(self, file: File) -> None:
        """Often this mount answers at once, so that the file is contended."""
        if not file.is_removed:
            number, _ = await self._other.open(file.name, os.O_WRONLY)
            file.put(at := self._place(file), data := self._bytes(5, 10_000))
            await self._other.vfs.files.write(number, at, data)
            await self._other.close(number)
            if self._chance.random() < 0.5:
                await self._chance.choice((self.store, self.store, self.write, self.append))(file)

    async def create_elsewhere(self, file: File) -> None:
        """In turn with this mount, so that the directory becomes a shared one."""
        for _ in range(self._chance.choice((1, 3))):
            await self._other.write_file(self._name(b"other"), b"")
            await self.mark(file)

    async def remove_elsewhere(self, file: File) -> None:
        if not file.is_removed:
            self._unname(file)
            await self._other.vfs.unlink(ROOT, ROOT_INODE, file.name)


CALLS = [call for name, call in vars(Program).items() if not name.startswith("_")]
IN_PLACE = [Program.write, Program.update, Program.append, Program.truncate, Program.save, Program.close, Program.read]
"""In every fourth history the program is alone, and keeps changing one file."""


class TakeoverWorld(World):
    """``markers``: those that are not committed, with the closes before each."""

    def __init__(self, seed: int) -> None:
        self.markers: dict[bytes, dict[File, int]] = {}
        super().__init__(seed)
        self.is_ordered, self.has_last_successor = seed % 4 != 3, seed % 2 == 0
        self.is_in_place = seed % 4 == 2
        self.items_max = self.chance.choice((3, 3, 8))
        self.trims = self.chance.random() < 0.5

    def _note_truth(self) -> None:
        """The mount could die now, and leave what is committed."""
        with self.group.store.read() as txn:
            for name in [name for name in self.markers if child_of(txn, ROOT_INODE, name) is not None]:
                self.counts["markers"] += 1
                for file, version in self.markers.pop(name).items():
                    if version and not file.is_removed:
                        is_there = child_of(txn, ROOT_INODE, file.name) is not None
                        found = self._content(txn, file.ino) if is_there else b""
                        file.check_since(version, found, f"when {name} is committed")
                        file.sure = max(file.sure, version)
        if self.mounts:
            self.held.passes("applied")

    async def _start_mounts(self) -> None:
        await self.nursery.start(self.other.run)
        self.nursery.start_soon(self.held.run)
        await self.held.waiting.park()
        self.mounts = [self.held, self.other]

    def _stop_mounts(self) -> None:
        self.other.kill()

    async def work(self, calls: int) -> None:
        ordered = {"ordered_names": self.is_ordered, "ordered_close": self.is_ordered}
        self.held = HeldMount(self, settings_of(clock=trio.current_time, **ordered))
        self.other = MappingMount(self, 0)
        async with self.running():
            await self._run(program := Program(self), calls)
            await self._in_time(self._end, program)

    async def _run(self, program: Program, calls: int) -> None:
        """In phases, each of which prefers some calls, and lacks others. Calls tend to stay with one file."""
        file = None
        for number in range(calls):
            if number % 25 == 0:
                is_alone = self.chance.random() < 0.4
                drawn = [call for call in CALLS if not (is_alone and call.__name__.endswith("elsewhere"))]
                weights = [self.chance.choice((0.01, 0.01, 1, 4)) for _ in drawn]
                self.held.deadly = self.chance.choice(
                    (["applied"], ["applied", "called"], self.chance.sample(POINTS, 2))
                )
                if self.is_in_place:
                    drawn, weights = IN_PLACE, [self.chance.choice((1, 3)) for _ in IN_PLACE]
                    self.held.deadly = ["applied"]
            if not program.files:
                await self._in_time(Program.create, program)
            if file not in program.files or self.chance.random() < 0.2:
                file = self.chance.choice(program.files)
            await self._in_time(self.chance.choices(drawn, weights)[0], program, file)

    async def _in_time(self, call, *arguments) -> None:
        self.held.activity = call.__name__
        try:
            with trio.fail_after(CALL_S):
                await call(*arguments)
        except (ShoalError, trio.TooSlowError) as error:
            raise Broken(f"{call.__name__} ends with {error!r}") from error

    async def _end(self, program: Program) -> None:
        other = self.other.client
        if self.has_last_successor:
            for file in program.files:
                await program.read(file)
                await program.read_elsewhere(file)
            await other.pending.commit_closed()
            listed = (await other.session.ask(m.READDIR, m.ReadDir(ROOT, ROOT_INODE, 0, 1_000))).entries
            if differing := {entry.name for entry in listed} ^ program.names:
                raise Broken(f"the listing differs in {sorted(differing)}")
            return
        self.held.has_holder = False
        self.held.kill()
        for file in program.files:
            if file.sure and not file.is_removed:
                file.check_since(file.sure, await other.read_file(file.name), "after the mount's death")


def simulate(seed: int, calls: int = 300) -> TakeoverWorld:
    """Run one history. Raises Broken."""

    async def work(world: TakeoverWorld) -> None:
        idle = mock.patch.object(BackgroundPlan, "trim_files", return_value=iter(()))
        with bounded(world.items_max), nullcontext() if world.trims else idle:
            await world.work(calls // 2 if world.is_in_place else calls)

    with mock.patch.object(lease_group, "TTL_MS", SESSION_TTL_MS):  # a session has to outlast several takeovers
        return run_world(TakeoverWorld, seed, work)
