"""Repair where targets hold many chunks, and many targets lack some."""

from array import array
from collections import Counter

import msgspec
import pytest

from harness.in_process.invented import InventedCluster, groups, hear, targets
from harness.scale import files
from harness.scale.peers import Disk
from shoalfs.base.limits import MIB, ORDERS_PER_HEARTBEAT_MAX
from shoalfs.chunkserver.heartbeat.report_state import InventoryRange
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Proposal
from shoalfs.mds.messages.heartbeat import encoded_ids
from shoalfs.mds.redundancy import misplaced_replicas, re_replication
from shoalfs.mds.store import keys

PER_GROUP = 100


class Large:
    def __init__(self, count):
        made = groups(targets(count))
        self.cluster = InventedCluster(targets(count), made)
        files.fill(self.cluster.store, len(made), PER_GROUP * len(made))
        self.repairs, self.disks = self.cluster.state.repairs, {}
        for target in self.cluster.index().targets:
            disk = self.disks[target] = Disk(b"")
            for group in self.cluster.index().member_of(target):
                disk.chunks.extend(files.chunks_of(group, len(made), PER_GROUP * len(made)))

    def report(self, target, count=40, map_epoch=None, **fields):
        """The part that the leader asks for."""
        index = self.cluster.index()
        after, _ = self.repairs.next_part(index, target)
        found = self.disks[target].condition(InventoryRange(after, count, 0))
        through = found.inventory[-1] if len(found.inventory) == count else keys.U64_MAX
        known_epoch = index.epoch if map_epoch is None else map_epoch
        listed = (encoded_ids(found.inventory), after, through, found.hashes, known_epoch)
        with self.cluster.store.read() as txn:
            report = m.TargetReport(target, 1, 1, 0, found.chunks, "", (), *listed, **fields)
            hear(self.repairs, txn, index, report, self.cluster.now_ms)

    def move_last_group(self):
        """Returns the group, a member that stays, and the new one."""
        group = self.cluster.map().groups[-1]
        new = next(target for target in self.disks if target not in group.targets)
        change = m.ChangeGroup(group.id, group.epoch, (*group.targets[:2], new))
        self.cluster.apply(Proposal(m.Op.CHANGE_GROUP, [change]))
        return self.cluster.map().groups[-1], group.targets[0], new


@pytest.fixture
def large(monkeypatch):
    monkeypatch.setattr(re_replication, "DETOUR_CHUNKS_MIN", 1_000)
    return Large(12)


@pytest.mark.long
def test_group_that_moves_is_compared_first_and_the_sweep_goes_on(large):
    group, staying, _ = large.move_last_group()
    large.report(staying)
    for _ in range(3):
        assert not large.repairs.has_all(group, staying)
        large.report(staying)
    assert large.repairs.has_all(group, staying)
    assert not large.repairs.is_in_sync(large.cluster.index(), staying)
    assert large.repairs.next_part(large.cluster.index(), staying)[0] == large.disks[staying].chunks[39]
    large.report(staying, 1 << 20)
    assert large.repairs.group_bytes[group.id] == PER_GROUP * files.CHUNK_BYTES


@pytest.mark.long
def test_new_member_has_the_group_only_after_its_last_copy(large):
    group, _, new = large.move_last_group()
    large.report(new)
    large.report(new)
    *others, last = files.chunks_of(group.id, group.id, PER_GROUP * group.id)
    large.report(new, copied=tuple(others))
    assert not large.repairs.has_all(group, new)
    large.report(new, copied=(last,))
    assert large.repairs.has_all(group, new)


@pytest.mark.long
def test_comparison_that_began_under_an_older_map_does_not_count(large):
    group, staying, _ = large.move_last_group()
    large.report(staying)
    large.report(staying, map_epoch=group.epoch - 1)
    for _ in range(5):
        assert not large.repairs.has_all(group, staying)
        large.report(staying)
    assert large.repairs.has_all(group, staying)


