"""A mount with a holder: its processes, which are killed at random points, and the kernel that sends requests again.

A kill takes effect at once, in the middle of whatever code runs. The successor gets a copy of the holder's memory as it
is then, and nothing that the killed process does afterwards reaches the leader or a program.
"""

import errno
import os
import random
import socket
from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack, nullcontext
from itertools import count

import trio

from harness.in_process.no_engine import NoEngine
from harness.native.compiled_part import CompiledPart
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.client.no_kernel import NoKernel
from shoalfs.fs.base.settings import MountSettings
from shoalfs.fs.handover.requests import RESENT
from shoalfs.fs.handover.succession import Inheritance, Memory, Mounted, Succession
from shoalfs.fs.vfs.connection import Dispatcher
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds.client.session import NoPreviousSession, SessionStart
from sim.broken import Broken
from sim.leases.lease_group import ADDRESSES
from sim.leases.lease_network import Line, parts_of

POINTS = ("recorded", "sent", "applied", "answered", "called")
"""Where a process can be killed: after a commit of its records, before a command leaves, when the leader has applied
one, when its reply has arrived, and between two requests of the kernel."""


def copy_of(memory: Memory) -> Memory:
    """The files are large and sparse."""
    copy = Memory.make()
    for old, new in zip(memory, copy, strict=True):
        os.ftruncate(new, os.fstat(old).st_size)
        end, position = 0, os.lseek(old, 0, os.SEEK_CUR)
        try:
            while True:
                start = os.lseek(old, end, os.SEEK_DATA)
                end = os.lseek(old, start, os.SEEK_HOLE)
                os.pwrite(new, os.pread(old, end - start, start), start)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
        os.lseek(old, position, os.SEEK_SET)
    return copy


class _Links(list):
    """The links of one process. Those that it dials after its death are closed at once."""

    is_dead = False

    def append(self, link) -> None:
        if self.is_dead:
            link.close()
        super().append(link)


class Process:
    def __init__(self, mount: HeldMount, memory: Memory, takeovers: int) -> None:
        self._mount, self._memory, self._takeovers = mount, memory, takeovers
        self._line, self._scope = Line(random.Random(mount.chance.random())), trio.CancelScope()
        self._line.links = _Links()
        self.left: Memory | None = None  # what it has left when it was killed
        self.killed = trio.Event()
        self.has_renewed = False

    def kill(self) -> None:
        self.left = copy_of(self._memory)
        self._line.links.is_dead = True
        self._line.reset()
        self._scope.cancel()
        self.killed.set()

    def _watch(self, owner: object, name: str, point: str) -> None:
        real = getattr(owner, name)

        def watched(*arguments):
            real(*arguments)
            if self.left is None:
                self._mount.passes(point)

        setattr(owner, name, watched)

    async def run(self) -> None:
        with ExitStack() as stack, self._scope:
            for fd in self._memory:
                stack.callback(os.close, fd)
            _, holder = map(stack.enter_context, socket.socketpair())
            inheritance = Inheritance(self._memory, None, holder, 0, NoPreviousSession(), self._takeovers)
            self.held = held = Succession(inheritance, CompiledPart())
            stack.callback(held._records.close)
            self._watch(held._records, "write", "recorded")
            self._watch(held.requests, "sending", "sent")
            self._watch(held.requests, "answered", "answered")
            await self._serve(held)

    async def _serve(self, held: Succession) -> None:
        """As fs/fuse/mount.py."""
        mount, kernel, calls = self._mount, NoKernel(), Dispatcher(held.handles, held.requests)

        async def stay_open() -> None:
            """A killed process ends no session."""

        def make(session):
            session.close, engine = stay_open, NoEngine.of_parts(session, mount.options)
            return Parts(session, mount.servers, held.handles, kernel, mount.options, handover=held, engine=engine)

        start = SessionStart(ledger=held.requests, is_hard=True)
        async with (
            parts_of(mount.fabric, self._line, ADDRESSES, "held", calls, make, start) as parts,
            trio.open_nursery() as self.nursery,
        ):
            self.vfs, self.files = parts.vfs, parts.vfs.files
            self.mapped = MappedPages(held.handles, kernel, self.files)
            held.restore(parts, self.nursery)
            self.nursery.start_soon(parts.run)
            await held.commit_steps()
            if held.mounted is None:
                held.began(Mounted(b"", "", ROOT_INODE, no_lock=False), self._memory.opens)
            if self.left is None:
                mount.serving = self
                mount.waiting.unpark_all()
            await parts.core.session.wait_leased()
            self.has_renewed = True

    async def release(self, number: int, ino: int) -> None:
        """As fs/fuse/takeover.py."""
        if self.held.handles.is_open(number):
            await self.files.release(number, ino)
            self.held.handles.released(number)


class HeldMount:
    """``deadly``: the points at which processes are killed at present. ``activity``: what the program is doing."""

    def __init__(self, world, options: MountSettings) -> None:
        self.fabric, self.servers, self.options = world.fabric, world.servers, options
        self.chance = random.Random(world.chance.random())
        self.counts: Counter[str] = world.counts
        self.serving: Process | None = None
        self.waiting = trio.lowlevel.ParkingLot()
        self.has_holder, self.activity = True, ""
        self.deadly: Collection[str] = ()
        self._uniques = count(2, 2)
        self._hit: Counter[tuple[str, str, bool]] = Counter()

    async def run(self) -> None:
        """The holder. A successor is late only if the session outlasts that."""
        memory = Memory.make()
        async with trio.open_nursery() as nursery:
            for takeovers in count():
                self._process = process = Process(self, memory, takeovers)
                nursery.start_soon(process.run)
                await process.killed.wait()
                memory = process.left
                try:
                    await trio.sleep(self.chance.choice((0.01, 1.0)) if process.has_renewed else 0.01)
                    if not self.has_holder:
                        await trio.sleep_forever()
                except trio.Cancelled:
                    for fd in memory:
                        os.close(fd)
                    raise

    def passes(self, point: str) -> None:
        """A kill is the less likely the more of them have hit this point of this kind of call."""
        place = point, self.activity, self.serving is None
        if point in self.deadly and self._process.left is None and self.chance.random() < 0.4 / (1 + self._hit[place]):
            self._hit[place] += 1
            self.counts["killed in a takeover" if self.serving is None else point] += 1
            self.kill()

    def kill(self) -> None:
        self.serving = None
        if self._process.left is None:
            self._process.kill()

    async def call(self, handler, *, is_recorded: bool = True):
        """One request of the kernel. ``handler`` gets the process. ``is_recorded``: as in fs/fuse/takeover.py."""
        unique, answers = next(self._uniques), []

        async def handle(process: Process, ended: trio.CancelScope) -> None:
            try:
                if is_recorded:
                    process.held.comes_again(unique)
                with process.held.requests.answering(unique) if is_recorded else nullcontext():
                    answer = await handler(process)
            except ShoalError as error:
                answer = error
            if process.left is None:
                answers.append(answer)
                ended.cancel()

        self.passes("called")
        while not answers:
            while (process := self.serving) is None:
                await self.waiting.park()
            with trio.CancelScope() as ended:
                process.nursery.start_soon(handle, process, ended)
                await process.killed.wait()
            if not answers:
                unique |= RESENT
                self.counts["sent again"] += 1
        if isinstance(answers[0], ShoalError):
            raise Broken(f"a call has failed: {answers[0]!r}") from answers[0]
        return answers[0]
