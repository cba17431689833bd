"""Copies that are missing come back, and no fault within the bounds loses the last one."""

import pytest

from shoalfs.base.limits import TARGET_DOWN_MS
from shoalfs.mds import messages as m
from shoalfs.mds.messages import TargetState
from sim.data.data_run import POOLS, history
from sim.data.data_server import copy_of
from sim.data.data_world import OUT_MS, DataWorld
from sim.data.data_writer import payload_of
from sim.seeds import seeds

EVERYONE = set(range(1, 100))
OTHER = copy_of(b"other bytes")


def right(chunk: int):
    return copy_of(payload_of(chunk))


def written(world: DataWorld, chunks: int, reached: set[int] = EVERYONE) -> list[int]:
    groups = world.md.map().groups
    return [chunk for i in range(chunks) if (chunk := world.write(groups[i % len(groups)], reached)) is not None]


def test_a_target_that_returns_gets_what_was_written_meanwhile():
    world = DataWorld(2)
    old = written(world, 50)
    away = world.servers[1]
    away.up = False
    world.until(lambda: world.states()[away.id] is TargetState.DOWN, "it is declared down")
    assert world.now_ms > TARGET_DOWN_MS
    new = written(world, 50)
    assert len(world.lacking()) == len(new) == 50
    away.restart()
    world.beat(away)
    assert world.states()[away.id] is TargetState.SYNCING
    world.until(lambda: world.settled(), "it has everything and is up")
    assert world.copies == 50, "what it had was not copied"
    assert set(away.disk) == set(old) | set(new)


@pytest.mark.long
def test_a_disk_that_lost_its_chunks_is_filled_again():
    world = DataWorld(3)
    chunks = written(world, 300)
    world.step()
    world.servers[0].disk.clear()
    world.until(lambda: world.settled() and not world.lacking(), "all are back")
    assert sum(chunk in world.servers[0].disk for chunk in chunks) == world.copies


def test_chunk_with_too_few_receipts_is_repaired():
    world = DataWorld(2)
    world.until(lambda: world.settled(), "it runs")
    written(world, 20, {1})
    assert len(world.lacking()) == 20
    world.until(lambda: world.settled(), "the second copy is made", 5)


def test_a_damaged_or_other_chunk_is_replaced_and_never_copied():
    world = DataWorld(2)
    chunks = written(world, 30)
    world.until(lambda: world.settled(), "it runs")
    for chunk in chunks[:10]:
        world.servers[0].disk[chunk] = OTHER
    world.until(lambda: world.settled(), "the damage is repaired", 5)
    assert all(server.disk[chunk] == right(chunk) for server in world.servers for chunk in chunks)


def test_client_reports_are_verified_and_a_lie_changes_nothing():
    world = DataWorld(2)
    chunks = written(world, 3)
    world.until(lambda: world.settled(), "it runs")
    bad = tuple(m.BadReplica(target, chunk, 3002) for target in (1, 2, 77) for chunk in (*chunks, 1 << 50, 0))
    with world.md.store.read() as txn:
        world.beats.report_replicas(txn, m.ReportReplicas(bad))
    assert world.status().missing_chunks == 6
    world.until(lambda: not world.status().missing_chunks, "looked")
    assert world.copies == 0


def test_with_both_copies_gone_nothing_is_invented():
    world = DataWorld(2)
    (chunk,) = written(world, 1)
    world.until(lambda: world.settled(), "it runs")
    for server in world.servers:
        server.disk[chunk] = OTHER
    for _ in range(20):
        world.step()
    status = world.status()
    assert (status.missing_chunks, status.lost_chunks) == (2, 1)
    assert [server.disk[chunk] for server in world.servers] == [OTHER, OTHER], "kept for whoever can make use of it"
    world.servers[0].disk[chunk] = right(chunk)  # a person found the bytes
    world.until(lambda: world.settled(), "it is whole again", 100)


def test_a_target_that_stays_away_is_replaced_by_another():
    world = DataWorld(3)
    written(world, 100)
    world.until(lambda: world.settled(), "it runs")
    dead = world.servers[2]
    dead.up = False
    dead.disk.clear()
    world.until(lambda: world.states()[dead.id] is TargetState.OUT, "it is out")
    assert world.now_ms > OUT_MS
    world.until(lambda: world.settled(), "others hold its part")
    assert all(dead.id not in group.holders for group in world.md.map().groups)
    world.md.do(m.RemoveTarget(dead.id), session=0)
    assert dead.id not in world.states()


def test_chunks_of_a_replaced_target_are_no_longer_missing():
    world = DataWorld(3)
    chunks = written(world, 60)
    world.until(lambda: world.settled(), "it runs")
    failing = world.servers[2]
    failing.disk.clear()
    with world.md.store.read() as txn:
        bad = tuple(m.BadReplica(failing.id, chunk, 3001) for chunk in chunks)
        world.beats.report_replicas(txn, m.ReportReplicas(bad))
    assert world.status().missing_chunks
    failing.up = False
    world.until(lambda: world.states()[failing.id] is TargetState.OUT, "it is out")
    world.until(lambda: all(failing.id not in g.holders for g in world.md.map().groups), "others hold its part")
    assert not world.lacking()
    assert world.status().missing_chunks == 0


