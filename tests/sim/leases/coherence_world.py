"""A small world for leases: virtual time, a network that delays and breaks, mounts that are stopped or cut off, leaders
that come and go. One seed, one history.

What is real is as in sim/world.py, below a simulated kernel (see sim/kernel). There are no chunkservers.

The promise that is checked, for every question of every mount: the answer was the truth at some moment between its
asking and its answering. The truth changes when a mutation is applied. For the mount that mutates, and for it alone,
the old truth may last until its call has returned.
"""

import os
import random
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any

import trio

from harness.in_process.metadata import LAYOUT
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import dentry
from shoalfs.mds.query import reads
from sim.broken import Broken
from sim.kernel.inodes import Machine
from sim.kernel.linux import Kernel
from sim.leases.hindered import Hindered
from sim.leases.lease_group import NODES, end_after
from sim.world import TTL_S, Mount, World

NAMES = (b"a", b"b", b"c")
FILES = 3


# --- a mount ---------------------------------------------------------------------------------------------------------


@dataclass(eq=False)
class _Mutation:
    """One mutation of a mount: until it is over its own mount may see the truth of before, in what it changes."""

    registers: set[Any]
    began: float
    ended: float = float("inf")


class CheckedMount(Mount, Hindered):
    def __init__(self, world: CoherenceWorld, number: int) -> None:
        super().__init__(world, number)
        self.linux = Kernel(Machine(is_recent=number != 1), world.chance, world.counts)
        self.metadata: MetadataCache
        self.session: MdsClient
        self._sent: dict[trio.lowlevel.Task, Any] = {}  # the request in which a thread was interrupted
        # Mutations that nobody waits for any more, by the identity of their requests.
        self._given_up: dict[int, tuple[Any, _Mutation]] = {}

    async def _noted_mutate(self, op: m.Op, request: Any, reply: Any) -> Any:
        task = trio.lowlevel.current_task()
        try:
            return await self._mutate(op, request, reply)
        except trio.Cancelled:
            self._sent[task] = request
            raise

    def _decided(self, request: Any, error: ShoalError | None = None) -> None:
        """Something became of a mutation, and nobody knows what. It is over for us, unless it is only given up now."""
        self._doubt(request, error)
        _, mutation = self._given_up.pop(id(request), (None, None))
        if mutation is not None:
            self.world.finish(mutation)

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        handles, cache = OpenHandles(self.linux.device.native), self.linux.device.cache
        async with self.serving(handles, cache, deferred_max=Deferred.NOTHING) as (parts, nursery):
            self.session, self.metadata = parts.core.session, parts.core.metadata
            self._doubt, self.metadata.invalidate_doubtful = self.metadata.invalidate_doubtful, self._decided
            self._mutate, self.metadata.mutate = self.metadata.mutate, self._noted_mutate
            self.linux.device.mount(parts, nursery)
            task_status.started()
            await trio.sleep_forever()

    # --- what programs do; each is checked ---------------------------------------------------------------------------

    async def stat(self, ino: InodeId) -> None:
        asked = trio.current_time()
        found = await self.linux.stat(ino)
        self.world.check_answer(("inode", ino), (found.mode, found.ctime_ns), asked, self)

    async def look(self, name: bytes) -> None:
        asked = trio.current_time()
        self.world.check_answer(("name", name), await self.linux.lookup((ROOT_INODE, name)), asked, self)

    async def listing(self) -> None:
        asked = trio.current_time()
        there = await self.linux.listdir(ROOT_INODE)
        for name in NAMES:
            self.world.check_answer(("name", name), there.get(name), asked, self)

    async def touch(self, ino: InodeId) -> None:
        await self._change(self.linux.chmod(ino, self.line.chance.randrange(0o777)), ("inode", ino))

    async def create(self, name: bytes) -> None:
        number = await self._change(self.linux.create((ROOT_INODE, name), os.O_RDONLY), ("name", name))
        self.linux.device.nursery.start_soon(self.linux.close, number)

    async def unlink(self, name: bytes) -> None:
        await self._change(self.linux.unlink((ROOT_INODE, name)), ("name", name))

    async def rename(self, old: bytes, new: bytes) -> None:
        await self._change(self.linux.rename(ROOT_INODE, old, new), ("name", old), ("name", new))

    async def _change(self, call: Awaitable[Any], *registers: Any) -> Any:
        change = self.world.begin(self, set(registers))
        try:
            result = await call
        finally:
            if (request := self._sent.pop(trio.lowlevel.current_task(), None)) is not None:
                self._given_up[id(request)] = (request, change)
            else:
                self.world.finish(change)
        self.world.counts["mutations"] += 1
        return result


# --- the world -------------------------------------------------------------------------------------------------------


