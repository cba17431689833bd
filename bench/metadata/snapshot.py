"""How long a snapshot takes and what writers feel meanwhile; and how soon a member that was away is there again.

Store and follower are on one machine; the bytes go over a unix socket. Run it with a directory on the disk to be
measured:

    python -m bench snapshot [inodes] [directory] [MiB of inline files besides]
"""

import itertools
import sys
import tempfile
import threading
import time
from pathlib import Path

import trio
from bench.metadata.metadata import Log

from shoalfs.base.ids import ROOT_INODE, InodeId, NodeId
from shoalfs.base.limits import SNAPSHOT_CHUNK_BYTES
from shoalfs.mds import messages as m
from shoalfs.mds.messages.snapshot import OPEN_SNAPSHOT, READ_SNAPSHOT
from shoalfs.mds.raft.journal import create_journal
from shoalfs.mds.raft.messages import peer_name
from shoalfs.mds.snapshot import fetch, install
from shoalfs.mds.snapshot.source import SnapshotSource
from shoalfs.mds.store import keys
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

CLUSTER = b"benchmark-of-mds"
WHO = m.Credentials(0, 0)


def fill(log: Log, inodes: int, prefix: bytes) -> list[float]:
    """Create files, 64 in an entry. Returns how long each entry took."""
    times = []
    for start in range(0, inodes, 64):
        creates = [
            log.command(m.Op.CREATE, m.Create(WHO, ROOT_INODE, b"%s%08d" % (prefix, n), 0o644, True))
            for n in range(start, min(start + 64, inodes))
        ]
        began = time.perf_counter()
        log.apply(creates)
        times.append(time.perf_counter() - began)
    return times


async def transfer(store: LmdbStore, directory: Path) -> None:
    source = SnapshotSource(store)
    service = Service()
    service.add(OPEN_SNAPSHOT, source.handle_open)
    service.add(READ_SNAPSHOT, source.handle_read)
    carriers, address = Carriers.standard(None), f"unix:{directory}/leader.sock"
    (directory / "follower").mkdir()
    create_journal(directory / "follower" / install.LOG, CLUSTER, NodeId(2))
    async with trio.open_nursery() as nursery:
        await nursery.start(
            serve, carriers, address, service, Hello(cluster_id=CLUSTER, role="mds", name=peer_name(NodeId(1)))
        )
        async with open_network(carriers, Hello(cluster_id=CLUSTER, role="mds", name=peer_name(NodeId(2)))) as network:
            began = time.perf_counter()
            offer = await fetch.fetch(network, address, NodeId(2), directory / "follower", CLUSTER)
            took_s = time.perf_counter() - began
            print(f"{'sent, verified, staged':42} {took_s:12.3f} s, {offer.size_bytes >> 20} MiB")
        nursery.cancel_scope.cancel()
    began = time.perf_counter()
    install.finish(directory / "follower")
    LmdbStore.open(str(directory / "follower" / install.STORE)).close()
    print(f"{'installed and opened':42} {time.perf_counter() - began:12.3f} s")


def writers_feel(store: LmdbStore, log: Log) -> None:
    """The longest entry with and without a snapshot that is being read, and how the file grows meanwhile."""
    alone = fill(log, 20_000, b"alone")
    image, before_bytes = store.image(), store.size_bytes()
    done = threading.Event()

    def read() -> None:
        for offset in itertools.cycle(range(0, image.size_bytes, SNAPSHOT_CHUNK_BYTES)):
            image.read(offset, SNAPSHOT_CHUNK_BYTES)
            if done.is_set():
                return

    thread = threading.Thread(target=read)
    thread.start()
    beside = fill(log, 20_000, b"beside")
    done.set()
    thread.join()
    image.release()
    print(f"{'growth of the file, for each entry':42} {(store.size_bytes() - before_bytes) // len(beside) >> 10:8} KiB")
    for name, times in (("entry of 64 creates, alone", alone), ("the same beside a snapshot", beside)):
        times.sort()
        print(f"{name:42} p50 {times[len(times) // 2] * 1e3:6.2f} ms, longest {times[-1] * 1e3:6.2f} ms")


def main() -> None:
    inodes = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
    with tempfile.TemporaryDirectory(dir=sys.argv[2] if len(sys.argv) > 2 else None) as path:
        directory = Path(path)
        store = LmdbStore.open(str(directory / "store"))
        log = Log(store)
        log.open_session()
        fill(log, inodes, b"f")
        for mib in range(int(sys.argv[3]) if len(sys.argv) > 3 else 0):
            with store.write() as txn:
                for number in range(mib * 64, mib * 64 + 64):
                    txn.put(keys.inline(InodeId(1 << 40 | number)), bytes(16_300))
        trio.run(transfer, store, directory)
        writers_feel(store, log)
        store.close()


if __name__ == "__main__":
    main()
