"""Regular dumps: their names, and what a node says when they fail."""

import os
import re
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from harness.in_process.metadata import Metadata
from shoalfs.base.errors import PeerUnreachable
from shoalfs.cli.reports import backups
from shoalfs.mds.backup import dump_file, periodic
from shoalfs.mds.backup.dump_survey import DumpSurvey
from shoalfs.mds.messages.backups import BackupStatus, Dumped
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.model import extents
from shoalfs.mds.raft.membership import founders
from shoalfs.mds.redundancy.target_table import GarbageWindow
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.config import MdsTable

CLUSTER, OTHER = b"\x01" * 16, b"\x02" * 16


def test_dumps_sort_by_date_across_a_restore_and_a_copy(tmp_path):
    of_older_release = f"shoal-01010101-{5000:020d}.jsonl"
    names = [of_older_release, dump_file.name(CLUSTER, 1168, 1.8e9), dump_file.name(CLUSTER, 8, 1.8e9 + 1)]
    for age, name in enumerate([*names, dump_file.name(OTHER, 1, 0)]):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (100 - age, 100 - age))
    assert [path.name for path in dump_file.kept(tmp_path, CLUSTER)] == names == sorted(names)
    assert re.fullmatch(r"shoal-01010101-20270115T080000Z-0+1168\.jsonl", names[1])


@pytest.mark.long
async def test_failure_is_reported_until_a_dump_succeeds(tmp_path):
    store, place = LmdbStore.open(str(tmp_path / "store")), tmp_path / "dumps"
    Metadata(store)
    place.touch()
    dumps = periodic.Backups(store, MdsTable(backup_dir=str(place), backup_interval_ms=50, backup_keep=2), tmp_path)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(dumps.run)
            with trio.fail_after(20):
                while not dumps.status().failure:
                    await trio.sleep(0.01)
                (line,) = backups.failures({1: dumps.status()})
                assert line.startswith(f"mds 1: dumps to {place} fail (File exists), there is none yet")
                place.unlink()
                while dumps.status().failure or not dumps.dumped_ns:
                    await trio.sleep(0.01)
            assert dumps.status().newest_ns
            nursery.cancel_scope.cancel()
    finally:
        store.close()


def test_group_without_dumps_is_noted_only_if_all_nodes_say_so():
    none = dict.fromkeys((1, 2, 3), BackupStatus())
    assert backups.notes(none, 3)
    assert not backups.notes(none | {2: BackupStatus("/dumps")}, 3)
    assert not backups.notes({1: BackupStatus()}, 3), "the others are down"


@pytest.mark.parametrize(("merged", "kept"), [("never", [1]), ("once", [1, 2]), ("always", [1, 4])])
async def test_interim_dumps_follow_compaction_and_displace_no_other(
    tmp_path, monkeypatch, autojump_clock, merged, kept
):
    store, numbers = Metadata().store, iter(range(1, 100))

    async def at_once(work, *arguments):
        return work(*arguments)

    source = SimpleNamespace(store=store, write=lambda file, is_wanted: next(numbers))
    monkeypatch.setattr(dump_file, "in_thread", lambda store, scratch, work: at_once(work, source))
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(periodic, "_dumped_ns", lambda store, directory: 7 * len(list(directory.glob("*.jsonl"))))
    if merged != "never":
        with store.write() as txn:
            extents.add_garbage(txn, [1], 10 if merged == "once" else 100, merged=True)
    with trio.move_on_after(25 * 60):
        await periodic.Backups(store, MdsTable(backup_dir=str(tmp_path), backup_keep=1), tmp_path).run()
    assert sorted(int(path.stem.rpartition("-")[2]) for path in tmp_path.glob("*.jsonl")) == kept


async def test_leader_knows_the_newest_dump_also_of_a_node_that_has_gone_down():
    raft = SimpleNamespace(node=1, members=founders([Member(node, "", "") for node in (1, 2)]))
    answers = [SimpleNamespace(body=Dumped(time_ns)) for time_ns in (None, 0, 7)] + [PeerUnreachable()] * 2
    own, network = SimpleNamespace(), SimpleNamespace(call=AsyncMock(side_effect=answers))
    survey = DumpSurvey(None, raft, network, own, GarbageWindow())
    for own_ns, expected in ((None, None), (None, 0), (5, 7), (None, 7), (9, 9)):
        own.dumped_ns = own_ns
        await survey.ask_all()
        assert survey.garbage.dumped_ns == expected