class CoherenceWorld(World):
    mount_kind, layout, targets, calm_s = CheckedMount, LAYOUT, (), 2.0

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._make_mounts()
        # Of each register, what was true from when on; and the mutations of each mount.
        self._truth: dict[Any, list[tuple[float, Any]]] = {}
        self._mutations: dict[CheckedMount, list[_Mutation]] = {mount: [] for mount in self.mounts}
        self.inos: list[InodeId] = []

    def begin(self, mount: CheckedMount, registers: set[Any]) -> _Mutation:
        mutation = _Mutation(registers, trio.current_time())
        self._mutations[mount].append(mutation)
        return mutation

    def finish(self, mutation: _Mutation) -> None:
        mutation.ended = trio.current_time()

    def _note_truth(self) -> None:
        now = trio.current_time()
        with self.group.store.read() as txn:
            for name in NAMES:
                entry = dentry.find(txn, reads.getattr_(txn, m.GetAttr(ROOT_INODE)).inode, name)
                self._note(("name", name), None if entry is None else entry.ino, now)
            for ino in self.inos:
                inode = reads.getattr_(txn, m.GetAttr(ino)).inode
                self._note(("inode", ino), (inode.mode, inode.ctime_ns), now)

    def _note(self, register: Any, value: Any, now: float) -> None:
        history = self._truth.setdefault(register, [])
        if not history or history[-1][1] != value:
            history.append((now, value))

    def check_answer(self, register: Any, value: Any, asked: float, mount: CheckedMount) -> None:
        """The answer must have been true between ``asked`` and now; see the module for the mount that mutates."""
        self.counts["questions"] += 1
        now = trio.current_time()
        history = self._truth[register]
        for number in reversed(range(len(history))):  # nearly every answer is the newest value
            since, held = history[number]
            if held != value or since > now:
                continue
            until = history[number + 1][0] if number + 1 < len(history) else float("inf")
            if until >= asked:
                return
            # An own mutation that was applied then and has returned only later, or not before the question.
            for own in self._mutations[mount]:
                if register in own.registers and own.began <= until <= own.ended and own.ended >= asked:
                    return
        recent = [(round(since, 4), held) for since, held in history[-6:]]
        raise Broken(
            f"mount {mount.number} was told that {register} is {value}, asked at {asked:.4f}, answered at {now:.4f}: "
            f"the truth was {recent}"
        )

    async def run(self, seconds: float, kinds: Sequence[str]) -> None:
        async with self.running(), trio.open_nursery() as work:
            for _ in range(3):
                work.start_soon(self._break_things, kinds)
            work.start_soon(end_after, seconds, work.cancel_scope, kinds, self.counts)
            for mount in self.mounts:
                for _ in range(3):
                    work.start_soon(self._use, mount)

    async def _make_files(self, mount: CheckedMount) -> None:
        for number in range(FILES):
            request = m.Create(ROOT, ROOT_INODE, b"file%d" % number, 0o644, True)
            self.inos.append((await mount.session.mutate(m.Op.CREATE, request, m.Created)).inode.ino)
        self._note_truth()

    async def _use(self, mount: CheckedMount) -> None:
        chance = random.Random(self.chance.random())
        while True:
            await trio.sleep(chance.expovariate(1 / 0.02))
            draw = chance.random()
            try:
                # A program that needs a stopped mount hangs; there are others.
                with trio.move_on_after(0.003 if mount.linux.device.stops else chance.choice((0.003, 30, 30, 30))):
                    if draw < 0.35:
                        await mount.stat(chance.choice(self.inos))
                    elif draw < 0.75:
                        await mount.look(chance.choice(NAMES))
                    elif draw < 0.78:
                        await mount.listing()
                    elif draw < 0.86:
                        await mount.touch(chance.choice(self.inos))
                    elif draw < 0.92:
                        await mount.create(chance.choice(NAMES))
                    elif draw < 0.97:
                        await mount.unlink(chance.choice(NAMES))
                    else:
                        await mount.rename(*chance.sample(NAMES, 2))
            except ShoalError as error:
                self.counts[type(error).__name__] += 1

    async def _break_things(self, kinds: Sequence[str]) -> None:
        chance = random.Random(self.chance.random())
        while True:
            await trio.sleep(chance.expovariate(1 / self.calm_s))
            kind, mount = chance.choice(list(kinds)), chance.choice(self.mounts)
            self.counts[kind] += 1
            long_s = chance.choice((0.05, 0.5, 0.5 * TTL_S, 1.5 * TTL_S, 3 * TTL_S))
            await mount.hinder(kind, long_s)
            if kind == "leader" and self.group.leader:
                self.group.depose()
                await trio.sleep(chance.choice((0.0, 0.1, 1.0)))
                self.group.elect(chance.choice(NODES))
