"""What one heartbeat, copy, registration or session costs the leader's thread in a cluster of 2,400 invented disks.

Processor time in one process, without the network, so that a busy machine changes little. `bench/scale` has the whole.

    PYTHONPATH=tests python bench/scale_units.py
"""

import tempfile
import time
from collections.abc import Callable

import msgspec

from harness.invented import CAPACITY, DISKS_PER_SERVER, InventedCluster, groups, targets
from harness.scale import files
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Proposal
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.process import daemon

DISKS = 2_400
FILLED_GROUPS = 16  # those that the first disk leads
FILES = 8_000


def show(what: str, work: Callable[[int], object], times: int, units: int = 1) -> None:
    work(times)
    began = time.process_time()
    for turn in range(times):
        work(turn)
    print(f"{what:48}{(time.process_time() - began) / times / units * 1e6:10.1f} us")


def measure(store: LmdbStore) -> None:
    disks = targets(DISKS + 21)
    cluster = InventedCluster(disks[:DISKS], groups(disks[:DISKS]), store)
    cluster.beat()
    files.fill(store, FILLED_GROUPS, FILES)
    epoch = cluster.index().epoch
    chunks = tuple(c for group in range(1, FILLED_GROUPS + 1) for c in files.chunks_of(group, FILLED_GROUPS, FILES))
    listed = (chunks, 0, (1 << 64) - 1, b"".join(map(files.hash_of, chunks)), epoch)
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
    show("a copy in an inventory", lambda _: read(cluster.beats.heartbeat, inventory), 20, FILES)
    show("a pass of background work", one_pass, 25)
    show("registering a new disk", register, 20)
    show("registering a disk again", register, 20)
    show("opening a session", open_session, 100)
    changes = m.GetMap(cluster.index().epoch - 10)
    show("the changes of ten epochs", lambda _: read(cluster.state.map_update, changes), 100)
    print(f"{'the whole map':48}{len(read(cluster.state.map_update, m.GetMap())) >> 10:10} KiB")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        opened = LmdbStore.open(directory)
        measure(opened)
        opened.close()
