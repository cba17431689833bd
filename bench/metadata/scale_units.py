"""What one heartbeat, copy, registration or session costs the leader's thread in a cluster of 2,400 invented disks.

Processor time in one process, without the network, so that a busy machine changes little. `python -m bench scale` has
the whole.

    python -m bench scale_units
"""

import tempfile
import time
from collections.abc import Callable

import msgspec

from harness.in_process.invented import CAPACITY, DISKS_PER_SERVER, InventedCluster, groups, targets
from harness.scale import files
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Proposal
from shoalfs.mds.leader.compare_worker import framed
from shoalfs.mds.messages.heartbeat import encoded_ids
from shoalfs.mds.ops.namespace.unlink import unlink
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy.used_chunks import InventoryPart, compare, memberships
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.keys import U64_MAX
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.records import Counters
from shoalfs.mds.store.write_batch import WriteBatch
from shoalfs.process import daemon

DISKS = 2_400
FILLED_GROUPS = 16  # those that the first disk leads
FILES = 32_000
REMOVED = 8_000


def show(what: str, work: Callable[[int], object], times: int, units: int = 1) -> None:
    work(times)
    began = time.process_time()
    for turn in range(times):
        work(turn)
    print(f"{what:48}{(time.process_time() - began) / times / units * 1e6:10.2f} us")


def measure(store: LmdbStore) -> None:
    disks = targets(DISKS + 21)
    cluster = InventedCluster(disks[:DISKS], groups(disks[:DISKS]), store)
    cluster.beat()
    files.fill(store, FILLED_GROUPS, FILES)
    epoch = cluster.index().epoch
    ids = tuple(c for group in range(1, FILLED_GROUPS + 1) for c in files.chunks_of(group, FILLED_GROUPS, FILES))
    chunks = encoded_ids(ids)
    listed = (chunks, 0, U64_MAX, b"".join(map(files.hash_of, ids)), epoch)
    inventory = m.Heartbeat("server-0", (m.TargetReport(1, 1, CAPACITY, 0, 0, "", (), *listed),))
    plain = m.Heartbeat("server-0", tuple(m.TargetReport(d.id, 1, CAPACITY, 0, 0) for d in disks[:DISKS_PER_SERVER]))

    def read(function: Callable[..., object], request: object) -> bytes:
        with store.read() as txn:
            return msgspec.msgpack.encode(function(txn, request))

    def one_pass(_: int) -> None:
        cluster.now_ms += 200
        cluster.decide(cluster.rounds.one())

    def register(turn: int) -> None:
        disk = disks[DISKS + turn]
        cluster.apply(Proposal(m.Op.REGISTER_TARGET, [m.RegisterTarget(disk.uuid, disk.node, disk.address, CAPACITY)]))

    def open_session(turn: int) -> None:
        cluster.apply(Proposal(m.Op.OPEN_SESSION, [m.OpenSession(turn.to_bytes(16), "mount", wants_map=False)]))

    daemon._collect_seldom()
    show("a disk in a heartbeat", lambda _: read(cluster.beats.heartbeat, plain), 500, DISKS_PER_SERVER)
    show("a copy in an inventory, compared by the leader", lambda _: read(cluster.beats.heartbeat, inventory), 5, FILES)
    part = InventoryPart(
        0, U64_MAX, chunks, inventory.targets[0].inventory_hashes, memberships(cluster.index(), 1, 0, U64_MAX), 1
    )
    received, passed_on = msgspec.msgpack.encode(inventory), msgspec.msgpack.encode(part)
    decode = msgspec.msgpack.decode
    show("a copy, passed on", lambda _: (decode(received, type=m.Heartbeat), framed([part])), 20, FILES)
    show("a copy, in the process beside", lambda _: read(compare, decode(passed_on, type=InventoryPart)), 5, FILES)
    show("a pass of background work", one_pass, 25)
    show("registering a new disk", register, 20)
    show("registering a disk again", register, 20)
    show("opening a session", open_session, 100)
    epoch = cluster.index().epoch
    show("the changes of ten epochs", lambda turn: read(cluster.state.map_update, m.GetMap(epoch - turn % 20)), 100)
    print(f"{'the whole map':48}{len(read(cluster.state.map_update, m.GetMap())) >> 10:10} KiB")
    measure_removing(cluster)


def measure_removing(cluster: InventedCluster) -> None:
    """Files of one chunk, from their last name to the end of their garbage, on targets that delete at once."""
    with cluster.store.write() as txn:
        batch = WriteBatch(txn)
        for number in range(REMOVED):
            unlink(batch, Context(0, 0), m.Unlink(m.ROOT_CREDENTIALS, ROOT_INODE, files.name_of(number)))
        batch.flush()
    cluster.apply(Proposal(m.Op.SET_UPKEEP, [m.Upkeep(brake_percent=100)]))
    cluster.beat()
    garbage = cluster.state.garbage

    def delete() -> None:
        cluster.decide(cluster.rounds.collect_garbage())
        for target in {
            target for group in range(FILLED_GROUPS) for target in cluster.index().groups[group + 1].targets
        }:
            garbage.confirm(target, garbage.orders(target))

    for what, counter, one_pass in (
        ("removing a file", "orphans", lambda: cluster.decide(cluster.rounds.reap_orphans())),
        ("deleting a chunk", "garbage_chunks", delete),
    ):
        cluster.now_ms += 1_000_000
        began = time.process_time()
        while getattr(counts_of(cluster), counter):
            one_pass()
        print(f"{what:48}{(time.process_time() - began) / REMOVED * 1e6:10.2f} us")


def counts_of(cluster: InventedCluster) -> Counters:
    with cluster.store.read() as txn:
        return scans.counts(txn)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        opened = LmdbStore.open(directory)
        measure(opened)
        opened.close()
