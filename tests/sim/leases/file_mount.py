"""A mount of file_world.py: all of the real one from its FUSE handlers down to its session, below a simulated
kernel, with programs that read and write and note what they saw."""

import math
import os
import random
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from harness.in_process.vfs_world import Inside
from harness.native.compiled_part import CompiledPart, Programs
from shoalfs.base.errors import ShoalError
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.connection import Dispatcher
from shoalfs.fs.vfs.parts import Parts
from sim.broken import Broken
from sim.kernel.linux import Kernel
from sim.leases.file_histories import LogCall
from sim.leases.hindered import Hindered
from sim.world import Mount

if TYPE_CHECKING:
    from sim.leases.file_world import FileWorld

PROGRAMS = 2  # on each mount
PLACES: dict[str, tuple[int, ...]] = {"small": (0, 40), "large": (0, 2_000)}
"""The files that are registers, and where in them. The large one has left its inode."""
LOG = "log"
VALUE_BYTES = 8
FIRST = b"0-000000"


class FileMount(Mount, Hindered, Inside):
    """One mount with its kernel and its programs, until it is killed."""

    def __init__(self, world: FileWorld, number: int) -> None:
        super().__init__(world, number)
        self.linux = Kernel(world.machine(number), world.chance, world.counts)
        self.kernel = self.linux.device.cache
        self.handles = OpenHandles(self.linux.device.native)
        self.compiled = CompiledPart(believed=lambda: bool(self.metadata.left_s()))
        self.parts: Parts | None = None  # until its session is open
        self.programs: Programs
        self.scope = trio.CancelScope()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        self.started: list[Running] = []
        chosen = {"ordered_names": self.world.ordered_names, "ordered_close": self.world.ordered_close}
        with self.scope:
            async with self.serving(self.handles, self.kernel, self.compiled, **chosen) as (parts, nursery):
                Inside.__init__(self, parts)
                self.programs = Programs(self.vfs, self.compiled)
                self.linux.device.mount(parts, nursery)
                task_status.started()
                if self.world.files:
                    self.start_programs(nursery)
                else:
                    self.world.ready.append(nursery)
                await trio.sleep_forever()

    def _dispatcher(self, handles: OpenHandles) -> Dispatcher:
        def lost() -> None:
            self.world.heard_of_loss(self.session.session)
            self.parts.session_lost()

        calls = super()._dispatcher(handles)
        calls.owner.on_lost = lost
        return calls

    def start_programs(self, nursery: trio.Nursery) -> None:
        self.started = [self.world.program(self) for _ in range(PROGRAMS)]
        for program in self.started:
            nursery.start_soon(program.run)

    def kill(self) -> None:
        """As SIGKILL together with the machine: nobody hears of it. What its programs had not heard they never will."""
        super().kill()
        self.scope.cancel()


class Running:
    """A program: it takes steps until the world is quiet."""

    def __init__(self, mount: FileMount) -> None:
        self.mount, self.world = mount, mount.world
        self.chance = random.Random(self.world.chance.random())

    async def run(self) -> None:
        while not self.world.is_quiet:
            await trio.sleep(self.chance.expovariate(1 / 0.06))
            try:
                await self._step()
            except ShoalError as error:
                self.world.counts[type(error).__name__] += 1
                await self._start_again()

    async def _step(self) -> None:
        raise NotImplementedError

    async def _start_again(self) -> None:
        """After an error."""

    async def close_failed(self) -> None:
        """After its last step, which may have come before the mount learned that its session was lost."""


class Program(Running):
    """It has files open, writes and reads, and writes down what it did."""

    def __init__(self, mount: FileMount) -> None:
        super().__init__(mount)
        self._opened: dict[str, int] = {}

    async def _start_again(self) -> None:
        """A file that failed goes on failing until it is closed everywhere on the mount."""
        while self._opened:
            with suppress(ShoalError):
                await self.mount.linux.close(self._opened.popitem()[1])

    async def close_failed(self) -> None:
        if any(self.mount.handles.file(number).file.is_lost for number in self._opened.values()):
            await self._start_again()

    async def _step(self) -> None:
        draw = self.chance.random()
        if draw < 0.06:
            await self._append()
        elif draw < 0.12:
            await self._read_log()
        elif draw < 0.15 and self._opened:
            name = self.chance.choice(sorted(self._opened))
            if name != LOG:
                await self._committed_after(name, self.mount.linux.fsync(self._opened[name]))
        elif draw < 0.30 and self._opened:
            name = self.chance.choice(sorted(self._opened))
            await self._close(name, self._opened.pop(name))
        elif draw < 0.40 and (names := sorted(self._opened.keys() & PLACES)):
            await self._reopen(self.chance.choice(names))
        else:
            name = self.chance.choice(sorted(PLACES))
            await self._use(name, self.chance.choice(PLACES[name]), is_write=self.chance.random() < 0.4)

    async def _reopen(self, name: str) -> None:
        """One thread closes the file while another opens it, and writes at once and a little later."""
        old = self._opened.pop(name)

        async def close() -> None:
            await trio.sleep(0.0005)
            await self._close(name, old)

        for result in await settle_all([close, partial(self._use, name, 0, is_write=True)]):
            if isinstance(result, ShoalError):
                raise result
        await trio.sleep(0.06)
        await self._use(name, 0, is_write=True)

    async def _handle(self, name: str, flags: int = os.O_RDWR) -> int:
        if name not in self._opened:
            self._opened[name] = await self.mount.linux.open(self.world.files[name], flags)
        return self._opened[name]

    async def _use(self, name: str, offset: int, *, is_write: bool) -> None:
        call = self.world.begin(self.mount, (name, offset), is_write=is_write)
        number = await self._handle(name)
        if is_write:
            await self.mount.linux.write(number, offset, call.value)
        else:
            call.value = await self.mount.linux.read(number, offset, VALUE_BYTES)
        call.ended = trio.current_time()
        self.world.counts["writes" if is_write else "reads"] += 1

    async def _committed_after(self, name: str, closing: Any) -> None:
        began = trio.current_time()
        await closing
        self.world.check_committed(self.mount, name, began)

    async def _close(self, name: str, number: int) -> None:
        began = trio.current_time()
        await self.mount.linux.close(number)
        await self.world.closed(self.mount, partial(self.world.check_committed, self.mount, name, began))

    async def _append(self) -> None:
        """A few records through one handle, with time between them for others to come."""
        world, mount = self.world, self.mount
        calls: list[LogCall] = []
        number = await mount.linux.open(world.files[LOG], os.O_WRONLY | os.O_APPEND)
        try:
            for _ in range(self.chance.randint(1, 3)):
                call = LogCall(mount.number, trio.current_time(), True, world.new_value(mount))
                calls.append(call)
                world.histories.log.append(call)
                call.session = mount.session.session
                await mount.linux.write(number, None, call.value)
                call.ended, call.session = trio.current_time(), mount.session.session
                await trio.sleep(self.chance.choice((0.0, 0.1)))
        finally:
            await mount.linux.close(number)

        def check() -> None:
            lost = [call for call in calls if call.committed == math.inf]
            if lost and not (world.ordered_close and all(call.excused for call in lost)):
                raise Broken(f"the log was closed without an error, and lacks {lost}")

        await world.closed(mount, check)

    async def _read_log(self) -> None:
        call = LogCall(self.mount.number, trio.current_time(), False, b"")
        self.world.histories.log.append(call)
        number = await self._handle(LOG)
        call.value = await self.mount.linux.read(number)
        call.ended = trio.current_time()
