"""The ranks of a job, each on a mount of its own with the settings of a new cluster, and what they cost the leader."""

import errno
import os
from contextlib import asynccontextmanager

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from sim.kernel.inodes import Machine
from sim.leases.file_world import FileWorld
from sim.world import run_world

DATA = b"x" * 100


class Rank:
    """System calls by path, through the simulated kernel."""

    def __init__(self, mount) -> None:
        self.mount, self.linux, self.number = mount, mount.linux, mount.number

    async def find(self, path: str) -> int | None:
        return await self.linux.lookup(await self.name(path)) if path else ROOT_INODE

    async def name(self, path: str) -> tuple[int, bytes]:
        above, _, last = path.rpartition("/")
        return await self.find(above), last.encode()

    async def stat(self, path: str):
        return await self.linux.stat(await self.name(path))

    async def makedirs(self, path: str) -> None:
        await _unless_it_exists(self.linux.mkdir(await self.name(path)))

    async def put(self, path: str, *, syncs: bool = False) -> None:
        number = await self.linux.create(await self.name(path), os.O_WRONLY)
        await self.linux.write(number, 0, DATA)
        if syncs:
            await self.linux.fsync(number)
        await self.linux.close(number)

    async def get(self, path: str) -> bytes:
        number = await self.linux.open(await self.name(path), os.O_RDONLY)
        data = await self.linux.read(number)
        await self.linux.close(number)
        return data

    async def append(self, path: str) -> None:
        number = await self.linux.open(await self.name(path), os.O_WRONLY | os.O_APPEND)
        await self.linux.write(number, None, b"x")
        await self.linux.close(number)

    @asynccontextmanager
    async def locked(self, path: str):
        name = await self.name(path)
        number = await _unless_it_exists(self.linux.create(name, os.O_WRONLY))
        number = number or await self.linux.open(name, os.O_WRONLY | os.O_TRUNC)
        locks, ino = FileLocks(self.mount.session.locks, self.mount.vfs.files), self.linux.inode_of(number)
        await locks.set(number, m.Lock(ino, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 0), wait=True)
        yield
        await self.linux.close(number)
        await locks.released(ino, number, 1)


async def _unless_it_exists(making):
    try:
        return await making
    except PosixError as error:
        if error.errno != errno.EEXIST:
            raise
        return None


class Job(FileWorld):
    """Every second rank has Linux 5.15."""

    ordered_names = ordered_close = True

    def machine(self, number: int) -> Machine:
        return Machine(is_recent=number % 2 == 0, preemption=0.0, names_expire_s=0.25 * (number % 2))

    async def _make_files(self, mount) -> None:
        self.ranks = [Rank(one) for one in self.mounts]
        await self.ranks[0].makedirs("d")

    @property
    def coherence(self):
        return self.group.states[self.group.leader].coherence

    def messages(self) -> int:
        """Requests and recalls so far, without renewals."""
        service = self.group.services[self.group.leader]
        return service._service.counters["requests"] - service.counters["periodic"] + self.coherence.recalls.sent

    async def together(self, work) -> None:
        async with trio.open_nursery() as nursery:
            for rank in self.ranks:
                nursery.start_soon(work, rank)


def run_job(ranks: int, script, seed: int = 0, kind: type[Job] = Job) -> None:
    """As ``play``, but it ends with the script."""

    async def run(job: Job) -> None:
        job.mount_count = ranks
        async with job.running():
            await trio.sleep(0.1)  # until all have renewed their sessions
            await script(job)

    run_world(kind, seed, run)
