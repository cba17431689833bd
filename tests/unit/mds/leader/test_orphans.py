"""Files without a name are removed as fast as they come, in short steps, whichever of them are open."""

import pytest

from harness.in_process.invented import InventedCluster
from harness.in_process.metadata import ROOT, Metadata, command
from shoalfs.mds import messages as m
from shoalfs.mds.leader import background_plan
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import scans
from shoalfs.mds.store.bounds import BOUNDS


def with_orphans(count):
    cluster = InventedCluster((), ())
    md = Metadata(cluster.store)
    md.entry([(md.session, command(m.Tmpfile(ROOT, 1, 0o600, False), seq=next(md.seq))) for _ in range(count)])
    cluster.machine = Machine(cluster.store, OnDamage.STOP)
    cluster.state.sessions.opened(md.session, "test", cluster.now_ms)
    return cluster, md.session


def orphans(cluster):
    with cluster.store.read() as txn:
        return scans.orphans(txn, 1 << 20)


def test_open_orphans_hide_no_others(monkeypatch):
    monkeypatch.setattr(background_plan, "_ORPHANS_PER_ROUND", 4_000)
    cluster, session = with_orphans(4_200)
    kept = orphans(cluster)[:4_100]
    for ino in kept:
        cluster.state.sessions.hold(session, ino)
    for _ in range(3):
        cluster.decide(cluster.rounds.reap_orphans())
    assert orphans(cluster) == kept


@pytest.mark.long
def test_each_pass_removes_thousands_with_few_commands():
    cluster, _ = with_orphans(8_000)
    assert [cluster.decide(cluster.rounds.reap_orphans()) for _ in range(2)] == [0, 32]
    assert (orphans(cluster), cluster.state.reaping) == ([], set())


def test_large_orphan_takes_several_passes_and_cannot_be_opened(monkeypatch):
    monkeypatch.setattr(background_plan, "_ITEMS_PER_TASK", 1)
    cluster = InventedCluster((), ())
    md = Metadata(cluster.store)
    md.add_targets()
    ino, chunk = md.do(m.Tmpfile(ROOT, 1, 0o600, False)).inode.ino, md.chunk()
    for first in (0, 2_000):
        md.commit(ino, *(md.extent(chunk, first + at, 1) for at in range(BOUNDS.reaped_max)))
    cluster.machine = Machine(cluster.store, OnDamage.STOP)
    assert [cluster.decide(cluster.rounds.reap_orphans()) for _ in range(2)] == [0, 2]
    assert cluster.state.reaping == {ino}
    assert cluster.decide(cluster.rounds.reap_orphans()) == 1
    assert (orphans(cluster), cluster.state.reaping) == ([], set())


def test_orphans_cannot_be_opened_while_they_are_removed_and_go_after_an_interrupted_pass():
    cluster, _ = with_orphans(300)
    cluster.decide(cluster.rounds.reap_orphans())
    assert next(cluster.rounds.reap_orphans()).op is m.Op.REAP_MANY
    assert cluster.state.reaping == set(orphans(cluster))
    cluster.decide(cluster.rounds.reap_orphans())
    assert (orphans(cluster), cluster.state.reaping) == ([], set())


@pytest.mark.parametrize("are_small", [False, True])
def test_orphan_that_is_opened_during_a_pass_stays(are_small, monkeypatch):
    monkeypatch.setattr(background_plan, "_REAPED_TOGETHER", 100)
    if not are_small:
        monkeypatch.setattr(scans, "whole_orphans", lambda txn, inos: [])
    cluster, session = with_orphans(150)
    last = orphans(cluster)[-1]
    cluster.decide(cluster.rounds.reap_orphans())
    steps = cluster.rounds.reap_orphans()
    outcomes = cluster.apply(next(steps))
    assert last not in cluster.state.reaping
    cluster.state.sessions.hold(session, last)
    cluster.apply(steps.send(outcomes))
    assert orphans(cluster) == [last]
