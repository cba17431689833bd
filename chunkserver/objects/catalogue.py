"""Knows which object has which chunk, and the heads of the records, on this machine's disk.

::

    objects/state       the boot id while it is in use, or "clean"
    objects/index/      chunk -> object, offset, length, hash: chunkserver/store/index.py, with objects for segments
    objects/heads/N     as in the bucket: a cache, in which files may be missing

All of it may be lost: :meth:`Catalogue.catch_up` reads what the bucket has and this machine does not know. Of two
records of one chunk that in the object with the higher number counts, because it was stored later. A deletion is a
change of the index only, so after a loss deleted chunks are back until the metadata service orders their deletion
again.

They are also back when another server has had the target meanwhile. That one knew nothing of the deletion, and may have
confirmed to a peer that it has the chunk. So the index remembers dead records, in its table ``quarantine``.
"""

import contextlib
import logging
import os
import threading
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from typing import Final

from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.objects import heads
from shoalfs.chunkserver.objects.bucket import Bucket, NoSuchObject
from shoalfs.chunkserver.objects.heads import Head
from shoalfs.chunkserver.store import index as index_module
from shoalfs.chunkserver.store.index import Changes, Index, IndexDamaged, Row, SegmentRow
from shoalfs.chunkserver.store.io_watchdog import Watch

_CLEAN: Final = "clean"
_DEAD: Final = "dead"
_HEADS_KEPT: Final = 65_536  # in memory; about 40 MiB with chunks of 4 MiB
_ROWS_AT_ONCE: Final = 10_000
_OBJECTS_AT_ONCE: Final = 64
_log: Final = logging.getLogger("shoal.chunkserver.catalogue")


