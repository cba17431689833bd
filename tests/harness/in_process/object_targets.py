"""Servers that share a bucket in memory: each has a directory of its own, and one clock for all that a test moves."""

import itertools
import shutil
from pathlib import Path

from chunkserver_support import CLUSTER, content, hash_of
from harness.in_process.memory_bucket import MemoryBucket
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.chunkserver.objects.object_store import ObjectStore
from shoalfs.chunkserver.objects.opening import ObjectTarget
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.io_watchdog import Watch


class World:
    def __init__(self, root: Path) -> None:
        self.bucket = MemoryBucket()
        self.now_s = 1000.0
        self.compresses = False  # for servers that are new
        self._root = root
        self._targets: dict[str, ObjectTarget] = {}
        self._open: list[ObjectStore] = []
        self._numbers = itertools.count(1)

    def target(self, node: str) -> ObjectTarget:
        """What stays of a server's target between two attempts to open it."""
        new = ObjectTarget(self.bucket, node, lambda: self.now_s, compresses=self.compresses)
        return self._targets.setdefault(node, new)

    def open(self, node: str = "one", **options) -> ObjectStore:
        """Raises what opening raises."""
        store = self.target(node).open(
            RealDisk(),
            str(self._root / node),
            cluster_id=options.pop("cluster_id", CLUSTER),
            fresh_uuid=bytes([next(self._numbers)]) * 16,
            clock_ns=lambda: int(self.now_s * 1e9),
            watch=Watch(30_000),
            **options,
        )
        self._open.append(store)
        return store

    def end(self, store: ObjectStore) -> None:
        self._open.remove(store)
        store.close()

    def kill(self, store: ObjectStore) -> None:
        """As SIGKILL: nothing is uploaded, and the owner says nothing."""
        self._open.remove(store)
        store.abandon()

    def lose_directory(self, node: str) -> None:
        """The machine is another one afterwards."""
        shutil.rmtree(self._root / node)
        self._targets.pop(node)

    def close(self) -> None:
        self.bucket.back()
        for store in self._open:
            store.abandon()


def put(store: ObjectStore, chunk: int, data: bytes, *, durable: bool = True, **options) -> int:
    to_sync = store.put(
        chunk=ChunkId(chunk), ino=InodeId(7), offset_bytes=0, data=[data], expected_hash=hash_of(data), **options
    )
    if durable:
        store.sync(to_sync)
    return to_sync


def get(store: ObjectStore, chunk: int) -> bytes:
    row = store.verify(ChunkId(chunk), deep=False)
    return bytes(store.reader.get(ChunkId(chunk), 0, row.chunk_bytes).data)


def chunks(store: ObjectStore) -> list[int]:
    return [chunk for chunk, _ in store.chunks_after(ChunkId(0), 1_000_000)]


__all__ = ["World", "chunks", "content", "get", "hash_of", "put"]
