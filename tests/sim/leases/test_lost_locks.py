"""A lost lock fences the writers of its mount, no lock call succeeds without a lease, and a session that is kept keeps
its open files."""

import errno
import os
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.errors import ShoalError
from shoalfs.cli.reports.diagnosis import lost_locks
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from shoalfs.mds.client.inode_path import find_path
from shoalfs.mds.query import scans
from sim.shared.ranks import DATA, run_job
from sim.world import TTL_S

SHARED, EXCLUSIVE, UNLOCK = m.LockKind.READ, m.LockKind.WRITE, m.LockKind.UNLOCK
NEW = b"n" * len(DATA)


async def opened(rank, path, flags=os.O_RDWR):
    return await rank.linux.open(await rank.name(path), flags)


async def flock(rank, number, kind, *, wait=True):
    lock = m.Lock(rank.linux.inode_of(number), True, number, 0, m.LOCK_END, kind, 77)
    await FileLocks(rank.mount.session.locks, rank.mount.vfs.files).set(number, lock, wait=wait)


async def gives_eio(call, *arguments):
    with pytest.raises(ShoalError, check=lambda error: error.errno == errno.EIO):
        await call(*arguments)


async def evict(job, rank):
    await job.group.services[job.group.leader]._evict(None, m.EvictSession(rank.mount.session.session), b"")


async def prepare(job):
    for name in ("d/lock", "d/data"):
        await job.ranks[0].put(name, syncs=True)
    await trio.sleep(3.0)
    return job.ranks


async def succeed(rank):
    await flock(rank, await opened(rank, "d/lock"), EXCLUSIVE)
    await rank.linux.write(number := await opened(rank, "d/data"), 0, NEW)
    await rank.linux.fsync(number)
    await rank.linux.close(number)


def truncate(rank, number):
    request = m.SetAttr(m.ROOT_CREDENTIALS, rank.linux.inode_of(number), size_bytes=1, by_handle=True)
    return rank.mount.vfs.attributes.setattr(request, number)


CHANGES = {
    "write": (os.O_RDWR, lambda rank, number: rank.linux.write(number, 0, b"old")),
    "synced write": (os.O_WRONLY | os.O_SYNC, lambda rank, number: rank.linux.write(number, 0, b"old")),
    "append": (os.O_WRONLY | os.O_APPEND, lambda rank, number: rank.linux.write(number, None, b"old")),
    "truncate": (os.O_WRONLY, truncate),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("is_waiting", [False, True], ids=["after the cut", "during the cut"])
@pytest.mark.long
def test_lost_lock_file_fences_the_writer_of_another_file(change, is_waiting):
    flags, call = CHANGES[change]

    async def script(job):
        old, new = await prepare(job)
        await flock(old, await opened(old, "d/lock", os.O_RDONLY), EXCLUSIVE)
        writer, reader = await opened(old, "d/data", flags), await opened(old, "d/data", os.O_RDONLY)
        await new.get("d/data")  # so the old mount has no write lease, and has to ask
        old.mount.line.cut()
        await succeed(new)
        async with trio.open_nursery() as nursery:
            if is_waiting:
                nursery.start_soon(gives_eio, call, old, writer)
                await trio.sleep(0.5)
            old.mount.line.heal()
            await trio.sleep(TTL_S)
        await gives_eio(call, old, writer)
        await gives_eio(old.linux.fsync, writer)
        await gives_eio(old.linux.close, writer)
        assert await new.get("d/data") == NEW
        if not is_waiting:  # otherwise the file may have lost bytes, which its readers learn too
            assert await old.linux.read(reader) == NEW
        await old.linux.close(reader)
        await trio.sleep(0.1)
        await old.append("d/data")
        assert await new.get("d/data") == NEW + b"x"

    run_job(2, script)


@pytest.mark.long
def test_lost_session_without_locks_fences_no_writer():
    async def script(job):
        one, other = await prepare(job)
        number = await opened(one, "d/data")
        for kind in (EXCLUSIVE, UNLOCK):
            await flock(one, number, kind)
        await evict(job, one)
        await trio.sleep(TTL_S)
        await one.linux.write(number, 0, NEW)
        await one.linux.close(number)
        assert await other.get("d/data") == NEW

    run_job(2, script)


def test_log_and_status_name_the_lost_locks(caplog):
    def notes(job, rank):
        reported = job.group.states[job.group.leader].sessions.reported(rank.mount.session.session)
        return lost_locks(SimpleNamespace(sessions=[m.SessionInfo(0, "old", 0, 0, 0, *reported)]))

    async def script(job):
        old, _ = await prepare(job)
        ino = await old.find("d/lock")
        for at in range(0, 12, 2):
            await old.mount.session.locks.set(m.Lock(ino, False, 1, at, at, SHARED, 77))
        await evict(job, old)
        await trio.sleep(TTL_S)
        (line,) = notes(job, old)
        assert "the shared fcntl lock of process 77 on bytes 10-10 of /d/lock, and 2 more" in line
        assert caplog.text.count(f"of inode {ino}: its session has ended") == 6
        assert "is /d/lock" in caplog.text
        old.mount.session.lost_locks.acknowledge()
        await trio.sleep(TTL_S)
        assert notes(job, old) == []

    run_job(2, script)


async def lock_privately(rank):
    """Returns a handle with a shared lock that the leader does not know."""
    await rank.linux.write(number := await opened(rank, "d/lock"), 0, b"x")
    await rank.linux.fsync(number)
    for kind in (EXCLUSIVE, UNLOCK, SHARED):
        await flock(rank, number, kind)
    assert rank.mount.session.locks.has_unsent
    return number


@pytest.mark.parametrize(("kind", "wait"), [(EXCLUSIVE, False), (EXCLUSIVE, True), (UNLOCK, False)])
@pytest.mark.parametrize("is_evicted", [False, True], ids=["cut off", "evicted"])
def test_private_lock_does_not_change_once_it_is_lost(kind, wait, is_evicted):
    async def script(job):
        old, new = await prepare(job)
        number, writer = await lock_privately(old), await opened(old, "d/data")
        if is_evicted:
            await evict(job, old)
        old.mount.line.cut()
        await succeed(new)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(gives_eio, partial(flock, old, number, kind, wait=wait))
            await trio.sleep(0.5)
            old.mount.line.heal()
        await gives_eio(old.linux.write, writer, 0, b"old")

    run_job(2, script)


def test_lock_call_goes_on_when_the_session_was_kept():
    async def script(job):
        one, _ = await prepare(job)
        number = await lock_privately(one)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.mount.hinder, "cut", 2 * TTL_S)
            await trio.sleep(TTL_S)
            await flock(one, number, EXCLUSIVE)
            assert one.mount.metadata.left_s()
        await one.linux.fsync(number)

    run_job(2, script)


