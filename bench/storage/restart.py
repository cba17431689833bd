"""How long a target takes to open, by how its last run ended, for a growing number of chunks.

    python -m bench restart DIR [CHUNKS...]

DIR is on the disk to measure; a chunk takes 8 KiB there. The chunks are of 48 groups. Before each start TAIL more are
put that no checkpoint has, and the target's files leave the page cache. A power cut is another boot id.
"no checkpoint" is the first start of a target that an older release had when the power was cut.
"""

import os
import sys
import tempfile
import time
from pathlib import Path

from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.ids import ChunkId, InodeId, PgId, chunk_id
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.index import row_of
from shoalfs.chunkserver.store.index_checkpoint import CHECKPOINT_FILE

GROUPS = 48
TAIL = 2_000  # what each of 12 disks gets between two checkpoints if their server stores 4,800 chunks a second
BATCH = 8_192
INODE = InodeId(2)
DATA = bytes(range(100))
HASHES = block_hashes([DATA])
HASH = chunk_hash(HASHES)


class Machine(RealDisk):
    boots = 1

    def boot_id(self) -> str:
        return str(self.boots)


class Target:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.machine = Machine()
        self.chunks = 0
        self.store = self.open()

    def open(self) -> ChunkStore:
        return ChunkStore(
            self.machine, str(self.path), cluster_id=bytes(16), fresh_uuid=bytes(16), clock_ns=time.time_ns
        )

    def next_chunk(self) -> ChunkId:
        self.chunks += 1
        return chunk_id(PgId(1 + self.chunks % GROUPS), self.chunks)

    def put(self, count: int) -> None:
        for _ in range(count):
            self.store.put(chunk=self.next_chunk(), ino=INODE, offset_bytes=0, data=[DATA], expected_hash=HASH)

    def fill(self, chunks: int) -> None:
        """Write what PUTs would, many records at a time."""
        segments, size_bytes = self.store._segments, record.record_bytes(len(DATA))
        while self.chunks < chunks:
            count = min(BATCH, chunks - self.chunks)
            place, parts = segments.allocate(count * size_bytes), []
            with self.store._index.write() as changes:
                for position in range(place.position_bytes, place.position_bytes + place.size_bytes, size_bytes):
                    chunk = self.next_chunk()
                    header = record.Header(
                        record.State.LIVE, place.segment, position, bytes(16), chunk, INODE, 0, len(DATA), HASH, 1
                    )
                    parts += record.head(header, HASHES), DATA.ljust(size_bytes - header.data_offset, b"\0")
                    changes.put(chunk, row_of(header))
                    self.store._saved.add(chunk, row_of(header))
            segments.write(place, [b"".join(parts)])
            segments.finish(place)
            self.store.sync_round()

    def restart(self, how: str) -> None:
        self.store.sync_round()
        self.put(TAIL)
        self.store.abandon()
        self.machine.boots += how != "killed"
        if how == "no checkpoint":
            (self.path / "index" / CHECKPOINT_FILE).unlink()
        for file in filter(Path.is_file, self.path.rglob("*")):
            with file.open("rb") as opened:
                os.fsync(opened.fileno())
                os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        began_s, cpu_s, python_s = time.monotonic(), time.process_time(), os.times().user
        self.store = self.open()
        wall_s, cpu_s, python_s = time.monotonic() - began_s, time.process_time() - cpu_s, os.times().user - python_s
        assert self.store.usage().chunks == self.chunks
        index_mb = (self.path / "index" / CHECKPOINT_FILE).stat().st_size / 1e6
        print(f"{self.chunks:9} {how:14} {wall_s:7.2f} {cpu_s:7.2f} {python_s:7.2f} {index_mb:9.0f}", flush=True)


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    print("   chunks last run        wall s   CPU s  user s  index MB")
    with tempfile.TemporaryDirectory(dir=sys.argv[1]) as directory:
        target = Target(Path(directory))
        for chunks in sorted(map(int, sys.argv[2:])) or (100_000, 1_000_000):
            target.fill(chunks)
            for how in ("killed", "power cut", "no checkpoint"):
                target.restart(how)
        target.store.close()


if __name__ == "__main__":
    main()
