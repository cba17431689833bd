"""Files without a name are removed as fast as they come, in short steps, whichever of them are open."""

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


def test_open_orphans_hide_no_others():
    cluster, session = with_orphans(4_200)
    kept = orphans(cluster)[:4_100]
    for ino in kept:
        cluster.state.sessions.hold(session, ino)
    for _ in range(3):
        cluster.decide(cluster.rounds.reap_orphans())
    assert orphans(cluster) == kept


def test_each_pass_removes_thousands_in_small_entries():
    cluster, _ = with_orphans(8_000)
    before = cluster.machine.applied_index
    assert [cluster.decide(cluster.rounds.reap_orphans()) for _ in range(3)] == [0, 4_000, 4_000]
    assert cluster.machine.applied_index - before >= 8_000 // 200


def test_large_orphan_takes_several_passes_and_cannot_be_opened(monkeypatch):
    monkeypatch.setattr(background_plan, "_ITEMS_PER_TASK", 1)
    cluster = InventedCluster((), ())
    md = Metadata(cluster.store)
    md.add_targets()
    ino, chunk = md.do(m.Tmpfile(ROOT, 1, 0o600, False)).inode.ino, md.chunk()
    for first in (0, 2_000):
        md.commit(ino, *(md.extent(chunk, first + at, 1) for at in range(BOUNDS.reaped_max)))
    cluster.machine = Machine(cluster.store, OnDamage.STOP)
    assert [cluster.decide(cluster.rounds.reap_orphans()) for _ in range(2)] == [0, 1]
    assert cluster.state.reaping == {ino}
    assert cluster.decide(cluster.rounds.reap_orphans()) == 1
    assert (orphans(cluster), cluster.state.reaping) == ([], set())


def test_orphan_that_is_opened_during_a_pass_stays():
    cluster, session = with_orphans(150)
    last = orphans(cluster)[-1]
    cluster.decide(cluster.rounds.reap_orphans())
    steps = cluster.rounds.reap_orphans()
    outcomes = cluster.apply(next(steps))
    assert last not in cluster.state.reaping
    cluster.state.sessions.hold(session, last)
    cluster.apply(steps.send(outcomes))
    assert orphans(cluster) == [last]
