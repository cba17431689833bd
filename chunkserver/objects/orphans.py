"""Compares the names in a bucket with the index, and clears away orphans: objects that the index does not know.

Most orphans are uploads that were broken off. But an object is also unknown if the store left it out of a listing, said
for a while that it is missing, or has damaged its heads. So no orphan is removed unread, unless this process saw its
upload fail. Its chunks that the target lacks are stored again first; the metadata service has those deleted that no
file uses. An orphan that cannot be read whole stays, and `shoal fsck` shows it.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Final, Protocol

from shoalfs.base.errors import ChunkCorrupt
from shoalfs.chunkserver.client.bucket_messages import BucketSurveyed, Orphan
from shoalfs.chunkserver.objects import heads
from shoalfs.chunkserver.objects.bucket import Bucket, NoSuchObject
from shoalfs.chunkserver.objects.catalogue import Catalogue
from shoalfs.chunkserver.objects.heads import Head
from shoalfs.chunkserver.store.index import SegmentRow

ORPHANS_REPORTED_MAX: Final = 1_000
_log: Final = logging.getLogger("shoal.chunkserver.orphans")


class Owner(Protocol):
    """The store whose bucket it is. Its methods raise TargetDown, TargetFull."""

    def settled_objects(self) -> Mapping[int, SegmentRow]:
        """The known objects, once all uploads that have begun are done or have failed."""

    def rescue(self, records: Iterator[tuple[Head, memoryview]]) -> None:
        """Store those of these chunks durably that the target lacks, also if ``records`` raises in the end."""


class Orphans:
    """Finds and removes the objects that the index does not know.

    For one thread at a time. ``unfinished``: numbers whose upload failed. Methods raise StoreAway, IndexDamaged.
    """

    def __init__(
        self,
        bucket: Bucket,
        catalogue: Catalogue,
        owner: Owner,
        *,
        unfinished: set[int],
        cluster_id: bytes,
        clock_s: Callable[[], float],
    ) -> None:
        self._bucket = bucket
        self._catalogue = catalogue
        self._owner = owner
        self._unfinished = unfinished
        self._cluster_id = cluster_id
        self._clock_s = clock_s
        self._since_s: dict[int, float] = {}  # when each was seen first
        self._damage: dict[int, str] = {}

    def survey(self) -> BucketSurveyed:
        """List the bucket. Changes nothing in it."""
        data, _, _ = self._compare()
        now = self._clock_s()
        reported = tuple(
            Orphan(
                heads.data_name(number) if number in data else heads.heads_name(number),
                data.get(number, 0),
                int(now - since_s),
                self._damage.get(number, ""),
            )
            for number, since_s in sorted(self._since_s.items())[:ORPHANS_REPORTED_MAX]
        )
        return BucketSurveyed(self._bucket.url, len(data), sum(data.values()), reported)

    def look(self) -> list[int]:
        """List the bucket, and attend to known objects that are not there. Returns the orphans."""
        data, listed, known = self._compare()
        for number in known.keys() - (listed.keys() & data.keys()):
            self._miss(number, known[number])
        return sorted(self._since_s)

    def _compare(self) -> tuple[dict[int, int], dict[int, int], Mapping[int, SegmentRow]]:
        data, listed = self._catalogue.in_bucket("data"), self._catalogue.in_bucket("heads")
        known = self._owner.settled_objects()  # after the listing, so that no upload under way looks like an orphan
        found, now = (data.keys() | listed.keys()) - known.keys(), self._clock_s()
        self._since_s = {number: self._since_s.get(number, now) for number in found}
        self._damage = {number: reason for number, reason in self._damage.items() if number in found}
        self._unfinished &= found
        return data, listed, known

    def empty(self, number: int) -> bool:
        """Make an orphan dispensable. Returns False if it has to stay. Raises TargetDown, TargetFull."""
        if number in self._unfinished:
            return True
        name = heads.data_name(number)
        try:
            (stored,) = self._bucket.read_ranges(name, [(0, heads.WHOLE_BYTES_MAX + 1)])
            self._owner.rescue(heads.records_in(stored, number=number, cluster_id=self._cluster_id))
        except NoSuchObject:
            self._bucket.delete([heads.heads_name(number)])  # not the data: the store may have denied it wrongly
            return False
        except ChunkCorrupt as error:
            _log.error("%s/%s is in no index, and stays because it is damaged: %s", self._bucket.url, name, error)
            self._damage[number] = str(error)
            return False
        return True

    def _miss(self, number: int, row: SegmentRow) -> None:
        """A known object was not in the lists. If it is gone, its chunks are, too: the metadata service has to know."""
        try:
            self._bucket.read_ranges(heads.data_name(number), [(0, 1)])
        except NoSuchObject:
            _log.error(
                "%s: object %d is missing, and %d chunks are lost with it", self._bucket.url, number, row.live_records
            )
            self._catalogue.forget([number])
            return
        try:
            self._bucket.read(heads.heads_name(number))
        except NoSuchObject:
            if self._catalogue.give_back_heads(number):
                _log.warning("%s: rebuilt the headers of object %d", self._bucket.url, number)