@pytest.mark.parametrize("call", ["set", "wait"])
def test_grant_that_outlasts_its_session_is_no_success(call):
    async def script(job):
        old, new = await prepare(job)
        session, lock = old.mount.session, m.Lock(await old.find("d/lock"), True, 1, 0, m.LOCK_END, EXCLUSIVE, 77)

        async def read_and_freeze(method, request):
            del session.read
            reply = await session.read(method, request)
            old.mount.line.cut()
            await succeed(new)
            old.mount.line.heal()
            return reply

        session.read = read_and_freeze
        await gives_eio(getattr(session.locks, call), lock)

    run_job(2, script)


@pytest.mark.parametrize("end", ["close", "eviction"])
def test_silent_mount_keeps_a_removed_file_that_it_has_open(end):
    async def script(job):
        def orphans():
            with job.group.store.read() as txn:
                return list(scans.orphans(txn, 10, 0))

        other, silent = await prepare(job)
        for name in ("d/data", "d/lock"):
            await silent.get(name)
        await trio.sleep(3.0)
        ino = silent.linux.inode_of(number := await opened(silent, "d/data", os.O_RDONLY))
        assert ino not in silent.mount.handles.registered
        silent.mount.line.cut()
        for name in ("d/data", "d/lock"):
            await other.linux.unlink(await other.name(name))
        await trio.sleep(2 * TTL_S)
        assert ino in orphans()
        if end == "close":
            silent.mount.line.heal()
            await trio.sleep(2 * TTL_S)
            assert orphans() == [ino], "the other file was only cached"
            assert await silent.linux.read(number) == DATA
            await silent.linux.close(number)
        else:
            await evict(job, silent)
        await trio.sleep(2 * TTL_S)
        assert not orphans()

    run_job(2, script)


def test_search_for_a_lost_path_ends_no_silent_session():
    async def script(job):
        searching, silent = await prepare(job)
        directory, ino = await searching.find("d"), await searching.find("d/data")
        session = silent.mount.session.session
        for number in range(3):
            await silent.put(f"d/part-{number}")
        silent.mount.line.cut()
        assert job.coherence.table.writer(directory) == session
        await trio.sleep(2 * TTL_S)
        assert await find_path(searching.mount.session.ask, ino) == b"d/data"
        silent.mount.line.heal()
        await trio.sleep(TTL_S)
        assert silent.mount.session.session == session
        assert await searching.get("d/part-2") == DATA

    run_job(2, script)
