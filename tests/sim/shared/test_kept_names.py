"""Adding a name disturbs nobody: other mounts keep the names that exist, and no call waits until a name has expired."""

import os
from contextlib import asynccontextmanager

import pytest
import trio

from shoalfs.base.limits import CONTENDED_CHANGES_MAX, RECALLED_ENTRIES_MAX
from shoalfs.fs.native.interface import NothingNative
from shoalfs.mds import messages as m
from shoalfs.mds.leases.sharing import PAUSE_MS
from sim.kernel.inodes import Machine
from sim.shared.ranks import Job, run_job

EXPIRY_S = 0.25
OLD = [f"d/old-{number}" for number in range(3)]


class OldKernels(Job):
    def machine(self, number):
        return Machine(is_recent=False, preemption=0.0, names_expire_s=EXPIRY_S)


class NewKernels(Job):
    def machine(self, number):
        return Machine(is_recent=False, preemption=0.0, names_expire_s=EXPIRY_S, has_expire_only=True)


@asynccontextmanager
async def without_expiry():
    """The clock is simulated: only a wait makes it advance that far."""
    began_s = trio.current_time()
    yield
    assert trio.current_time() - began_s < EXPIRY_S / 2


async def cached(job, paths=OLD):
    """The second rank has just used these files. Returns their inodes."""
    for path in paths:
        await job.ranks[0].put(path)
    await trio.sleep(PAUSE_MS / 1000 + 1)
    return await found(job.ranks[1], paths)


async def found(rank, paths=OLD):
    return [await rank.find(path) for path in paths]


def lookups_of(rank):
    """A list to which the names are added that the rank's mount requests from now on."""
    names, read = [], rank.mount.session.read

    async def noting(method, request, *arguments, **options):
        if isinstance(request, m.Lookup):
            names.append(request.name)
        return await read(method, request, *arguments, **options)

    rank.mount.session.read = noting
    return names


async def share(job):
    directory = await job.ranks[0].find("d")
    for number in range(4):
        await job.ranks[0].put(f"d/first-{number}")
    assert directory in job.coherence.sharing.inodes
    return directory


@pytest.mark.long
@pytest.mark.parametrize("writers", [1, 2])
def test_reader_keeps_its_names_and_no_writer_waits(writers):
    async def script(job):
        inodes, reader, states = await cached(job), job.ranks[1], set()
        directory, asked = await reader.find("d"), lookups_of(reader)
        for number in range(CONTENDED_CHANGES_MAX + 8):
            async with without_expiry():
                await job.ranks[number % writers].put(f"d/{number}")
            assert await found(reader) == inodes
            states.add(directory in job.coherence.sharing.inodes)
        while directory in job.coherence.sharing.inodes:
            assert await found(reader) == inodes
            await trio.sleep(EXPIRY_S / 2)
        async with without_expiry():
            await job.ranks[0].put("d/last")
        assert True in states
        assert not [name for name in asked if name.startswith(b"old")]

    run_job(2, script, kind=OldKernels)


@pytest.mark.long
def test_mkdir_of_a_name_that_exists_recalls_no_name():
    async def script(job):
        await cached(job)
        directory, vfs = await job.ranks[0].find("d"), job.mounts[0].vfs
        async with without_expiry():
            with pytest.raises(Exception, match="exists"):
                await vfs.attributes.change(m.Op.MKDIR, m.Mkdir(m.ROOT_CREDENTIALS, directory, b"old-0", 0o755))

    run_job(2, script, kind=OldKernels)


@pytest.mark.parametrize("kind", [OldKernels, NewKernels, Job])
@pytest.mark.parametrize("then", ["at once", "after the sharing", "failover"])
def test_kept_names_end_with_their_change_and_missing_ones_at_once(kind, then):
    async def script(job):
        await cached(job)
        writer, reader = job.ranks
        assert await reader.find("d/first-3") is None
        directory = await share(job)
        assert await reader.find("d/first-3")
        if then == "failover":
            await job.replace_leader()
        elif then == "after the sharing":
            await trio.sleep(PAUSE_MS / 1000 + 1)
        inodes = await found(reader)
        await writer.linux.rename(directory, b"old-0", b"old-1")
        assert await found(reader) == [None, inodes[0], inodes[2]]
        await writer.linux.unlink((directory, b"old-2"))
        assert await found(reader) == [None, inodes[0], None]

    run_job(2, script, kind=kind)


