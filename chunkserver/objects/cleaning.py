"""Removes what wastes space in a bucket: objects without live chunks, half-empty and small ones, leftovers of crashes.

What is removed is announced first (ownership.py), so that a server which was stopped in between, and goes on when
another one owns the target, removes nothing that this one uses.

Half-empty and small objects are not rewritten in place. Their live chunks are staged again, and uploaded together with
others; then the old objects are without live chunks. That is done when at least half an object can be filled.

A look at all names finds the rest (orphans.py).
"""

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import ChunkCorrupt, ShoalError
from shoalfs.chunkserver.client.bucket_messages import BucketSurveyed
from shoalfs.chunkserver.objects import heads
from shoalfs.chunkserver.objects.bucket import Bucket, NoSuchObject
from shoalfs.chunkserver.objects.catalogue import Catalogue
from shoalfs.chunkserver.objects.heads import OBJECT_BYTES_MAX
from shoalfs.chunkserver.objects.orphans import Orphans
from shoalfs.chunkserver.objects.ownership import Ownership
from shoalfs.chunkserver.store.index import SegmentRow

LOOK_S: Final = 6 * 3600.0  # between looks at all names, which cost a request for each 1,000
_FIRST_LOOK_S: Final = 120.0
_AGAIN_S: Final = 600.0  # after a look that failed
_CHOOSE_S: Final = 60.0  # between searches for objects to merge
_SMALL_BYTES: Final = OBJECT_BYTES_MAX // 8
_log: Final = logging.getLogger("shoal.chunkserver.cleaning")


class Cleaner:
    """Deletes and repacks the objects of one bucket. Thread-safe.

    ``stage`` stages the live chunks of an object again.
    """

    def __init__(
        self,
        bucket: Bucket,
        catalogue: Catalogue,
        ownership: Ownership,
        orphans: Orphans,
        *,
        stage: Callable[[int], None],
        clock_s: Callable[[], float],
    ) -> None:
        self._bucket = bucket
        self._catalogue = catalogue
        self._ownership = ownership
        self._stage = stage
        self._orphans = orphans
        self._lock = threading.Lock()
        self._clock_s = clock_s
        self._chosen: list[int] = []  # to be staged again
        self._damaged: set[int] = set()  # cannot be merged
        self._choose_at = clock_s()
        self._look_at = clock_s() + (0 if catalogue.has_left_out else _FIRST_LOOK_S)
        self._to_clear: list[int] = []  # orphans

    def survey(self, *, clears: bool) -> BucketSurveyed:
        """What the bucket has. ``clears``: after removing its orphans. Raises TargetDown, TargetFull, IndexDamaged."""
        with self._lock:
            removed = sum(map(self._clear, self._orphans.look())) if clears else 0
            return msgspec.structs.replace(self._orphans.survey(), removed=removed)

    def step(self) -> bool:
        """Do a little of it. Returns False if there was nothing to do. Raises as :meth:`survey`."""
        with self._lock:
            return self._step(self._clock_s())

    def _step(self, now: float) -> bool:
        if now >= self._choose_at:
            self._choose_at = now + _CHOOSE_S
            objects = self._catalogue.objects()
            self._remove([number for number, row in objects.items() if not row.live_records])
            kept = objects.keys() - self._damaged
            self._chosen = self._chosen or worth_merging({number: objects[number] for number in kept})
            return True
        if now >= self._look_at:
            self._look_at = now + _AGAIN_S  # if it fails
            self._to_clear, self._look_at = self._orphans.look(), now + LOOK_S
            return True
        if self._to_clear:
            try:
                self._clear(self._to_clear.pop())
            except ShoalError:
                self._look_at = min(self._look_at, now + _AGAIN_S)  # files may wait for its chunks
                raise
            return True
        if self._chosen:
            self._merge(self._chosen.pop(0))
            return True
        return False

    def _remove(self, numbers: Sequence[int]) -> None:
        """Remove objects without live chunks."""
        if numbers:
            announced = self._ownership.announce_removal(numbers)
            remove(self._bucket, numbers)
            self._bucket.delete([announced])
            self._catalogue.forget(numbers)

    def _merge(self, number: int) -> None:
        try:
            self._stage(number)
        except (NoSuchObject, ChunkCorrupt) as error:  # it stays; a scrub reports what is damaged
            _log.warning("%s: object %d is not merged: %s", self._bucket.url, number, error or "it is missing")
            self._damaged.add(number)

    def _clear(self, number: int) -> bool:
        """Remove an orphan. Returns False if it stays."""
        if not self._orphans.empty(number):
            return False
        _log.warning("%s/%s is in no index, and is removed", self._bucket.url, heads.data_name(number))
        self._remove([number])
        self._bucket.counters["object_leftovers_removed"] += 1
        return True


def remove(bucket: Bucket, numbers: Iterable[int]) -> None:
    """Remove objects whose removal was announced."""
    for number in numbers:
        bucket.delete([heads.heads_name(number), heads.data_name(number)])


def worth_merging(objects: dict[int, SegmentRow]) -> list[int]:
    """Objects that are small or more than half dead, if their live chunks fill half an object."""
    found = [
        number
        for number, row in sorted(objects.items())
        if row.live_records and (row.watermark_bytes < _SMALL_BYTES or 2 * row.live_bytes < row.watermark_bytes)
    ]
    is_enough = sum(objects[number].live_bytes for number in found) >= OBJECT_BYTES_MAX // 2
    return found if is_enough else []
