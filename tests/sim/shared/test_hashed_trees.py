"""Writers that spread their files over subdirectories which they make on demand, and remove older ones."""

import pytest
import trio

from shoalfs.base.errors import PosixError
from shoalfs.mds import messages as m
from sim.shared.ranks import DATA, run_job


async def meet(job):
    """The writers meet in a few subdirectories, none of which is the newest."""
    for number in range(8):
        await job.ranks[number % 2].makedirs(f"d/{number}")
    for number in range(6):
        for rank in (job.ranks[number % 2], job.ranks[1 - number % 2]):
            await rank.put(f"d/{number}/{rank.number}")


async def committed(rank):
    await rank.mount.programs.fsyncdir(await rank.find("d"))
    await trio.sleep(0.02)  # the recalls that follow


async def fill(rank, count):
    """Make a file in each of so many new subdirectories. Returns these."""
    for folder in (folders := [f"d/new-{number}" for number in range(count)]):
        await rank.makedirs(folder)
        await rank.put(f"{folder}/old")
    await committed(rank)
    return folders


@pytest.mark.long
def test_new_subdirectories_are_shared_before_the_other_writer_comes():
    async def script(job):
        await meet(job)
        maker, other = job.ranks
        folders = await fill(maker, 12)
        await other.find(folders[0])  # this ends the claims on the names beside it
        await trio.sleep(0.02)
        before, recalls = job.messages(), job.coherence.recalls.sent
        for folder in folders:
            await other.put(f"{folder}/second")
        assert job.coherence.recalls.sent == recalls
        assert job.messages() - before <= 3 * len(folders) + 2  # two lookups and a stat for each, and the commits
        for folder in folders:
            assert await other.get(f"{folder}/old") == await maker.get(f"{folder}/second") == DATA

    run_job(2, script)


def test_a_new_subdirectory_keeps_the_mtime_that_its_maker_has_set():
    async def script(job):
        await meet(job)
        maker, other = job.ranks
        await maker.makedirs("d/new")
        ino = await maker.find("d/new")
        await maker.mount.vfs.attributes.setattr(m.SetAttr(m.ROOT_CREDENTIALS, ino, mtime_ns=7))
        await committed(maker)
        assert ino in job.coherence.sharing.inodes
        for rank in (other, maker):
            assert (await rank.mount.vfs.attributes.stat(ino)).mtime_ns == 7

    run_job(2, script)


def test_subdirectories_in_which_writers_have_not_met_stay_their_makers():
    async def script(job):
        for number in range(12):
            await job.ranks[number % 2].makedirs(f"d/{number}")
        inos = [await job.ranks[0].find(folder) for folder in await fill(job.ranks[0], 4)]
        assert await job.ranks[0].find("d") in job.coherence.sharing.inodes
        assert job.mounts[0].cache.writes.issuperset(inos)

    run_job(2, script)


@pytest.mark.parametrize("then", ["at once", "failover"])
@pytest.mark.parametrize("maker", [0, 1], ids=["a recent kernel", "an old kernel"])
@pytest.mark.long
def test_files_from_before_the_sharing_are_removed_and_renamed_by_steps(maker, then):
    async def script(job):
        await meet(job)
        one, other = job.ranks[maker], job.ranks[1 - maker]
        removed, renamed = (await fill(one, 12))[-2:]
        await one.linux.rename(moved := await one.find(renamed), b"old", b"new")
        assert one.mount.queue.relies_on((moved, b"old"))
        await one.linux.unlink(gone := await one.name(f"{removed}/old"))
        assert one.mount.queue.relies_on(gone)
        if then == "failover":
            await job.replace_leader()
        for rank in (one, other):
            assert await rank.find(f"{removed}/old") is await rank.find(f"{renamed}/old") is None
            assert await rank.get(f"{renamed}/new") == DATA
            assert (await rank.mount.vfs.attributes.getattr(gone[0])).size_bytes == 0

    run_job(2, script)


async def under_a_reduced_lease(job):
    await job.ranks[0].put("d/old")
    await committed(job.ranks[0])
    for rank in job.ranks:
        await rank.find("d/old")
    for number in range(8):
        await job.ranks[number % 2].put(f"d/{number}")
    return "d/old"


async def as_a_single_name(job):
    await meet(job)
    await job.ranks[1].find(path := f"{(await fill(job.ranks[0], 12))[-1]}/old")
    return path


@pytest.mark.parametrize("cache", [under_a_reduced_lease, as_a_single_name])
@pytest.mark.long
def test_a_name_that_another_mount_has_cached_is_not_claimed(cache):
    async def script(job):
        (one, other), path = job.ranks, await cache(job)
        name = await one.name(path)
        ino = (await one.mount.vfs.lookup(m.ROOT_CREDENTIALS, *name)).ino
        await one.mount.metadata.request_write_lease(ino)  # the other mount keeps only the name
        assert ino in one.mount.cache.writes
        assert ino in (other.mount.cache.name(*name), other.mount.cache.shared.name(*name))
        await one.linux.unlink(name)
        assert not one.mount.queue.relies_on(name)
        assert await other.find(path) is None

    run_job(2, script)


def test_an_rmdir_that_fails_leaves_the_mtime_that_was_set():
    async def script(job):
        await meet(job)
        (one, other), who = job.ranks, m.ROOT_CREDENTIALS
        for folder in ("d/new", "d/new/full", *(f"d/new/full/{number}" for number in range(8))):
            await one.makedirs(folder)
        await committed(one)
        await other.put("d/new/file")
        await one.mount.vfs.attributes.setattr(m.SetAttr(who, directory := await one.find("d/new"), mtime_ns=7))
        for name in ("file", "full"):
            await one.stat(f"d/new/{name}")
        with pytest.raises(PosixError, match="not empty"):
            await one.mount.vfs.rmdir(who, directory, b"full")
        assert (await other.mount.vfs.attributes.stat(directory)).mtime_ns == 7

    run_job(2, script)
