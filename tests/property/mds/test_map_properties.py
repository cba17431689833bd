"""The cluster map in the leader's memory against the one in the store, and that moving comes to an end."""

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.in_process.invented import CAPACITY, InventedCluster, groups
from harness.in_process.metadata import Metadata
from shoalfs.base.errors import BadMessage, ShoalError
from shoalfs.mds import messages as m
from shoalfs.mds.client import map_updates
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_cache import MapCache
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import TargetState
from shoalfs.mds.messages.heartbeat import decoded_ids, encoded_ids, id_count
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.redundancy import used_chunks


def change(md, chance):
    """Something that an operator, a server or the leader may do."""
    map_ = md.map()
    target = chance.choice(map_.targets).id
    group = chance.choice(map_.groups) if map_.groups else m.PlacementGroup(1, 1, ())
    members = tuple(chance.sample([t.id for t in map_.targets], min(len(group.targets), len(map_.targets))))
    name = chance.choice([pool.name for pool in map_.pools])
    requests = [
        m.RegisterTarget(bytes([chance.randint(1, 9)]) * 16, f"node{chance.randint(1, 4)}", "unix:/x", CAPACITY),
        m.SetTargetState(target, chance.choice(list(TargetState))),
        m.RemoveTarget(target),
        m.ChangeGroup(group.id, group.epoch, members),
        m.SettleGroup(group.id, group.epoch),
        m.CreatePool(f"pool{chance.randint(1, 3)}", chance.randint(1, 3)),
        m.SetPool(name, replicas=chance.randint(1, 3), closing=chance.choice([None, True, False])),
        *(m.RemovePool(pool.name, pool.closing_epoch) for pool in map_.pools[1:]),
    ]
    try:
        md.do(chance.choice(requests), session=0)
    except ShoalError:
        return


@pytest.mark.long
@given(st.integers(0, 1 << 32), st.integers(1, 40))
@settings(max_examples=60, deadline=None)
def test_what_is_followed_is_what_is_stored(seed, steps):
    chance, md = random.Random(seed), Metadata()
    rows = MapCache(md.store)
    md.machine = Machine(rows, OnDamage.REFUSE)
    md.add_targets(3)
    state = LeaderState(SessionTable(20_000), map_rows=rows)
    clients = [md.map()] * 3
    for _ in range(steps):
        change(md, chance)
        at = chance.randrange(6)
        if at < len(clients):
            with md.store.read() as txn:
                sent = msgspec.msgpack.encode(state.map_update(txn, m.GetMap(clients[at].epoch)))
            update = msgspec.msgpack.decode(sent, type=m.MapUpdate)
            clients[at] = map_updates.updated(clients[at], update)
            assert clients[at] == md.map()
            assert all(map_updates.updated(other, update) in (other, clients[at]) for other in clients)
        if chance.random() < 0.6:
            with md.store.read() as txn:
                followed, fresh = state.map_index(txn), MapIndex(map_store.load_map(txn))
            assert followed.map == fresh.map
            assert followed.encoded_map == fresh.encoded_map
            assert followed.__dict__ == fresh.__dict__


@pytest.mark.long
@given(st.integers(0, 1 << 32))
@settings(max_examples=25, deadline=None)
def test_rebalancing_spreads_copies_and_ends(seed):
    """From any map: disks of different sizes in servers and racks of different sizes, groups placed by mere chance."""
    chance = random.Random(seed)
    racks = chance.choice([0, 2, 3, 4])
    disks = []
    for number in range(1, chance.randint(4, 16)):
        node = chance.randint(1, 6)
        size = CAPACITY * chance.choice([1, 1, 2, 4])
        rack = f"rack{node % racks}" if racks else ""
        disks.append(m.Target(number, bytes([number]) * 16, f"n{node}", "unix:/x", 1, TargetState.UP, size, rack))
    made = [
        msgspec.structs.replace(group, targets=tuple(chance.sample([disk.id for disk in disks], 3)))
        for group in groups(tuple(disks))
    ]
    invented = InventedCluster(disks, made)
    bytes_of = {group.id: chance.randint(0, CAPACITY // 40) for group in made}
    invented.state.repairs.group_bytes = bytes_of
    # What a sweep finds is nothing: these disks have no chunks. So it is said again after each.
    quiet = 0
    for _ in range(60 * len(made)):
        invented.beat()
        bytes_of.update({group.id: group.id * 7919 % (CAPACITY // 40) for group in made})
        invented.now_ms += 5_000
        quiet = 0 if invented.decide(invented.rounds.change_map()) else quiet + 1
        if quiet == 4:
            break
    assert quiet == 4, invented.moves
    nodes = {disk.id: disk.node for disk in disks}
    for group in invented.map().groups:
        assert len({nodes[target] for target in group.targets}) == min(3, len(set(nodes.values())))


def test_what_is_undone_was_never_in_the_map():
    md = Metadata()
    rows = MapCache(md.store)
    with md.store.read() as txn:
        before = rows.index(txn).map
    with pytest.raises(RuntimeError), rows.write() as txn:
        map_store.store_target(txn, m.Target(7, bytes(16), "n", "unix:/x", 1, TargetState.UP, CAPACITY))
        map_store.store_epoch(txn, before.epoch + 1)
        assert 7 in rows.index(txn).targets
        raise RuntimeError
    with md.store.read() as txn:
        assert rows.index(txn).map == before == map_store.load_map(txn)


def test_a_setting_is_read_again_after_it_was_written_and_only_then():
    md, loads = Metadata(), []
    rows = MapCache(md.store)
    md.machine = Machine(rows, OnDamage.REFUSE)

    def load(txn):
        loads.append(None)
        return map_store.load_epoch(txn), map_store.load_upkeep(txn).rebalance_paused

    def setting():
        with md.store.read() as txn:
            return rows.setting(txn, load)

    epoch, _ = setting()
    md.do(m.OpenSession(bytes(16), "mount"), session=0)
    assert (setting(), len(loads)) == ((epoch, False), 1)
    md.do(m.Upkeep(rebalance_paused=True), session=0)
    assert setting() == (epoch, True)
    md.add_targets(1)
    assert setting() == (md.map().epoch, True)


@given(st.sampled_from([0, 1, 15, 16, 65_535, 65_536]), st.integers(0, (1 << 64) - 1))
@settings(max_examples=20, deadline=None)
def test_an_inventory_is_an_array_on_the_wire_and_is_counted_without_decoding(count, chunk):
    sent = msgspec.msgpack.encode([1, 1, 0, 0, 0, "", [], [chunk] * count])
    inventory = msgspec.msgpack.decode(sent, type=m.TargetReport).inventory
    assert (id_count(inventory), decoded_ids(inventory)) == (count, (chunk,) * count)
    assert inventory == encoded_ids([chunk] * count)


@pytest.mark.parametrize("junk", [None, 7, "text", b"bytes", {"a": 1}, ["text"], [[1]], [1.5]])
def test_an_inventory_of_other_things_is_refused(junk):
    part = used_chunks.InventoryPart(0, 1, msgspec.Raw(msgspec.msgpack.encode(junk)), b"", (), 1)
    with pytest.raises(BadMessage), Metadata().store.read() as txn:
        used_chunks.compare(txn, part)
