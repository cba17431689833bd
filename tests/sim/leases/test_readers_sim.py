"""No reader gives an old answer, whatever its state; and the checker finds planted mistakes."""

import os
from unittest.mock import patch

import pytest
import trio

from shoalfs.base.errors import Overloaded
from shoalfs.fs.meta.leased_directories import LeasedDirectories
from shoalfs.mds import messages as m
from shoalfs.mds.leader import directory_grants
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.directory_leases import DirectoryLeases
from shoalfs.mds.readers import service
from sim.broken import Broken
from sim.hunt import hunt, replacing, searches_for
from sim.leases.reader_world import ReaderWorld
from sim.seeds import seeds
from sim.shared.ranks import DATA, run_job
from sim.world import simulate

SECONDS = 12.0
FAULTS = ("reset", "cut", "stop", "leader", *["none"] * 8)

_invalidate, _directories_of = LeasedDirectories.invalidate, directory_grants._directories_of
FOUND_BY = {"recalled names are covered": 6}
MISTAKES = {
    "a read below the index": (service, "has_applied", lambda txn, index: True),
    "nothing is split off": (DirectoryLeases, "split_off", lambda self, inos: None),
    "one directory of a hard link": (directory_grants, "_directories_of", lambda *both: _directories_of(*both)[:1]),
    "recalled inodes are covered": (LeasedDirectories, "covers", lambda self, lease, ino: ino not in lease.busy),
    "recalled names are covered": (
        LeasedDirectories,
        "invalidate",
        lambda self, inos, names=(): _invalidate(self, inos),
    ),
}


@pytest.mark.parametrize("seed", seeds(3, quick=0))
def test_no_mount_gets_an_old_answer_from_a_reader(seed):
    world = simulate(ReaderWorld, seed, SECONDS, FAULTS)
    assert sum(mount.metadata.readers.answers for mount in world.mounts) > 20, world.counts
    assert world.counts["mutations"] > 5


def test_a_repeated_create_recalls_what_readers_have_served_meanwhile(monkeypatch):
    submit, lease_write, applied, may_repeat = MdsService._submit, Coherence.lease_write, [], []

    def lose_reply(self, request, admission, done):
        is_first = request.commands[0].op == m.Op.CREATE and not applied
        submit(self, request, admission, applied.append if is_first else done)

    def delay_repetition(self, call, request):
        if request.commands[0].op == m.Op.CREATE and applied and not may_repeat:
            raise Overloaded("later")

    async def no_directories(self, *arguments, directory, **more):
        return m.WriteLeased(False) if directory else await lease_write(self, *arguments, directory=False, **more)

    async def script(job):
        filler, writer, reader = job.ranks
        for number in range(20):
            await filler.put(f"d/{number}")
        await trio.sleep(6)
        await reader.find("d/0")
        monkeypatch.setattr(Coherence, "lease_write", no_directories)
        monkeypatch.setattr(MdsService, "_submit", lose_reply)
        monkeypatch.setattr(MdsService, "_check_owner", delay_repetition)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: writer.put("d/f", syncs=True))
            await trio.sleep(0.5)
            await job.replace_leader()
            await trio.sleep(0.5)
            await reader.mount.metadata.readers.lease([(await reader.stat("d")).ino])
            ino = (await reader.stat("d/f")).ino
            assert reader.mount.metadata.readers.answers
            may_repeat.append(True)
        assert (await reader.linux.stat(ino)).size_bytes == len(DATA)

    run_job(3, script)


async def fill_directory(job):
    for number in range(20):
        await job.ranks[0].put(f"d/{number}")
    await trio.sleep(6)


async def lease_directory(rank):
    directory, readers = (await rank.stat("d")).ino, rank.mount.metadata.readers
    await readers.lease([directory])
    assert readers.lease_of(directory)


async def lease_during_a_write(job):
    """The write lease is older than the directory lease, and only its holder knows the file's size."""
    _, writer, reader = job.ranks
    await fill_directory(job)
    descriptor = await writer.linux.open(await writer.name("d/0"), os.O_WRONLY)
    await writer.linux.write(descriptor, len(DATA), DATA)
    assert writer.linux.inode_of(descriptor) in job.coherence.table._writers
    await lease_directory(reader)
    if (size_bytes := (await reader.stat("d/0")).size_bytes) != 2 * len(DATA):
        raise Broken(f"an old size is seen: {size_bytes}")


async def lease_during_a_change(job):
    """The directory is leased after the recalls for a chmod, and before the chmod is applied."""
    _, changer, reader = job.ranks
    await fill_directory(job)
    ino, held = await changer.find("d/0"), []
    async with trio.open_nursery() as nursery:
        with patch.object(MdsService, "_submit", lambda *arguments: held.append(arguments)):
            nursery.start_soon(changer.linux.chmod, ino, 0o400)
            await trio.sleep(0.5)
        assert ino in job.coherence.table._changing_inodes
        await lease_directory(reader)
        nursery.start_soon(reader.stat, "d/0")
        await trio.sleep(0.1)
        for arguments in held:
            MdsService._submit(*arguments)
    if (mode := (await reader.stat("d/0")).mode & 0o777) != 0o400:
        raise Broken(f"an old mode is seen: {mode:o}")


@pytest.mark.parametrize("script", [lease_during_a_write, lease_during_a_change])
def test_a_directory_lease_leaves_out_busy_inodes(script):
    run_job(3, script)


@pytest.mark.parametrize("script", [lease_during_a_write, lease_during_a_change])
def test_a_lease_that_covers_busy_inodes_is_found(script, monkeypatch):
    """Random histories seldom show this mistake."""
    monkeypatch.setattr(DirectoryLeases, "busy_in", lambda self, directory: [])
    with pytest.raises(Broken, match="an old"):
        run_job(3, script)


@searches_for(**{name: replacing(*patch) for name, patch in MISTAKES.items()})
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(name, monkeypatch):
    monkeypatch.setattr(*MISTAKES[name])
    hunt(name, lambda seed: simulate(ReaderWorld, seed, SECONDS, FAULTS), 100, FOUND_BY.get(name, 0))