@pytest.mark.release
def test_many_targets_share_what_the_leader_remembers_as_missing():
    large = Large(48)
    for target, disk in large.disks.items():
        disk.chunks = array("Q")
        large.report(target)
    missing = large.repairs.status(large.cluster.index(), large.cluster.now_ms, lambda _: True).missing_chunks
    assert (
        re_replication.LACKS_SHARED <= missing <= re_replication.LACKS_SHARED + 48 * re_replication.LACKS_PER_TARGET_MIN
    )


@pytest.mark.long
def test_time_left_counts_what_is_not_listed_yet_and_groups_that_wait(large, monkeypatch):
    monkeypatch.setattr(re_replication, "LACKS_PER_TARGET_MAX", 10)
    for target in large.disks:
        large.report(target, 1 << 20)
    group, staying, new = large.move_last_group()
    group_bytes = PER_GROUP * files.CHUNK_BYTES

    def status():
        return large.repairs.status(large.cluster.index(), large.cluster.now_ms, lambda _: True)

    assert (status().missing_bytes, status().uncompared_bytes, status().eta_s) == (0, group_bytes, None)
    for target in group.targets:
        large.report(target, 1 << 20)
    assert (status().missing_chunks, status().uncompared_bytes) == (10, group_bytes - 10 * files.CHUNK_BYTES)
    large.report(new, copied=tuple(files.chunks_of(group.id, group.id, PER_GROUP * group.id)[:10]))
    assert status().missing_bytes + status().uncompared_bytes == group_bytes - 10 * files.CHUNK_BYTES
    assert status().eta_s == 10, "ten chunks in a second, and ninety are left"

    before_bytes = status().uncompared_bytes
    large.cluster.apply(Proposal(m.Op.SET_TARGET_STATE, [m.SetTargetState(staying, m.TargetState.DRAINING)]))
    assert status().uncompared_bytes == before_bytes + len(large.cluster.index().member_of(staying)) * group_bytes


@pytest.mark.parametrize("end", ["down", "out", "registers again"])
@pytest.mark.long
def test_targets_that_cannot_copy_leave_their_share_to_others(end, monkeypatch):
    monkeypatch.setattr(re_replication, "LACKS_SHARED", 500)
    large = Large(12)
    large.disks[1].chunks, large.disks[2].chunks = array("Q"), array("Q")
    large.report(1)
    if end == "registers again":
        with large.cluster.store.read() as txn:
            hear(large.repairs, txn, large.cluster.index(), m.TargetReport(1, 2, 1, 0, 0), large.cluster.now_ms)
    else:
        large.cluster.apply(Proposal(m.Op.SET_TARGET_STATE, [m.SetTargetState(1, m.TargetState[end.upper()])]))
    large.report(2)
    assert large.repairs.status(large.cluster.index(), large.cluster.now_ms, lambda t: t == 2).missing_chunks == 500


@pytest.mark.long
def test_what_a_dead_target_lacks_is_forgotten_when_others_replace_it(large, monkeypatch):
    monkeypatch.setattr(re_replication, "LACKS_PER_TARGET_MAX", re_replication.LACKS_SHARED)
    group = large.cluster.map().groups[-1]
    dead = group.targets[2]
    large.disks[dead].chunks = array("Q")
    large.report(dead)
    lacking = large.repairs._views[dead].lacking
    others = lacking.total() - lacking[group.id]
    assert lacking[group.id] == PER_GROUP
    large.cluster.apply(Proposal(m.Op.SET_TARGET_STATE, [m.SetTargetState(dead, m.TargetState.DOWN)]))
    _, staying, _ = large.move_last_group()
    large.report(staying)
    assert len(large.repairs._views[dead].lacks) == others


def orders_of_seconds(seconds, *more, bytes_per_s=None, busy=()):
    """For an emptied target, which carries them out at once. ``busy``: the targets that clients use."""
    large, rounds = Large(12), [()]
    large.repairs.bytes_per_s, large.disks[1].chunks = bytes_per_s, array("Q")
    for target in large.disks:
        large.report(target, is_idle=target not in busy)
    for _ in range(seconds):
        large.cluster.now_ms += 1_000
        report = m.TargetReport(1, 1, 1, 0, 0, copied=tuple(one.chunk for one in rounds[-1]), is_idle=1 not in busy)
        with large.cluster.store.read() as txn:
            hear(large.repairs, txn, large.cluster.index(), report, large.cluster.now_ms)
            rounds.append(large.repairs.orders(txn, large.cluster.index(), 1, large.cluster.now_ms, bool, *more))
    return rounds[-1]


