"""Random calls of three mounts, one at a time, while mounts are cut off for long and leaders change.

Judged by calls and results alone:

* an open file stays readable after its removal, unless its mount may have lost its session;
* once another mount has taken the lock, its former owner can neither write the file nor lock it again beside the other;
* a directory at rest has the mtime of its last change.
"""

import math
import os
import random
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from sim.broken import Broken
from sim.shared.ranks import DATA, Job, Rank, run_job
from sim.world import TTL_S

STEP_S_MAX = 100.0
REST_S = 8.0  # sharing ends well within it


@dataclass
class Machine:
    """What the programs of one mount have open."""

    rank: Rank
    readers: list[int] = field(default_factory=list)
    lock: int | None = None  # the descriptor with the exclusive lock, as far as its program knows
    writer: int | None = None  # of the file that the lock protects
    is_away: bool = False


def _lock_of(machine: Machine, kind: m.LockKind) -> m.Lock:
    return m.Lock(machine.rank.linux.inode_of(machine.lock), True, machine.lock, 0, m.LOCK_END, kind, 0)


class World:
    def __init__(self, job: Job, seed: int) -> None:
        self._job, self._chance = job, random.Random(seed)
        self._machines = [Machine(rank) for rank in job.ranks]
        self._numbers = count(1)
        self._names: list[str] = []
        self._owner: Machine | None = None  # that has taken the lock last
        self._value = DATA  # of the protected file
        self._changed_s = 0.0  # when the last change of the directory has returned

    async def run(self, steps: int) -> None:
        for name in ("lock", "data"):
            await self._job.ranks[0].put(name, syncs=True)
        kinds = (self._create, self._open, self._read, self._remove, self._lock, self._write, self._unlock)
        kinds += (self._lock_again, self._leave, self._return, self._fail_over, self._rest)
        odds = [weight * self._chance.choice((0.2, 1, 1)) for weight in (7, 9, 2, 3, 5, 5, 1, 4, 4, 2, 1, 2)]
        await self._create(self._machines[0])
        for kind in self._chance.choices(kinds, odds, k=steps):
            with trio.move_on_after(STEP_S_MAX) as limit:
                await kind(self._chance.choice([one for one in self._machines if not one.is_away]))
            if limit.cancelled_caught:
                raise Broken(f"{kind.__name__} does not end")
        await self._return(self._machines[0])
        await self._rest(self._machines[0])
        for machine in self._machines:
            await self._read(machine)

    # --- names and open files ----------------------------------------------------------------------------------------

    async def _create(self, machine: Machine) -> None:
        self._names.append(f"d/{next(self._numbers)}")
        await machine.rank.put(self._names[-1], syncs=True)
        self._changed_s = trio.current_time()

    async def _open(self, machine: Machine) -> None:
        if self._names:
            rank, name = machine.rank, self._chance.choice(self._names)
            if self._chance.random() < 0.5:
                await trio.sleep(self._chance.choice((0, REST_S)))
                await rank.get(name)
                await trio.sleep(REST_S / 2)  # the leader learns of that close, and the next open needs no request
            machine.readers.append(await rank.linux.open(await rank.name(name), os.O_RDONLY))

    async def _read(self, machine: Machine) -> None:
        for number in machine.readers:
            try:
                await machine.rank.mount.vfs.attributes.getattr(machine.rank.linux.inode_of(number))
                found = await machine.rank.linux.read(number)
            except ShoalError as error:
                found = error
            if found != DATA:
                raise Broken(f"an open file of mount {machine.rank.number} is gone: {found!r}")
        if machine.readers and self._chance.random() < 0.5:
            await machine.rank.linux.close(machine.readers.pop(0))

    async def _remove(self, machine: Machine) -> None:
        for name in self._chance.sample(self._names, self._chance.randint(0, len(self._names))):
            self._names.remove(name)
            await machine.rank.linux.unlink(await machine.rank.name(name))
            self._changed_s = trio.current_time()

    async def _rest(self, machine: Machine) -> None:
        await trio.sleep(REST_S)
        if (late_s := (await machine.rank.stat("d")).mtime_ns / 1e9 - self._changed_s) > 1e-6:
            raise Broken(f"the directory's mtime is {late_s:.3f} s after its last change")

    # --- the lock ----------------------------------------------------------------------------------------------------

    async def _flock(self, machine: Machine, kind: m.LockKind, *, wait: bool) -> None:
        rank = machine.rank
        lock = _lock_of(machine, kind)
        await FileLocks(rank.mount.session.locks, rank.mount.vfs.files).set(machine.lock, lock, wait=wait)

    async def _lock(self, machine: Machine) -> None:
        """It is free, or its owner is away and will lose it."""
        if machine.lock is None and (self._owner is None or self._owner.is_away):
            machine.lock = await machine.rank.linux.open(await machine.rank.name("lock"), os.O_RDWR)
            if self._chance.random() < 0.5:  # then its mount has the file to itself, and may decide about locks alone
                await machine.rank.linux.write(machine.lock, 0, b"pid")
                await machine.rank.linux.fsync(machine.lock)
            for kind in (m.LockKind.WRITE, m.LockKind.UNLOCK, m.LockKind.WRITE):
                await self._flock(machine, kind, wait=True)
            machine.writer = await machine.rank.linux.open(await machine.rank.name("data"), os.O_RDWR)
            self._owner = machine

    async def _lock_again(self, _: Machine) -> None:
        """The programs of a mount that is away make calls, too. The others wait for their answer: the leader may grant
        the lock long after the request, when it has ended the session of an owner that is away."""
        for machine in [one for one in self._machines if one.lock is not None]:
            with trio.move_on_after(0.5 if machine.is_away else math.inf), suppress(ShoalError):
                locks = machine.rank.mount.session.locks
                if await locks.set(_lock_of(machine, m.LockKind.WRITE)) or self._owner is machine:
                    continue
                if self._owner is not None and not self._owner.is_away:
                    raise Broken(f"mount {machine.rank.number} has got a lock that another has taken")
                await locks.set(_lock_of(machine, m.LockKind.UNLOCK))  # it was free, and the old writer stays fenced

    async def _write(self, machine: Machine) -> None:
        if machine.lock is None:
            return
        value = b"%100d" % next(self._numbers)
        try:
            await machine.rank.linux.write(machine.writer, 0, value)
            await machine.rank.linux.fsync(machine.writer)
        except ShoalError:
            await self._unlock(machine)
        else:
            if self._owner is not machine:
                raise Broken(f"mount {machine.rank.number} has written under a lock that another has taken")
            self._value = value
        if await machine.rank.get("data") != self._value:
            raise Broken("the file lacks the last write under the lock")

    async def _unlock(self, machine: Machine) -> None:
        if machine.lock is None:
            return
        with suppress(ShoalError):
            await self._flock(machine, m.LockKind.UNLOCK, wait=False)
        for number in (machine.writer, machine.lock):
            with suppress(ShoalError):
                await machine.rank.linux.close(number)
        machine.lock = machine.writer = None
        self._owner = None if self._owner is machine else self._owner

    # --- faults ------------------------------------------------------------------------------------------------------

    async def _leave(self, machine: Machine) -> None:
        """A mount that has a lock or a write lease may lose its session, and with it what it has open."""
        if any(one.is_away for one in self._machines):
            return
        machine = self._chance.choice((machine, self._owner or machine))
        await trio.sleep(REST_S)  # unused write leases end
        while machine.lock is not None and machine.readers:
            await machine.rank.linux.close(machine.readers.pop())
        machine.is_away = True
        machine.rank.mount.line.cut()

    async def _return(self, _: Machine) -> None:
        for machine in [one for one in self._machines if one.is_away]:
            await trio.sleep(self._chance.choice((0, 2 * TTL_S)))
            machine.rank.mount.line.heal()
            machine.is_away = False
            await trio.sleep(TTL_S)

    async def _fail_over(self, machine: Machine) -> None:
        """A new leader may end the session of a mount that is away, because it does not know what that has."""
        await self._return(machine)
        await self._job.replace_leader()
        await trio.sleep(TTL_S)


def simulate(seed: int, steps: int = 80) -> None:
    """Run one history. Raises Broken."""
    run_job(3, lambda job: World(job, seed).run(steps), seed)
