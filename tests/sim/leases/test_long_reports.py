"""A mount reports more open files to a new leader than fit one message."""

import os

import pytest
import trio

from shoalfs.mds import messages as m
from shoalfs.mds.client import report_parts
from shoalfs.mds.query import scans
from sim.shared.ranks import DATA, run_job

FILES = 7


@pytest.fixture(autouse=True)
def small_messages(monkeypatch):
    monkeypatch.setattr(report_parts, "PART_INODES_MAX", 2)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_removed_open_files_outlive_a_failover(is_interrupted):
    async def script(job):
        def orphans():
            with job.group.store.read() as txn:
                return len(list(scans.orphans(txn, 2 * FILES, 0)))

        def has_a_part():
            sessions, session = job.group.states[job.group.leader].sessions, reader.mount.session.session
            return session in sessions.unreported and sessions.opens_among({*map(reader.linux.inode_of, numbers)})

        (reader, other), numbers = job.ranks, []
        for at in range(FILES):
            await other.put(f"d/{at}", syncs=True)
            numbers.append(await reader.linux.open(await reader.name(f"d/{at}"), os.O_RDONLY))
            await other.linux.unlink(await other.name(f"d/{at}"))
        await trio.sleep(3.0)
        await job.replace_leader()
        if is_interrupted:
            with trio.fail_after(10):
                while not has_a_part():
                    await trio.sleep(0.0002)
            await job.replace_leader()
        await trio.sleep(10.0)
        assert orphans() == FILES
        for number in numbers:
            assert await reader.linux.read(number) == DATA
            await reader.linux.close(number)
        await trio.sleep(10.0)
        assert not orphans()

    run_job(2, script)


@pytest.mark.parametrize(("opens", "writes"), [(0, 0), (2, 2), (5, 1), (1, 6)])
def test_parts_have_each_inode_once(opens, writes):
    report = m.Renew(1, tuple(range(opens)), tuple(range(writes)), ranges=((1, 2, 3),))
    *_, last = parts = list(report_parts.parts_of(report))
    assert [part.is_partial for part in parts] == [part is not last for part in parts]
    assert all(len(part.opens) <= 2 and len(part.writes) <= 2 for part in parts)
    for field in ("opens", "writes", "ranges"):
        assert tuple(one for part in parts for one in getattr(part, field)) == getattr(report, field)