def test_with_nobody_to_replace_it_a_dead_target_stays_down():
    world = DataWorld(2)
    world.servers[1].up = False
    for _ in range(100):
        world.step()
    assert world.states()[2] is TargetState.DOWN
    third = world.add_server()
    world.until(lambda: world.settled(), "the new one takes its place")
    assert world.states()[2] is TargetState.OUT
    assert any(third.id in group.targets for group in world.md.map().groups)


def test_draining_moves_everything_before_anything_is_let_go():
    world = DataWorld(4, replicas=2, min_ack=2)
    chunks = written(world, 200)
    world.until(lambda: world.settled(), "it runs")
    leaver = world.servers[0]
    before = {group.id: group.targets for group in world.md.map().groups}
    world.md.do(m.SetTargetState(leaver.id, TargetState.DRAINING), session=0)
    world.until(lambda: not any(leaver.id in g.holders for g in world.md.map().groups), "it holds no group")
    for group in world.md.map().groups:
        stayed = [target for target in before[group.id] if target != leaver.id]
        assert [target for target in group.targets if target in stayed] == stayed, "nobody else moved"
    assert not world.lacking()
    world.until(lambda: not leaver.disk, "after the grace its copies are deleted")
    assert not world.lacking()
    assert len(chunks) == len(world.extents())


def test_draining_goes_on_after_its_server_was_away():
    world = DataWorld(4, replicas=2, min_ack=2)
    written(world, 60)
    world.until(lambda: world.settled(), "it runs")
    leaver = world.servers[0]
    world.md.do(m.SetTargetState(leaver.id, TargetState.DRAINING), session=0)
    leaver.up = False
    world.until(lambda: world.states()[leaver.id] is TargetState.DOWN, "it is declared down")
    world.until(
        lambda: not any(leaver.id in g.targets for g in world.md.map().groups), "others take its place meanwhile"
    )
    assert world.states()[leaver.id] is TargetState.DOWN, "long before it would be out"
    leaver.restart()
    world.beat(leaver)
    assert world.states()[leaver.id] is TargetState.DRAINING
    world.until(lambda: not any(leaver.id in g.holders for g in world.md.map().groups), "it holds no group")
    assert not world.lacking()


