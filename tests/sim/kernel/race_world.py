"""Threads on two mounts race through simulated kernels that often preempt them. Nothing breaks, so no call may fail and
no write is excused. One seed, one history; the seed also chooses the kind of machine.

Bytes, sizes, modes and names must be linearizable registers. As docs/internals/leases.md says, a call in progress may
be visible on its own mount before or after the others.
"""

import itertools
import math
import os
import stat
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio

from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.meta.expiring_names import PAUSE_TICKS, TIMEOUT_MS_MAX
from shoalfs.mds.messages import GETATTR, LOOKUP, ROOT_CREDENTIALS
from sim.broken import Broken
from sim.kernel.inodes import Machine
from sim.kernel.linux import Kernel
from sim.leases.file_mount import FileMount
from sim.leases.file_world import FileWorld
from sim.raft.check_registers import RegisterCall, is_linearizable
from sim.world import play

RECORD_BYTES = 8
_RECORDS = 6  # of the file at first: a page and a half
_ROUNDS = 12
_SETTLED_S = 0.5
_HANG_S = 120.0
_NAMES = (b"a", b"b", b"c")

Step = Callable[[Kernel], Awaitable[None]]


@dataclass
class Call:
    mount: int
    began: float
    ended: float
    is_write: bool
    value: Any

    def __repr__(self) -> str:
        verb = "wrote" if self.is_write else "read"
        return f"mount {self.mount} {verb} {self.value!r} from {self.began:.4f} to {self.ended:.4f}"


def check_register(name: object, calls: list[Call]) -> None:
    """It is None at first. Raises Broken."""
    writes = [call for call in calls if call.is_write]

    def widened(call: Call) -> RegisterCall:
        own = [w for w in writes if w.mount == call.mount and w.began <= call.ended and call.began <= w.ended]
        span = [call] if call.is_write else [call, *own]
        return RegisterCall(min(c.began for c in span), max(c.ended for c in span), call.is_write, call.value)

    def fits(reads: list[Call]) -> bool:
        return is_linearizable(_without_implied({widened(call) for call in writes + reads}), None)

    reads = [call for call in calls if not call.is_write]
    if not fits(reads):
        wrong = next(read for count, read in enumerate(reads, 1) if not fits(reads[:count]))
        before = [write for write in writes if write.began <= wrong.ended][-3:]
        raise Broken(f"{name} is no register: {wrong} after {before}")


def _without_implied(calls: set[RegisterCall]) -> list[RegisterCall]:
    """A read that encloses another of the same value fits if that one does. This keeps the search short."""
    kept, latest = [], {}
    for call in sorted(calls, key=lambda call: (call.answered_at, -call.called_at)):
        if call.is_write:
            kept.append(call)
        elif call.called_at > latest.get(call.value, -math.inf):
            latest[call.value] = call.called_at
            kept.append(call)
    return kept


async def _read_out_of_order(read: Any, kernel: Kernel, method: Any, request: Any) -> Any:
    """The tasks that wait for attributes need not run in the order of the leader's replies."""
    reply = await read(method, request)
    if method in (GETATTR, LOOKUP):
        await kernel.scheduler.preempt()
    return reply