@pytest.mark.parametrize("kind", [OldKernels, Job])
def test_kept_name_that_its_mount_renames_is_recalled_under_the_new_name(kind):
    async def script(job):
        job.ranks.reverse()  # in a Job, the reader's kernel then has long timeouts
        await cached(job)
        (writer, reader), directory = job.ranks, await job.ranks[0].find("d")
        for number in range(4):
            await job.ranks[number % 2].put(f"d/{number}")
        assert directory in job.coherence.sharing.inodes
        await found(reader)
        await reader.linux.rename(directory, b"old-0", b"moved")
        await writer.linux.unlink((directory, b"moved"))
        assert await found(reader, ["d/moved", OLD[0]]) == [None, None]

    run_job(2, script, kind=kind)


def test_changes_of_newer_names_recall_nothing():
    async def script(job):
        await cached(job)
        writer, directory = job.ranks[0], await share(job)
        await writer.put("d/draft", syncs=True)
        before = job.coherence.recalls.sent
        await writer.linux.rename(directory, b"draft", b"done")
        await writer.linux.unlink((directory, b"done"))
        assert job.coherence.recalls.sent == before

    run_job(2, script, kind=OldKernels)


def test_idle_mount_gives_up_few_names_at_once():
    async def script(job):
        await cached(job)
        await trio.sleep(2.0)
        async with without_expiry():
            await job.ranks[0].put("d/new")
        assert job.coherence.table.writer(await job.ranks[0].find("d"))

    run_job(2, script, kind=OldKernels)


@pytest.mark.long
def test_idle_mount_keeps_many_names_until_the_writer_has_made_as_many(monkeypatch):
    monkeypatch.setattr(NothingNative, "is_given", lambda *_: True)  # the reader uses all names; the model records none

    async def script(job):
        paths = [f"d/old-{number}" for number in range(2 * RECALLED_ENTRIES_MAX)]
        await cached(job, paths)
        await trio.sleep(2.0)
        directory, made = await job.ranks[0].find("d"), 0
        while not job.coherence.table.writer(directory):
            made += 1
            await job.ranks[0].put(f"d/{made}")
            assert made < 4 * len(paths)
        assert made > len(paths) / 4

    run_job(2, script, kind=OldKernels)


def test_mount_that_only_lists_does_not_keep_the_lease_from_a_writer():
    async def script(job):
        await cached(job)
        (writer, reader), directory = job.ranks, await job.ranks[0].find("d")
        await writer.put("d/refused")
        assert job.coherence.table.writer(directory) is None
        for _ in range(15):
            await trio.sleep(0.1)
            await reader.linux.listdir(directory)
        await writer.put("d/granted")
        assert job.coherence.table.writer(directory) is not None

    run_job(2, script, kind=OldKernels)


def test_directory_that_is_listed_again_and_again_stands_still():
    """As Python's importer does, whenever the mtime has changed."""

    async def script(job):
        await cached(job)
        directory, reader, listings, seen_ns = await share(job), job.ranks[1], 0, 0
        for _ in range(50):
            await trio.sleep(0.002)
            if (mtime_ns := (await reader.stat("d")).mtime_ns) != seen_ns:
                seen_ns, listings = mtime_ns, listings + bool(await reader.linux.listdir(directory))
        assert listings < 12

    run_job(2, script, kind=OldKernels)


@pytest.mark.parametrize("change", ["unlink", "rename"])
def test_new_kernel_expires_a_removed_name_at_once(change):
    async def script(job):
        await cached(job)
        writer, directory = job.ranks[0], await job.ranks[0].find("d")
        async with without_expiry():
            if change == "unlink":
                await writer.linux.unlink((directory, b"old-0"))
            else:
                await writer.linux.rename(directory, b"old-0", b"new")
        assert await job.ranks[1].find(OLD[0]) is None

    run_job(2, script, kind=NewKernels)


def test_mounts_that_hold_the_lock_and_remove_each_others_names_wait_for_the_expiry():
    async def script(job):
        await cached(job)
        directory = await job.ranks[0].find("d")
        await job.together(found)
        with trio.fail_after(3 * EXPIRY_S):
            await job.together(lambda rank: rank.linux.unlink((directory, os.fsencode(f"old-{rank.number}"))))
        for rank in job.ranks:
            assert await found(rank, OLD[:2]) == [None, None]

    run_job(2, script, kind=NewKernels)


def test_kept_names_do_not_keep_a_directory_shared_while_it_is_emptied():
    async def script(job):
        paths = [f"d/old-{number}" for number in range(CONTENDED_CHANGES_MAX + 8)]
        await cached(job, paths)
        directory = await share(job)
        for path in paths:
            await job.ranks[0].linux.unlink(await job.ranks[0].name(path))
        assert not job.coherence.conflicts.is_contended(directory)

    run_job(2, script, kind=OldKernels)