def test_a_target_that_is_down_and_drained_has_the_only_copy():
    world = DataWorld(2, replicas=1)
    written(world, 40)
    world.until(lambda: world.settled(), "it runs")
    away = world.servers[0]
    away.up = False
    world.until(lambda: world.states()[away.id] is TargetState.DOWN, "it is declared down")
    world.md.do(m.SetTargetState(away.id, TargetState.DRAINING), session=0)
    for _ in range(OUT_MS // 1_000 + 10):
        world.step()
        world.check()
    assert any(away.id in g.leaving for g in world.md.map().groups), "it is still looked to"
    away.restart()
    world.until(lambda: not any(away.id in g.holders for g in world.md.map().groups), "what it has was copied")
    assert not world.lacking()


def test_draining_the_only_copy():
    world = DataWorld(2, replicas=1)
    written(world, 40)
    world.until(lambda: world.settled(), "it runs")
    world.md.do(m.SetTargetState(1, TargetState.DRAINING), session=0)
    while any(1 in group.holders for group in world.md.map().groups):
        world.step()
        world.check()
    assert not world.lacking()


def test_copies_left_behind_stay_while_a_member_is_not_whole():
    world = DataWorld(3)
    written(world, 60)
    world.until(lambda: world.settled(), "it runs")
    world.md.do(m.SetTargetState(1, TargetState.DRAINING), session=0)
    world.until(lambda: not any(1 in g.holders for g in world.md.map().groups), "it holds no group")
    kept = dict(world.servers[0].disk)
    assert kept
    world.servers[1].up = False  # one of the two that took over
    world.md.do(m.SetTargetState(2, TargetState.DOWN), session=0)
    for _ in range(12):
        world.step()
        assert world.servers[0].disk == kept
    world.servers[1].restart()
    world.until(lambda: not world.servers[0].disk, "everything is whole: they may go")
    assert not world.lacking()


def test_a_new_node_relieves_copies_that_share_a_node():
    world = DataWorld(1)
    world.add_server(node="n1")
    written(world, 40)
    world.until(lambda: world.settled(), "it runs")
    world.add_server(node="n2")
    world.until(
        lambda: world.settled() and all(world.servers[2].id in g.targets for g in world.md.map().groups),
        "one copy of everything is on the other node",
    )


def test_a_paused_rebalance_moves_nothing():
    world = DataWorld(1)
    world.add_server(node="n1")
    world.until(lambda: world.settled(), "it runs")
    world.md.do(m.Upkeep(rebalance_paused=True), session=0)
    world.add_server(node="n2")
    before = world.md.map().groups
    for _ in range(20):
        world.step()
    assert world.md.map().groups == before
    world.md.do(m.Upkeep(rebalance_paused=False), session=0)
    world.until(lambda: world.md.map().groups != before, "it goes on")


@pytest.mark.long
def test_lost_fragments_are_rebuilt_in_their_places():
    world = DataWorld(6, replicas=6, min_ack=5, data=4)
    chunks = written(world, 60)
    world.until(lambda: world.settled(), "it runs")
    for server in world.servers[:2]:
        server.disk.clear()
    world.until(lambda: world.settled(), "both are filled again")
    assert (world.copies, world.rebuilt) == (2 * len(chunks), 2 * len(chunks))
    assert not world.lacking()


def test_with_too_few_fragments_nothing_is_invented():
    world = DataWorld(4, replicas=4, min_ack=3, data=2)
    (chunk,) = written(world, 1)
    world.until(lambda: world.settled(), "it runs")
    (group,) = [group for group in world.md.map().groups if group.id == chunk >> 48]
    hurt = [world.by_id(target) for target in group.targets[:3]]
    kept = [server.disk[chunk] for server in hurt]
    for server in hurt:
        server.disk[chunk] = OTHER
    for _ in range(20):
        world.step()
    status = world.status()
    assert (status.missing_chunks, status.lost_chunks, world.copies) == (3, 1, 0)
    assert [server.disk[chunk] for server in hurt] == [OTHER] * 3
    hurt[1].disk[chunk] = kept[1]  # a person found one: two are enough
    world.until(lambda: world.settled(), "it is whole again", 100)


@pytest.mark.release
def test_moving_fragments_are_copied_and_dead_ones_rebuilt():
    world = DataWorld(7, replicas=5, min_ack=4, data=3)
    chunks = written(world, 100)
    world.until(lambda: world.settled(), "it runs")
    leaver, dead = world.servers[:2]
    world.md.do(m.SetTargetState(leaver.id, TargetState.DRAINING), session=0)
    world.until(lambda: not any(leaver.id in g.holders for g in world.md.map().groups), "it holds no group")
    assert (world.copies > 0, world.rebuilt) == (True, 0), "who leaves gives what it has"
    dead.up = False
    dead.disk.clear()
    world.until(lambda: world.states()[dead.id] is TargetState.OUT, "it is out")
    world.until(lambda: world.settled(), "others hold its part")
    assert world.rebuilt > 0
    world.check()
    assert len(world.extents()) == len(chunks)


def test_a_wrong_fragment_of_the_right_chunk_is_replaced():
    world = DataWorld(4, replicas=4, min_ack=3, data=2)
    (chunk,) = written(world, 1)
    world.until(lambda: world.settled(), "it runs")
    (group,) = [group for group in world.md.map().groups if group.id == chunk >> 48]
    world.by_id(group.targets[2]).disk[chunk] = world.by_id(group.targets[1]).disk[chunk]
    world.until(lambda: world.settled() and not world.lacking(), "it has its own again")


@pytest.mark.in_ci("*-copies")
@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_no_order_of_events_breaks_a_promise(seed: int, pool: str):
    history(seed, pool)


@pytest.mark.long
def test_chunk_stored_long_after_a_fence_is_deleted():
    """Its chunk was garbage, and deleted, when its last piece arrived: found by python -m tests.long_runs sim_hours,
    where it was taken for a chunk that was forgotten too early."""
    history(21000, "fragments")


@pytest.mark.release
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_other_numbers_of_copies_in_any_order_with_other_events(seed: int):
    history(seed, "three", kinds=("crash", "cut", "disk", "move", "mend", "resize"))


def resize(world: DataWorld, replicas: int) -> None:
    world.pool = world.md.do(m.SetPool("hot", replicas=replicas), session=0).pool


def test_a_pool_gets_more_replicas_and_then_fewer():
    world = DataWorld(4, replicas=2, min_ack=2)
    chunks = written(world, 200)
    world.until(lambda: world.settled(), "it runs")
    resize(world, 3)
    assert len(world.lacking()) == 200
    chunks += written(world, 20)
    world.until(lambda: world.settled(), "there is a third copy of everything")
    assert world.copies == 200
    resize(world, 1)
    written(world, 20)
    world.until(lambda: world.settled(), "there is one of everything")
    world.until(lambda: not world.surplus(), "and after the grace no other")
    assert world.copies == 200, "nothing was moved"
    assert sum(len(server.disk) for server in world.servers) == len(world.extents()) == 240


def test_fewer_replicas_while_the_one_that_stays_lacks_something():
    world = DataWorld(3)
    (group, *_) = world.md.map().groups
    stays, goes = group.targets
    chunk = world.write(group, {goes})
    world.servers[stays - 1].up = False
    resize(world, 1)
    (group, *_) = world.md.map().groups
    assert (group.targets, group.leaving) == ((stays,), (goes,))
    for _ in range(10):
        world.step()
        world.check()
    world.servers[stays - 1].restart()
    world.until(lambda: world.settled(), "it has what only the other had")
    assert chunk in world.servers[stays - 1].disk
