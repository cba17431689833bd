"""A world of slow links and many programs, in virtual time. One seed, one history.

Three mounts run two dozen programs each. A mount's chunks and requests share one interface with a rate and a queue, so
that a write-back takes longer than every timer of a recall. No kernel orders the calls on a file. What is real is as in
sim/world.py; the checker is that of harness/workloads/promises.py, and never looks inside.
"""

import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count

import trio

from harness.in_process.vfs_world import Client, Kernel
from harness.native.compiled_part import CompiledPart
from harness.workloads.promises import VALUE_BYTES, Call, record, violations
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import KIB
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from sim.broken import Broken
from sim.leases.lease_network import Line
from sim.world import TTL_S, Mount, World, play
from unit.fs.world import Servers

PROGRAMS = 24  # on each mount
BYTES_PER_S = 256 * KIB
BULK_BYTES = 160 * KIB  # with two copies 1.25 s, and a mount reports its progress after 0.8 s
FAR = 4 * KIB  # beyond what fits into an inode
SHARED = ("small0", "small1", "small2", "large0", "large1", "large2")
SHORT_CUT_S = 0.75 * TTL_S  # loses nothing

_GROWS_S = 2.0  # a new file outgrows its inode in each such period
_GROWING_FILES = 6


class LinkedServers(Servers):
    """The world's chunkservers, as one mount reaches them."""

    def __init__(self, servers: Servers, line: Line) -> None:
        vars(self).update(vars(servers))
        self._line = line

    async def put(self, target, *, payload, **more):
        interface = self._line.interface
        for start in range(0, size_bytes := sum(map(len, payload)), interface.queued_bytes):
            await self._line.late()
            await trio.sleep_until(interface.sending.add(min(interface.queued_bytes, size_bytes - start)))
        return await super().put(target, payload=payload, **more)


class SlowMount(Mount):
    def __init__(self, world: SlowWorld, number: int) -> None:
        super().__init__(world, number)
        self.line.interface.bytes_per_s, self.line.interface.queued_bytes = BYTES_PER_S, 8 * KIB
        self.servers = LinkedServers(world.servers, self.line)

    async def run(self, *, task_status) -> None:
        compiled = CompiledPart(believed=lambda: bool(self.client.metadata.left_s()))
        async with self.serving(OpenHandles(native=compiled), Kernel(), compiled) as (parts, _):
            self.client, self.files = Client(parts, compiled), parts.vfs.files
            self.locks = FileLocks(parts.core.session.locks, self.files)
            task_status.started()


class Program:
    """One thread. After an error it opens its files again."""

    def __init__(self, mount: SlowMount) -> None:
        self.mount, self.world, self.files = mount, mount.world, mount.files
        self.chance = random.Random(self.world.chance.random())
        self.number = next(self.world.numbers)
        self._handles: dict[str, int] = {}
        self._unsynced: dict[str, list[Call]] = {}

    async def run(self, step: Callable[[Program], Awaitable[None]], pause_s: float) -> None:
        while not self.world.is_quiet:
            await trio.sleep(self.chance.expovariate(1 / pause_s))
            try:
                await step(self)
            except ShoalError:
                await self.close_all()
        await self.close_all()

    @contextmanager
    def call(self, kind: str, name: str, at: int = 0) -> Iterator[Call]:
        value = b"%08d" % next(self.world.numbers)
        call = Call(self.mount.number, kind, f"{name}@{at}", value, trio.current_time())
        self.world.calls.append(call)
        try:
            yield call
        except ShoalError as error:
            call.error, call.ended = repr(error), trio.current_time()
            raise
        call.ended = trio.current_time()
        self._unsynced.setdefault(name, []).append(call)

    async def open(self, name: str) -> int:
        if name not in self._handles:
            flags = os.O_RDWR | (os.O_APPEND if name.startswith("log") else 0)
            self._handles[name], _ = await self.files.open(ROOT, self.world.files[name], flags)
        return self._handles[name]

    async def set(self, name: str, at: int = 0, more_bytes: int = 0) -> None:
        with self.call("set", name, at) as call:
            await self.files.write(await self.open(name), at, call.value + bytes(more_bytes))

    async def get(self, name: str, at: int = 0) -> None:
        with self.call("get", name, at) as call:
            call.value = bytes(await self.files.read(await self.open(name), at, VALUE_BYTES)).ljust(VALUE_BYTES, b"\0")

    async def append(self, name: str, size_bytes: int) -> None:
        with self.call("append", name) as call:
            call.value = record(call.value, size_bytes)
            await self.files.write(await self.open(name), 0, call.value)

    async def read_log(self, name: str) -> None:
        with self.call("log", name) as call:
            call.value = bytes(await self.files.read(await self.open(name), 0, 1 << 30))

    async def set_times(self, name: str) -> None:
        with self.call("futimens", name):
            await self.mount.client.vfs.attributes.setattr(m.SetAttr(ROOT, self.world.files[name], mtime_ns=10**9))

    async def add(self, name: str) -> None:
        """Count under a lock."""
        lock = m.Lock(self.world.files[name], True, self.number, 0, m.LOCK_END, m.LockKind.WRITE, 0)
        with self.call("add", name) as call:
            await self.mount.locks.set(number := await self.open(name), lock, wait=True)
            try:
                call.value = b"%08d" % (1 + int(bytes(await self.files.read(number, 0, VALUE_BYTES)) or 0))
                await self.files.write(number, 0, call.value)
                await self.files.fsync(number)
                call.is_synced = True
            finally:
                await self.mount.locks.released(lock.ino, number, self.number)

    async def sync(self, name: str, kind: str = "fsync") -> None:
        """A close confirms as much as an fsync while no server fails."""
        written = self._unsynced.pop(name, [])
        with self.call(kind, name):
            number = await self.open(name)
            try:
                await (self.files.flush if kind == "close" else self.files.fsync)(number)
            finally:
                if kind == "close":
                    await self.files.release(self._handles.pop(name))
        for call in written:
            call.is_synced = True

    async def close_all(self) -> None:
        for name in list(self._handles):
            with suppress(ShoalError):
                await self.sync(name, "close")
        self._unsynced.clear()


