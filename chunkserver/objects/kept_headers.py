"""The headers of chunks in objects, from what a machine keeps of them, for a rescue without metadata.

The target's directory of the machine that served it last has them all, so the object store is not asked.
"""

import os
from collections.abc import Iterator, Mapping

from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import DISK_CALL_MS_MAX
from shoalfs.chunkserver.objects import heads
from shoalfs.chunkserver.objects.heads import Head
from shoalfs.chunkserver.store.index import Index
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.chunkserver.store.record import Header

_ROWS_AT_ONCE = 10_000


def headers(path: str, cluster_id: bytes) -> Iterator[tuple[Header, Fragment | None]]:
    """The record headers cached in a target's directory; none if the target is on a disk. The caller holds its lock.
    Objects whose heads are damaged or missing here are left out. Raises IndexDamaged."""
    if not os.path.isdir(f"{path}/objects/index"):
        return
    index = Index(f"{path}/objects/index", Watch(DISK_CALL_MS_MAX))
    try:
        number, known = 0, dict[int, Head]()
        after = ChunkId(0)
        while rows := index.after(after, _ROWS_AT_ONCE):
            after = rows[-1][0]
            for _, row in rows:
                if row.segment != number:
                    number, known = row.segment, dict(_read(path, row.segment, cluster_id))
                head = known.get(row.position_bytes)
                if head is not None:
                    yield head.header, head.fragment
    finally:
        index.abandon()


def _read(path: str, number: int, cluster_id: bytes) -> Mapping[int, Head]:
    try:
        with open(f"{path}/objects/heads/{number:08x}", "rb") as file:
            return heads.decode(file.read(), number=number, cluster_id=cluster_id)
    except OSError, ChunkCorrupt:
        return {}