class Catalogue:
    """The local index of a bucket's objects and chunks.

    Thread-safe, except for :meth:`catch_up`, which is called first. Methods may raise IndexDamaged.
    """

    def __init__(
        self, bucket: Bucket, path: str, *, cluster_id: bytes, boot_id: str, watch: Watch, threads: ThreadPoolExecutor
    ) -> None:
        """Open the index in ``path``. Raises OSError, IndexDamaged."""
        self._bucket = bucket
        self._path = path
        self._cluster_id = cluster_id
        self._watch = watch
        self._threads = threads
        self._known: OrderedDict[int, Mapping[int, Head]] = OrderedDict()  # the oldest first
        self._known_heads = 0  # in all of them
        self._lock = threading.Lock()  # for these two, and the two sums below
        with watch.call("opening the index of objects"):
            os.makedirs(f"{path}/heads", mode=0o700, exist_ok=True)
            if self._state() not in (_CLEAN, boot_id):
                index_module.destroy(f"{path}/index")  # the machine has restarted: it was never synced
            self._write_state(boot_id)
        try:
            self.index = Index(f"{path}/index", watch)
        except IndexDamaged as error:
            _log.warning("%s: a new index is made: %s", path, error)
            index_module.destroy(f"{path}/index")
            self.index = Index(f"{path}/index", watch)
        objects = self.objects()
        self.stored_bytes = sum(row.watermark_bytes for row in objects.values())
        self.count = len(objects)
        self.has_left_out = False  # whether catch_up saw objects that it could not enter

    def _state(self) -> str:
        try:
            with open(f"{self._path}/state", encoding="ascii") as file:
                return file.read()
        except OSError, UnicodeDecodeError:
            return ""

    def _write_state(self, state: str) -> None:
        with open(f"{self._path}/state", "w", encoding="ascii") as file:
            file.write(state)
            file.flush()
            os.fsync(file.fileno())

    def close(self) -> None:
        self.index.close()
        with self._watch.call("closing the index of objects"):
            self._write_state(_CLEAN)

    # --- what the bucket has ------------------------------------------------------------------------------------------

    def catch_up(self, *, is_ours: bool) -> int:
        """Compare with the bucket. Returns the highest number in it. ``is_ours``: no other server has changed it since
        this machine did, so what is missing there was not deleted on purpose. Raises StoreAway."""
        listed, data = self.in_bucket("heads"), self.in_bucket("data")
        there = listed.keys() & data.keys()  # heads may have arrived late, when their data was removed as an orphan
        known = self.objects()
        missing = there - known.keys()
        if not is_ours:
            self.forget(known.keys() - there)
            missing |= {number for number, _, _ in self.index.quarantined()}
        new = sorted(missing)
        for numbers in batched(new, _OBJECTS_AT_ONCE, strict=False):
            for number, found in zip(numbers, self._threads.map(self._found, numbers), strict=True):
                if found is not None:
                    self.add(number, found.values())
        if new:
            _log.info("%s: %d objects were not in the index", self._bucket.url, len(new))
        self.has_left_out = not data.keys() <= self.objects().keys()
        return max([*listed, *known, *data], default=0)

    def in_bucket(self, kind: str) -> dict[int, int]:
        """The lengths of the objects below ``data`` or ``heads``, by number. Raises StoreAway."""
        pages = self._threads.map(self._bucket.listed, self._bucket.folders(kind))
        return {
            number: one.size_bytes
            for page in pages
            for one in page
            if (number := heads.number_in(one.name)) is not None
        }

    def _found(self, number: int) -> Mapping[int, Head] | None:
        try:
            return self.heads(number)
        except (ChunkCorrupt, NoSuchObject) as error:
            _log.error("%s: object %d is skipped: %s", self._bucket.url, number, error or "it has just been removed")
            return None

    # --- heads --------------------------------------------------------------------------------------------------------

    def head(self, chunk: ChunkId, row: Row) -> Head:
        """The head of a record in the index. Raises ChunkCorrupt, NoSuchObject, StoreAway."""
        head = self.heads(row.segment).get(row.position_bytes)
        if head is None or head.header.chunk != chunk or head.row != row:
            raise ChunkCorrupt(f"chunk {chunk:#x} is damaged: another record lies there")
        return head

    def heads(self, number: int) -> Mapping[int, Head]:
        """The heads of an object's records, by position. Raises ChunkCorrupt, NoSuchObject, StoreAway."""
        found = self._known.get(number)
        if found is not None:
            return found
        path = self._cached(number)
        try:
            with self._watch.call("reading heads"), open(path, "rb") as file:
                found = heads.decode(file.read(), number=number, cluster_id=self._cluster_id)
        except OSError, ChunkCorrupt:
            data = self._bucket.read(heads.heads_name(number))
            found = heads.decode(data, number=number, cluster_id=self._cluster_id)
            self.keep(number, data)
        self._remember(number, found)
        return found

    def keep(self, number: int, data: bytes) -> None:
        """Store the heads of an object on this machine. Nothing depends on it."""
        with contextlib.suppress(OSError), self._watch.call("writing heads"), open(self._cached(number), "wb") as file:
            file.write(data)

    def give_back_heads(self, number: int) -> bool:
        """Store heads that are missing in the bucket from this machine's copy. Returns False if there is none."""
        try:
            with self._watch.call("reading heads"), open(self._cached(number), "rb") as file:
                data = file.read()
            heads.decode(data, number=number, cluster_id=self._cluster_id)
        except OSError, ChunkCorrupt:
            return False
        self._bucket.replace(heads.heads_name(number), data)
        return True

    def _cached(self, number: int) -> str:
        return f"{self._path}/heads/{number:08x}"

    def _remember(self, number: int, found: Mapping[int, Head]) -> None:
        with self._lock:
            if number not in self._known:
                self._known[number] = found
                self._known_heads += len(found)
            while len(self._known) > 1 and self._known_heads > _HEADS_KEPT:
                self._known_heads -= len(self._known.popitem(last=False)[1])

    # --- rows ---------------------------------------------------------------------------------------------------------

    def objects(self) -> dict[int, SegmentRow]:
        """Return all objects by number. ``watermark_bytes`` is the length of the object."""
        return self.index.segments()

    def add(self, number: int, found: Collection[Head], live: Collection[Head] | None = None) -> None:
        """Enter the records of an object, or compare them again. They replace older ones. ``live``: those of ``found``
        that have not been deleted meanwhile; None: all."""
        size_bytes = sum(head.header.record_bytes for head in found)
        deleted = set() if live is None else {head.row for head in found} - {head.row for head in live}
        is_new = not self.index.segment(number).watermark_bytes
        with self.index.write() as changes:
            changes.forget_quarantine(number)
            for head in found:
                chunk, row = head.header.chunk, head.row
                there = changes.get(chunk)
                if there == row:
                    continue
                if row in deleted or (there is not None and there.segment > number):
                    changes.set_aside(number, row.position_bytes, _DEAD)
                    continue
                if there is not None:
                    _kill(changes, chunk, there)
                changes.put(chunk, row)
            changes.raise_watermark(number, size_bytes)
        if is_new:
            with self._lock:
                self.stored_bytes += size_bytes
                self.count += 1

    def drop(self, chunks: Iterable[ChunkId]) -> int:
        """Delete chunks. Returns how many there were."""
        dropped = 0
        with self.index.write() as changes:
            for chunk in chunks:
                if (row := changes.get(chunk)) is not None:
                    _kill(changes, chunk, row)
                    dropped += 1
        return dropped

    def forget(self, numbers: Iterable[int]) -> None:
        """Drop objects, with all chunks that are in them."""
        known = self.objects()
        gone = {number: known[number] for number in numbers if number in known}
        after = ChunkId(0)
        while any(row.live_records for row in gone.values()) and (rows := self.index.after(after, _ROWS_AT_ONCE)):
            after = rows[-1][0]
            with self.index.write() as changes:
                for chunk, row in rows:
                    if row.segment in gone:
                        changes.drop(chunk, row)
        with self.index.write() as changes:
            for number in gone:
                changes.forget_quarantine(number)
                changes.drop_segment(number)
        for number, of_object in gone.items():
            with self._lock:
                self.stored_bytes -= of_object.watermark_bytes
                self.count -= 1
                self._known_heads -= len(self._known.pop(number, ()))
            with contextlib.suppress(OSError):
                os.unlink(self._cached(number))


def _kill(changes: Changes, chunk: ChunkId, row: Row) -> None:
    """Remove a chunk from the index, and remember that its record is still in the object."""
    changes.drop(chunk, row)
    changes.set_aside(row.segment, row.position_bytes, _DEAD)