class RaceWorld(FileWorld):
    mount_count = 2

    def __init__(self, seed: int, *, names_expire: bool = False, is_ordered: bool = True) -> None:
        self.ordered_names = self.ordered_close = is_ordered
        super().__init__(seed)
        self._machine = Machine(seed % 2 == 0, seed % 5 != 4, 4 * RECORD_BYTES, self.chance.choice((0.15, 0.4)))
        if names_expire:
            expiry = {"names_expire_s": TIMEOUT_MS_MAX / 1000, "has_expire_only": seed % 2 == 1}
            self._machine = replace(self._machine, is_recent=False, **expiry)
        self._calls: defaultdict[object, list[Call]] = defaultdict(list)
        self._records = 0
        self._mtime_ns = self._mtime_before_change_ns = 0  # the latest that a stat of the directory has shown
        self.forgets_conflicts = seed % 3 != 0
        self._changed_at: dict[Kernel, float] = {}
        self._names: dict[bytes, int] = {}

    def machine(self, number: int) -> Machine:
        return self._machine

    async def _make_files(self, mount: FileMount) -> None:
        self.kernels = [mount.linux for mount in self.mounts]
        if self.forgets_conflicts:
            self.nursery.start_soon(self._forget_conflicts)
        for one in self.mounts:
            one.session.read = partial(_read_out_of_order, one.session.read, one.linux)
        self._directory = (await mount.vfs.mkdir(ROOT_CREDENTIALS, ROOT_INODE, b"d", 0o755)).ino
        self._path, kernel = (self._directory, b"file"), mount.linux
        with self._call(kernel, is_write=True) as values:
            number = await kernel.create(self._path, os.O_RDWR)
            values |= {"mode": 0o644, "entries": 1}
        self._ino = kernel.inode_of(number)
        await self._write(kernel, number, 0, _RECORDS)
        await kernel.close(number)

    async def settle(self) -> None:
        """Each race has made its last reads."""

    def check(self) -> None:
        for name, calls in self._calls.items():
            check_register(name, calls)
            self.counts["checked"] += len(calls)

    @contextmanager
    def _call(self, kernel: Kernel, *, is_write: bool = False) -> Iterator[dict[object, Any]]:
        """Yields a dictionary for what the call has seen or written, by register."""
        began, values = trio.current_time(), {}
        yield values
        if is_write:
            self._changed_at[kernel] = trio.current_time()
        for name, value in values.items():
            self._calls[name].append(Call(self.kernels.index(kernel), began, trio.current_time(), is_write, value))

    async def _think(self) -> None:
        await trio.sleep(self.chance.choice((0.002, 0.02, 0.1)) * self.chance.uniform(0.5, 1.5))

    async def _race(self, change: Step, *steps: Step, rounds: int = _ROUNDS) -> None:
        """One change after the other, on any mount. Meanwhile each mount has a thread for each of ``steps``."""
        is_over = False

        async def repeat(step: Step, kernel: Kernel) -> None:
            while not is_over:
                await self._think()
                await step(kernel)

        with trio.move_on_after(_HANG_S):
            async with trio.open_nursery() as nursery:
                for kernel in self.kernels:
                    for step in steps:
                        nursery.start_soon(repeat, step, kernel)
                for _ in range(rounds):
                    before_ns = self._mtime_ns
                    await change(self.chance.choice(self.kernels))
                    self._mtime_before_change_ns = before_ns
                    await self._think()
                is_over = True
            return
        raise Broken("a call hangs")

    # --- races -------------------------------------------------------------------------------------------------------

    async def reopen(self) -> None:
        """A closed file is rewritten, and then loaded by several threads at once."""

        async def rewrite_and_load(kernel: Kernel) -> None:
            number = await kernel.open(self._path, os.O_WRONLY)
            for index in range(self._records - 2, self._records + self.chance.randrange(2)):
                await self._write(kernel, number, index)
            await kernel.close(number)
            async with trio.open_nursery() as nursery:
                for reader in self.kernels * 4:
                    nursery.start_soon(partial(self._read, reader, times=1))

        await self._race(rewrite_and_load)

    async def overwrite(self) -> None:
        await self._race(self._overwrite, self._read, self._read, self._stat)

    async def one_mount(self) -> None:
        """No recall drops pages that the mount's own threads have left outdated."""
        del self.kernels[1:]
        await self._race(self._overwrite, self._read, self._read, self._read, self._stat)

    async def follow(self) -> None:
        await self._race(self._append, self._read, self._read, self._stat)

    async def follow_on_one_mount(self) -> None:
        """Writes wait for no recall, so several fit into one delay of a reader."""
        del self.kernels[1:]

        async def append_many(kernel: Kernel) -> None:
            flags = self.chance.choice((0, 0, os.O_APPEND, os.O_APPEND | os.O_DSYNC))
            number = await kernel.open(self._path, os.O_WRONLY | flags)
            for _ in range(_ROUNDS):
                await self._write(kernel, number, None if flags else self._records)
                await trio.sleep(0.001)
            await kernel.close(number)

        await self._race(append_many, self._read, self._read, self._read, self._stat, rounds=6)

    async def append_alone(self) -> None:
        """Old kernels keep the last page at an append, and after a chmod they do not notice the new mtime."""

        async def append_and_read(kernel: Kernel) -> None:
            await self._read(kernel, times=1)
            number, stays_open = await kernel.open(self._path, os.O_WRONLY | os.O_APPEND), self.chance.random() < 0.5
            await self._write(kernel, number, None)
            if stays_open:
                await self._chmod(kernel, self._ino)
                await self._read(kernel, times=1)
            await kernel.close(number)
            await self._chmod(kernel, self._ino)
            await self._read(kernel, times=1)

        del self.kernels[1:]
        await self._race(append_and_read)

    async def attributes(self) -> None:
        await self._race(self._chmod, self._stat, self._stat, self._list, self._reclaim)

    async def names(self) -> None:
        await self._race(self._change_name, self._lookup, self._list, self._stat_directory, self._stat_directory)

    async def open_names(self) -> None:
        """The recall of a name also waits for the pages of its file."""

        async def open_and_change(kernel: Kernel) -> None:
            opened = [(one, await one.open(ino, os.O_RDONLY)) for one in self.kernels for ino in self._names.values()]
            await self._change_name(kernel)
            for one, number in opened:
                await self._lookup(one)
                await one.close(number)

        await self._race(open_and_change, self._list, self._list, self._list)

    async def expiring_names(self) -> None:
        """Seldom enough for the kernel to cache them each time. It cannot invalidate them."""
        for _ in range(3):
            await self._race(self._change_name, self._lookup, self._list, rounds=3)
            await trio.sleep(PAUSE_TICKS / 10 + 1)

    async def expiring_unused(self) -> None:
        """A name changes at about the time when it expires in a kernel that has stopped using it."""
        for _ in range(6):
            reader, changer = self.chance.sample(self.kernels, 2)
            await trio.sleep(PAUSE_TICKS / 10 + 1)
            await self._lookup(reader)
            await trio.sleep(self.chance.choice((0.2, 0.8)) * self.chance.uniform(0.5, 1))
            await self._change_name(changer)
            for kernel in (reader, changer):
                await self._lookup(kernel)

    async def expiring_rename(self) -> None:
        """One mount renames a name that its kernel has cached, and the other removes the new name before it expires."""
        (old, new, _), directory = _NAMES, self._directory
        for _ in range(3):
            renamer, remover = self.chance.sample(self.kernels, 2)
            with self._call(remover, is_write=True) as values:
                number = await remover.create((directory, old), os.O_WRONLY)
                values[old] = ino = remover.inode_of(number)
            await remover.close(number)
            await trio.sleep(PAUSE_TICKS / 10 + 1)
            await self._lookup(renamer)
            with self._call(renamer, is_write=True) as values:
                await renamer.rename(directory, old, new)
                values |= {old: None, new: ino}
            with self._call(remover, is_write=True) as values:
                await remover.unlink((directory, new))
                values[new] = None
            for kernel in (renamer, remover):
                await self._lookup(kernel)

    async def expiring_beside_additions(self) -> None:
        """Names change while both mounts add others, so that leases are reduced, shared and granted in full again."""
        await self.beside_additions()

    async def beside_additions(self) -> None:
        numbers = itertools.count()

        async def change(kernel: Kernel) -> None:
            for _ in range(self.chance.choice((0, 1, 4))):
                adder, name = self.chance.choice((kernel, *self.kernels)), b"new %d" % next(numbers)
                for one in self.kernels:
                    await self._find(one, name)
                with self._call(adder, is_write=True) as values:
                    number = await adder.create((self._directory, name), os.O_WRONLY)
                    values[name] = adder.inode_of(number)
                await adder.close(number)
                for one in self.kernels:
                    await self._find(one, name)
            await self._change_name(kernel)
            for one in self.kernels:
                await self._lookup(one)

        for _ in range(3):
            await self._race(change, self._lookup, rounds=4)
            await trio.sleep(PAUSE_TICKS / 10 + 1)

    async def poll(self) -> None:
        """Requests follow a change so closely that replies from before and after it are in flight together."""

        async def stat_soon(kernel: Kernel) -> None:
            await trio.sleep(self.chance.uniform(0, 0.025))
            await self._stat(kernel, self._ino)

        async def change(kernel: Kernel) -> None:
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(stat_soon, self.kernels[1])
                await self._chmod(self.kernels[0])
            for poller in self.kernels:
                await self._stat(poller, self._ino)

        for _ in range(3):
            await self._race(change)

    async def chmods(self) -> None:
        async def change(kernel: Kernel) -> None:
            async with trio.open_nursery() as nursery:
                for one in self.kernels:
                    nursery.start_soon(self._chmod, one)
                    await trio.sleep(self.chance.uniform(0, 0.04))
            for one in self.kernels:
                await self._stat(one, self._ino)

        await self._race(change)

    async def evict(self) -> None:
        """An inode goes between its recall and the installation of a listing."""

        async def change(kernel: Kernel) -> None:
            await self._chmod(self.kernels[0])
            for one in self.kernels:
                await self._reclaim(one)
            await self._think()
            for one in self.kernels:
                await self._stat(one)

        await self._race(change, self._list)

    async def rebuild(self) -> None:
        """A recall follows the reply to a lookup, from which the kernel has yet to build the inode."""
        changer, reader = self.kernels

        async def stat_soon() -> None:
            await trio.sleep(self.chance.uniform(0, 0.025))
            await self._stat(reader)

        async def change(kernel: Kernel) -> None:
            await self._reclaim(reader)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stat_soon)
                await self._chmod(changer)
            await self._stat(reader)

        for _ in range(3):
            await self._race(change)

    async def follow_and_chmod(self) -> None:
        await self._race(self._append, self._read, self._read, self._chmod_growing)

    async def mixed(self) -> None:
        async def change(kernel: Kernel) -> None:
            await self.chance.choice((self._overwrite, self._append, self._change_name))(kernel)

        async def anything(kernel: Kernel) -> None:
            steps = self._read, self._read, self._stat, self._list, self._lookup, self._chmod_growing, self._reclaim
            await self.chance.choice(steps)(kernel)

        await self._race(change, anything, anything, anything)

    async def new_files(self) -> None:
        """Files are created under the directory's write lease, which is recalled while they are open."""
        writer, reader = self.kernels
        for count in range(2 * _ROUNDS):
            await writer.close(await writer.create((self._directory, b"%d" % count), os.O_WRONLY))
        number = await writer.create(path := (self._directory, b"log"), os.O_WRONLY)
        await writer.write(number, 0, b"line")
        written_ns = int(trio.current_time() * 1e9)
        await trio.sleep(self.chance.uniform(0.15, 1.5))
        for kernel in (reader, writer):
            found = await kernel.stat(path)
            if found.size_bytes != len(b"line") or found.mtime_ns > written_ns:
                raise Broken(f"a file that was last written at {written_ns} has {found}")

    # --- their steps -------------------------------------------------------------------------------------------------

    async def _write(self, kernel: Kernel, number: int, index: int | None, count: int = 1) -> None:
        record, first = self.new_value(self.mounts[0]), self._records if index is None else index
        self._records = max(self._records, first + count)
        with self._call(kernel, is_write=True) as values:
            await kernel.write(number, None if index is None else index * RECORD_BYTES, record * count)
            values |= {f"record {at}": record for at in range(first, first + count)}
            values["size"] = self._records * RECORD_BYTES

    async def _write_some(self, kernel: Kernel, flags: int, index: Callable[[], int | None]) -> None:
        number = await kernel.open(self._path, os.O_WRONLY | flags)
        for _ in range(self.chance.randint(1, 3)):
            await self._write(kernel, number, index())
            await self._think()
        await kernel.close(number)

    async def _overwrite(self, kernel: Kernel) -> None:
        await self._write_some(kernel, 0, lambda: self.chance.randrange(self._records))

    async def _append(self, kernel: Kernel) -> None:
        flags = self.chance.choice((0, os.O_APPEND))
        await self._write_some(kernel, flags, lambda: None if flags or self._records % 2 else self._records)

    async def _read(self, kernel: Kernel, times: int = 0) -> None:
        """The last records. One behind the end of the file is None."""
        number = await kernel.open(self._path, os.O_RDONLY)
        for _ in range(times or self.chance.choice((1, 3, 10))):
            first = self._records - _RECORDS
            with self._call(kernel) as values:
                data = await kernel.read(number, first * RECORD_BYTES)
                for at in range(self._records - first + 1):
                    values[f"record {first + at}"] = data[at * RECORD_BYTES :][:RECORD_BYTES] or None
            await self._think()
        await kernel.close(number)

    async def _stat(self, kernel: Kernel, ino: int = 0) -> None:
        with self._call(kernel) as values:
            found = await kernel.stat(ino or self.chance.choice((self._path, self._ino)))
            values |= {"mode": stat.S_IMODE(found.mode), "size": found.size_bytes}

    async def _chmod(self, kernel: Kernel, ino: int = 0) -> None:
        with self._call(kernel, is_write=True) as values:
            values["mode"] = self.chance.randrange(0o1000)
            await kernel.chmod(ino or self._path, values["mode"])

    async def _chmod_growing(self, kernel: Kernel) -> None:
        """Not by threads that the mount cannot track: see the exceptions in docs/reference/posix.md."""
        if self._machine.shows_threads:
            await self._chmod(kernel)

    async def _reclaim(self, kernel: Kernel) -> None:
        """On an old kernel not just after a change of its own: see the exceptions in docs/reference/posix.md."""
        if self._machine.is_recent or trio.current_time() > self._changed_at.get(kernel, -math.inf) + _SETTLED_S:
            kernel.reclaim()

    async def _change_name(self, kernel: Kernel) -> None:
        (name, other), names, number = self.chance.sample(_NAMES, 2), self._names, None
        with self._call(kernel, is_write=True) as values:
            if name not in names:
                number = await kernel.create((self._directory, name), os.O_WRONLY)
                names[name] = kernel.inode_of(number)
            elif self.chance.random() < 0.5:
                await kernel.unlink((self._directory, name))
                del names[name]
            else:
                await kernel.rename(self._directory, name, other)
                values[other] = names[other] = names.pop(name)
            values |= {name: names.get(name), "entries": 1 + len(names)}
        if number is not None:
            await kernel.close(number)

    async def _lookup(self, kernel: Kernel) -> None:
        for name in _NAMES:
            await self._find(kernel, name)

    async def _find(self, kernel: Kernel, name: bytes) -> None:
        with self._call(kernel) as values:
            values[name] = await kernel.lookup((self._directory, name))

    async def _list(self, kernel: Kernel) -> None:
        with self._call(kernel) as values:
            found = await kernel.listdir(self._directory)
            values |= {name: found.get(name) for name in _NAMES}

    async def _stat_directory(self, kernel: Kernel) -> None:
        """With a link count of 1, names are claimed: the times have to reveal each change, and the size may lag."""
        before_ns = self._mtime_before_change_ns
        with self._call(kernel) as values:
            found = await kernel.stat(self._directory)
            if found.nlink != 1:
                values["entries"] = found.size_bytes
            elif found.mtime_ns <= before_ns:
                raise Broken(f"the directory's mtime {found.mtime_ns} hides a change after {before_ns}")
            self._mtime_ns = max(self._mtime_ns, found.mtime_ns)


RACES = (
    "reopen",
    "overwrite",
    "one_mount",
    "follow",
    "follow_on_one_mount",
    "append_alone",
    "attributes",
    "names",
    "open_names",
    "expiring_names",
    "expiring_unused",
    "expiring_rename",
    "expiring_beside_additions",
    "beside_additions",
    "poll",
    "chmods",
    "evict",
    "rebuild",
    "follow_and_chmod",
    "mixed",
    "new_files",
)


def simulate_race(race: str, seed: int, *, is_ordered: bool = True) -> RaceWorld:
    """Run one history. ``is_ordered``: with the settings of a new cluster. Raises Broken."""
    options = {"names_expire": race.startswith("expiring"), "is_ordered": is_ordered}
    return play(RaceWorld, getattr(RaceWorld, race), seed, **options)