async def use_registers(program: Program) -> None:
    draw, name = program.chance.random(), program.chance.choice(SHARED)
    at = FAR * program.chance.randrange(3) if name.startswith("large") else 0
    if draw < 0.8:
        await (program.set if draw < 0.45 else program.get)(name, at)
    else:
        await (program.set_times if draw < 0.9 else program.sync)(name)


async def write_in_bulk(program: Program) -> None:
    """All programs read and overwrite the value with which it begins."""
    await program.set(program.chance.choice(SHARED[3:]), 2 * FAR, BULK_BYTES)


async def overwrite_a_growing_file(program: Program) -> None:
    await program.set(f"grows{int(trio.current_time() / _GROWS_S) % _GROWING_FILES}")


async def grow_a_file(program: Program) -> None:
    await program.set(name := f"grows{int(trio.current_time() / _GROWS_S) % _GROWING_FILES}", FAR)
    await program.sync(name)


async def append(program: Program) -> None:
    await program.append("log", program.chance.choice((20, 20, 20, 1_500)))
    if program.chance.random() < 0.2:
        await program.sync("log")


async def count_under_a_lock(program: Program) -> None:
    await program.add("counter")


async def stand_by(program: Program) -> None:
    await program.set(name := f"own{program.mount.number}")
    await program.sync(name, "own")


STEPS = (
    (write_in_bulk, 4.0),
    (grow_a_file, _GROWS_S),
    (stand_by, 0.3),
    *[(append, 0.5), (count_under_a_lock, 1.0), (overwrite_a_growing_file, 0.05)] * 2,
)
"""What the programs of a mount do, with their mean pauses. The others use the registers."""


class SlowWorld(World):
    mount_kind = SlowMount

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.calls: list[Call] = []
        self.lossy: set[int] = set()
        self.numbers = count(1)
        self._held_up = set()  # mounts whose own calls may wait

    async def make(self, name: str, data: bytes = b"") -> InodeId:
        self.files[name] = await self.mounts[-1].client.write_file(name.encode(), data)
        await self.mounts[-1].client.pending.commit_closed()
        return self.files[name]

    async def work(self, seconds: float, faults: Sequence[str]) -> None:
        """All ``faults`` hit the first mount, or the leader, one second apart."""
        for name in (*SHARED, "log", "counter", *(f"own{mount.number}" for mount in self.mounts)):
            await self.make(name, bytes(3 * FAR) if name.startswith("large") else b"")
        for period in range(_GROWING_FILES):
            await self.make(f"grows{period}", bytes(VALUE_BYTES))
        with trio.move_on_after(seconds + 8 * TTL_S):  # the checker finds the calls that have not ended
            async with trio.open_nursery() as programs:
                for mount in self.mounts:
                    for step, pause_s in (*STEPS, *[(use_registers, 0.5)] * (PROGRAMS - len(STEPS))):
                        programs.start_soon(Program(mount).run, step, pause_s)
                end_s = trio.current_time() + seconds
                await trio.sleep(1 + self.chance.random())
                for fault in faults:
                    programs.start_soon(self._inject, fault)
                    await trio.sleep(1)
                await trio.sleep_until(end_s)
                self.is_quiet = True
        self.check()
        await self.read_all(self.mounts[-1])

    async def _inject(self, fault: str) -> None:
        victim = self.mounts[0]
        if fault in ("long cut", "evict"):
            self.lossy.add(victim.number)
        if fault == "leader":
            self._held_up = {mount.number for mount in self.mounts}
            await self.replace_leader()
        elif fault == "evict":
            await self.evict_session(victim.client.session.session)
        elif fault == "reset":
            victim.line.reset()
        else:
            self._held_up.add(victim.number)
            victim.line.cut()
            await trio.sleep(SHORT_CUT_S if fault == "short cut" else 1.5 * TTL_S)
            victim.line.heal()

    async def read_all(self, mount: SlowMount) -> None:
        reader = Program(mount)
        for kind, place in dict.fromkeys((call.kind, call.place) for call in self.calls):
            name, at = place.split("@")
            if kind == "set":
                await reader.get(name, int(at))
            elif kind == "append":
                await reader.read_log(name)
        await reader.close_all()

    def check(self) -> None:
        """Raises Broken."""
        for call in self.calls:
            if call.kind == "own" and call.mount in self._held_up:
                call.kind = "fsync"
        for violation in violations(self.calls, self.lossy, 5 * TTL_S, 0.25 * TTL_S):
            raise Broken(violation)
        self.counts = Counter(call.kind for call in self.calls if not call.error)


def simulate(seed: int, seconds: float, faults: Sequence[str]) -> SlowWorld:
    return play(SlowWorld, lambda world: world.work(seconds, faults), seed)