@pytest.mark.long
def test_idle_disk_gets_as_many_orders_as_it_carries_out():
    orders = orders_of_seconds(5, busy={2})
    assert len(orders) == ORDERS_PER_HEARTBEAT_MAX
    sources = Counter(order.sources[0].target for order in orders)
    assert 0 < sources[2] * files.CHUNK_BYTES <= 64 * MIB, "clients use that one"
    assert max(sources.values()) < len(orders) / 5


@pytest.mark.parametrize(("setting", "busy", "mib"), [(None, {1}, 64), (8 * MIB, (), 8)])
@pytest.mark.long
def test_clients_or_the_setting_limit_the_rate(setting, busy, mib):
    assert len(orders_of_seconds(3, bytes_per_s=setting, busy=busy)) * files.CHUNK_BYTES == mib * MIB


@pytest.mark.release
def test_orders_fit_their_part_of_the_reply():
    assert 2_000 < len(msgspec.msgpack.encode(orders_of_seconds(3, 3_000))) <= 3_000


def test_no_more_copies_are_looked_for_while_repairs_have_no_time():
    cluster = InventedCluster(targets(3), groups(targets(3)))
    cluster.set_states(m.TargetState.SYNCING, 1)

    def paused():
        reports = tuple(m.TargetReport(target, 1, 1, 0, 0) for target in (1, 2))
        with cluster.store.read() as txn:
            return [one.inventory_paused for one in cluster.beats.heartbeat(txn, m.Heartbeat("n", reports)).orders]

    assert paused() == [False, False]
    cluster.beats._pace.found_missing(16_000)
    assert paused() == [True, False]
    cluster.now_ms += 10_000
    assert paused() == [False, False]


@pytest.mark.release
@pytest.mark.parametrize(("changes_again", "count"), [(False, PER_GROUP), (True, 10)])
def test_surplus_copies_of_a_large_group_share_one_grace_period(large, monkeypatch, changes_again, count):
    monkeypatch.setattr(misplaced_replicas, "EVICTIONS_PER_TARGET_MAX", 10)
    surplus, group = misplaced_replicas.MisplacedReplicas(1_000), large.cluster.map().groups[-1]
    former = max(large.disks.keys() - group.targets)
    left = set(files.chunks_of(group.id, group.id, PER_GROUP * group.id))

    def sweep(now_ms):
        surplus.consider(large.cluster.index(), former, dict.fromkeys(left, m.ChunkClass.LINKED), now_ms)
        with large.cluster.store.read() as txn:
            deleted = surplus.orders(txn, large.cluster.index(), former, now_ms, bool)
        surplus.confirm(former, deleted)
        left.difference_update(deleted)
        return len(deleted)

    assert sweep(0) == sweep(999) == 0
    if changes_again:
        large.move_last_group()
    assert sum(sweep(1_000) for _ in range(20)) == count


@pytest.mark.release
def test_surplus_copies_do_not_wait_behind_those_of_a_damaged_group(large, monkeypatch):
    monkeypatch.setattr(misplaced_replicas, "ORDERS_PER_HEARTBEAT_MAX", PER_GROUP)
    surplus, groups = misplaced_replicas.MisplacedReplicas(0), large.cluster.map().groups
    former = max(large.disks)
    damaged, whole, *_ = (group.id for group in groups if former not in group.targets)
    chunks = {one: tuple(files.chunks_of(one, len(groups), PER_GROUP * len(groups))) for one in (damaged, whole)}
    for some in chunks.values():
        surplus.consider(large.cluster.index(), former, dict.fromkeys(some, m.ChunkClass.LINKED), 0)
    with large.cluster.store.read() as txn:
        orders = [surplus.orders(txn, large.cluster.index(), former, 0, whole.__eq__) for _ in range(2)]
    assert orders == [(), chunks[whole]]
