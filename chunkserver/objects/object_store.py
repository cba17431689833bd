"""The store of a target whose chunks lie in an object store. Synchronous and thread-safe.

A chunk is staged first: in a chunk store on this machine's disk, the one whose directory the target has. A staged chunk
does not count as durable, because this machine may be lost. A sync puts everything that is staged into objects
(uploads.py), and so does the passing of STAGED_S.

A failure of the store takes nothing out of service: ``failed`` says why it does not answer for as long as it does not.
Reads wait for the limits of bucket.py. A failure of the local disk is one of this target on this machine; another
server that has the same bucket takes over.
"""

import contextlib
import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import (
    ChunkConflict,
    ChunkCorrupt,
    ChunkMissing,
    ShoalError,
    TargetDown,
    TargetFull,
)
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import MIB, fill_bytes_max
from shoalfs.chunkserver.client.bucket_messages import BucketSurveyed
from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.catalogue import Catalogue
from shoalfs.chunkserver.objects.cleaning import Cleaner
from shoalfs.chunkserver.objects.heads import OBJECT_BYTES_MAX, Head
from shoalfs.chunkserver.objects.object_reader import ObjectReader
from shoalfs.chunkserver.objects.orphans import Orphans
from shoalfs.chunkserver.objects.ownership import BEAT_S, Ownership
from shoalfs.chunkserver.objects.uploads import Staged, Uploaded, Uploader, grouped
from shoalfs.chunkserver.objects.watched_bucket import WatchedBucket
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.index import Row, SegmentRow
from shoalfs.chunkserver.store.storage import Usage
from shoalfs.chunkserver.store.target_dir import ScrubFile
from shoalfs.mds.messages import OBJECT_STORE

CAPACITY_BYTES_DEFAULT: Final = 1 << 50
STAGED_BYTES_MAX: Final = 1024 * MIB  # beyond this, writers wait for uploads
STAGED_S: Final = 30.0  # a chunk that no client has synced is uploaded after this time
UPLOADS_AT_ONCE: Final = 3  # each has an object in memory
_STAGED: Final = 0  # what to sync for a staged chunk; for others it is the number of their object
_AGAIN_S: Final = 30.0  # pause after a background upload has failed
_PAGE: Final = 4_096
_log: Final = logging.getLogger("shoal.chunkserver.object_store")


class ObjectStore:
    """Made by opening.py, which has taken the target. End with :meth:`close` or :meth:`abandon`."""

    def __init__(
        self,
        bucket: WatchedBucket,
        staging: ChunkStore,
        catalogue: Catalogue,
        ownership: Ownership,
        threads: ThreadPoolExecutor,
        *,
        cluster_id: bytes,
        size_limit_bytes: int | None,
        compresses: bool,
        clock_s: Callable[[], float],
    ) -> None:
        self._bucket = bucket
        self._clock_s = clock_s
        self._staging = staging
        self._catalogue = catalogue
        self._ownership = ownership
        self._threads = threads
        self.withheld_bytes = 0
        self._capacity_bytes = size_limit_bytes or CAPACITY_BYTES_DEFAULT
        self._uploader = Uploader(bucket, ownership, staging.reader, cluster_id, compresses=compresses)
        self._in_memory = threading.Semaphore(UPLOADS_AT_ONCE)
        self._uploading = threading.Lock()  # held while staged chunks are uploaded
        self._changing = threading.Lock()  # held while a chunk goes from one place to another, or is deleted
        self._upload_at = self._clock_s() + STAGED_S
        self.reader: Final = ObjectReader(staging.reader, catalogue, bucket, staging.counters)
        unfinished = self._uploader.unfinished
        orphans = Orphans(bucket, catalogue, self, unfinished=unfinished, cluster_id=cluster_id, clock_s=clock_s)
        self._cleaner = Cleaner(bucket, catalogue, ownership, orphans, stage=self._stage_again, clock_s=clock_s)
        self._logged = ""  # the last reason of a failure that is in the log
        self._ended = threading.Event()
        self._beats = threading.Thread(target=self._beat, name="object-owner", daemon=True)
        self._beats.start()

    @property
    def path(self) -> str:
        return self._staging.path

    @property
    def uuid(self) -> bytes:
        return self._staging.uuid

    @property
    def media(self) -> str:
        return OBJECT_STORE

    @property
    def failed(self) -> str:
        return self._staging.failed or self.withdrawn or self._bucket.away or self._ownership.vanished

    @property
    def has_disk_failed(self) -> bool:
        return self._staging.has_disk_failed

    @property
    def given_up(self) -> str:
        return self._staging.given_up

    @property
    def withdrawn(self) -> str:
        return self._ownership.lost

    @property
    def counters(self) -> Counter[str]:
        return self._staging.counters + self._bucket.counters

    @property
    def is_ours(self) -> bool:
        return self._ownership.is_sure

    def _beat(self) -> None:
        while not self._ended.wait(BEAT_S) and not self.withdrawn:
            self.beat()

    def beat(self) -> None:
        """Show that the owner lives. This is also how a store that was away is seen to be back."""
        try:
            self._ownership.beat()
        except StoreAway:  # the bucket remembers why
            with contextlib.suppress(StoreAway):
                self._ownership.probe()
        if self.failed != self._logged:
            self._logged = self.failed
            _log.warning("%s", self.failed or f"{self._bucket.url} answers again")

    # --- PUT ----------------------------------------------------------------------------------------------------------

    def put(
        self,
        *,
        chunk: ChunkId,
        ino: InodeId,
        offset_bytes: int,
        data: Sequence[Buffer],
        expected_hash: bytes,
        replaces_other: bool = False,
        fragment: Fragment | None = None,
        is_promised: bool = False,
    ) -> int:
        """Stage the chunk. As :meth:`ChunkStore.put`."""
        if reason := self.failed:
            raise TargetDown(f"{self.path}: {reason}")
        there = self._catalogue.index.get(chunk)
        if there is not None and not replaces_other:
            if there.chunk_hash != expected_hash:
                raise ChunkConflict(f"chunk {chunk:#x} is here with other bytes")
            if not self.reader.check(chunk, there):
                return there.segment
        size_bytes = sum(map(len, data))
        taken_bytes = self.used_bytes + (0 if is_promised else self.withheld_bytes)
        if taken_bytes + size_bytes > fill_bytes_max(self._capacity_bytes, is_promised=is_promised):
            raise TargetFull(f"{self.path} is full")
        if self._staging.live_bytes + size_bytes > STAGED_BYTES_MAX:
            self._upload()
        with self._changing if self._staging.rows_of([chunk]) else contextlib.nullcontext():
            self._staging.put(
                chunk=chunk,
                ino=ino,
                offset_bytes=offset_bytes,
                data=data,
                expected_hash=expected_hash,
                replaces_other=replaces_other,
                fragment=fragment,
                is_promised=is_promised,
            )
        return _STAGED

    # --- SYNC ---------------------------------------------------------------------------------------------------------

    def sync(self, segment: int) -> None:
        """Upload everything that was staged before this call. Raises StoreAway, TargetDown."""
        if segment == _STAGED:
            self._upload()

    def sync_round(self) -> None:
        """Put what is staged on the local disk, and upload it when it is enough, or old."""
        self._staging.sync_round()
        if not self._staging.live_bytes:
            self._upload_at = self._clock_s() + STAGED_S
        elif not self.failed and (self._staging.live_bytes >= OBJECT_BYTES_MAX or self._clock_s() >= self._upload_at):
            self._upload_at = self._clock_s() + _AGAIN_S
            self._upload()

    def _upload(self) -> None:
        """Upload all that is staged now. Raises the first error, after all that can be has been done."""
        with self._uploading:
            errors: list[ShoalError] = []
            is_done = False
            while not is_done:
                uploads = [self._threads.submit(self._try, group) for group in grouped(self._staged())]
                answers = [upload.result() for upload in uploads]
                done = [answer for answer in answers if isinstance(answer, Uploaded)]
                if done:
                    self._ownership.check()
                for uploaded in done:
                    self._commit(uploaded)
                changed = [answer for answer in answers if isinstance(answer, ChunkMissing | ChunkCorrupt)]
                errors += [answer for answer in answers if isinstance(answer, ShoalError) and answer not in changed]
                is_done = bool(errors) or not changed
                if any(isinstance(answer, ChunkCorrupt) for answer in changed):
                    errors += self._drop_damaged()
            if errors:
                raise errors[0]
            self._upload_at = self._clock_s() + STAGED_S

    def _try(self, group: Sequence[Staged]) -> Uploaded | ShoalError:
        """Upload a group of chunks, and return the result or the error.

        ChunkMissing means that a chunk was deleted meanwhile, and the others are to be uploaded without it.
        """
        with self._in_memory:
            try:
                return self._uploader.upload(group)
            except ShoalError as error:
                return error

    def _staged(self) -> list[Staged]:
        found: list[Staged] = []
        while page := self._staging.chunks_after(found[-1][0] if found else ChunkId(0), _PAGE):
            found += page
        return found

    def _drop_damaged(self) -> list[ShoalError]:
        """Delete staged chunks that the local disk has damaged. A client that waits for one has to store it again."""
        bad: list[ShoalError] = []
        for chunk, _ in self._staged():
            try:
                self._staging.verify(chunk, deep=True)
            except ChunkMissing:
                continue
            except ChunkCorrupt as damage:
                self._staging.delete([chunk])
                bad.append(TargetDown(f"{self.path}: {damage}: store it again"))
        return bad

    def _commit(self, uploaded: Uploaded) -> None:
        """Enter the object's chunks, but none that was deleted or replaced meanwhile."""
        with self._changing:
            now = dict(self._staging.rows_of([chunk for chunk, _ in uploaded.staged]))
            live = [
                head
                for (chunk, row), head in zip(uploaded.staged, uploaded.heads, strict=True)
                if now.get(chunk) == row
            ]
            self._catalogue.keep(uploaded.number, uploaded.encoded)
            self._catalogue.add(uploaded.number, uploaded.heads, live)
            self._staging.delete([head.header.chunk for head in live])

    # --- DELETE -------------------------------------------------------------------------------------------------------

    def delete(self, chunks: Iterable[ChunkId]) -> None:
        """Delete chunks. If the index is lost later, they may be here again until they are ordered to be deleted."""
        if reason := self.failed:
            raise TargetDown(f"{self.path}: {reason}")
        with self._changing:
            chunks = tuple(chunks)
            self._staging.delete(chunks)
            self._staging.counters["deletes"] += self._catalogue.drop(chunks)

    def reclaim_space(self) -> bool:
        """One step of the cleaning, here and in the bucket."""
        freed = self._staging.reclaim_space()
        return (not self.failed and self._cleaner.step()) or freed

    def survey(self, *, clears: bool) -> BucketSurveyed:
        """As :meth:`Cleaner.survey`."""
        if reason := self.failed:
            raise TargetDown(reason)
        return self._cleaner.survey(clears=clears)

    def settled_objects(self) -> dict[int, SegmentRow]:
        """As ``Owner`` of orphans.py."""
        self._ownership.check()  # else the objects of the next owner would look like orphans
        with self._uploading:
            return self._catalogue.objects()

    def rescue(self, records: Iterator[tuple[Head, memoryview]]) -> None:
        """As ``Owner`` of orphans.py."""
        try:
            for (header, _, fragment, _), data in records:
                with contextlib.suppress(ChunkConflict):  # it was replaced since
                    self.put(
                        chunk=header.chunk,
                        ino=header.ino,
                        offset_bytes=header.offset_bytes,
                        data=[data],
                        expected_hash=header.chunk_hash,
                        fragment=fragment,
                    )
        finally:
            self._upload()

    def _stage_again(self, number: int) -> None:
        """Stage the live chunks of an object. Raises NoSuchObject, StoreAway, ChunkCorrupt."""
        for head in self._catalogue.heads(number).values():
            chunk = head.header.chunk
            if self._catalogue.index.get(chunk) != head.row:
                continue
            blocks = self.reader.get(chunk, 0, head.header.chunk_bytes)
            with self._changing:
                if self._catalogue.index.get(chunk) == head.row and not self._staging.rows_of([chunk]):
                    self._staging.put(
                        chunk=chunk,
                        ino=head.header.ino,
                        offset_bytes=head.header.offset_bytes,
                        data=[blocks.data],
                        expected_hash=head.header.chunk_hash,
                        fragment=head.fragment,
                    )

    # --- questions ----------------------------------------------------------------------------------------------------

    def rows_of(self, chunks: Iterable[ChunkId]) -> list[tuple[ChunkId, Row]]:
        """The rows of those chunks that are here. Their ``segment`` is what to sync."""
        chunks = tuple(chunks)
        staged = {chunk: row._replace(segment=_STAGED) for chunk, row in self._staging.rows_of(chunks)}
        found = ((chunk, staged.get(chunk) or self._catalogue.index.get(chunk)) for chunk in chunks)
        return [(chunk, row) for chunk, row in found if row is not None]

    def chunks_after(self, chunk: ChunkId, count: int) -> list[tuple[ChunkId, Row]]:
        """Up to ``count`` chunks with a higher id, in rising order."""
        found = dict(self._staging.chunks_after(chunk, count))
        found = dict(self._catalogue.index.after(chunk, count)) | found  # in this order: a chunk may be on its way
        return sorted(found.items())[:count]

    def verify(self, chunk: ChunkId, *, deep: bool) -> Row:
        """The chunk's row. ``deep``: only after reading all of it. Raises ChunkMissing, ChunkCorrupt, StoreAway."""
        with contextlib.suppress(ChunkMissing):
            return self._staging.verify(chunk, deep=deep)
        row = self._catalogue.index.get(chunk)
        if row is None:
            raise ChunkMissing(f"chunk {chunk:#x} is not here")
        reason = self.reader.check(chunk, row) if deep else ""
        if reason and self._catalogue.index.get(chunk) != row:
            return self.verify(chunk, deep=deep)
        if reason:
            raise ChunkCorrupt(reason)
        return row

    def read_scrub(self) -> ScrubFile:
        return self._staging.read_scrub()

    def write_scrub(self, scrub: ScrubFile) -> None:
        self._staging.write_scrub(scrub)

    @property
    def used_bytes(self) -> int:
        return self._catalogue.stored_bytes + self._staging.live_bytes

    def usage(self) -> Usage:
        """How full this target is. ``segments`` are objects; ``dead_bytes`` is what objects have of deleted chunks."""
        here, (chunks, _) = self._staging.usage(), self._catalogue.index.counts()
        dead = self._catalogue.stored_bytes - self._catalogue.index.live_bytes
        return Usage(
            self._capacity_bytes, self.used_bytes, chunks + here.chunks, self._catalogue.count, here.quarantined, dead
        )

    # --- failure and the end ------------------------------------------------------------------------------------------

    def give_up(self, reason: str) -> None:
        self._staging.give_up(reason)

    def judge(self, error: Exception) -> TargetDown | TargetFull:
        """The answer after an error of the local disk."""
        return self._staging.judge(error)

    def close(self) -> None:
        """Upload what is staged, if the store answers, and leave the target to others."""
        self._ended.set()
        self._beats.join()
        try:
            if not self.failed:
                self._ownership.beat()  # which fails soon if the store does not answer
                self._upload()
                self._ownership.leave()
        except ShoalError as error:
            _log.warning("%s: chunks stay staged until the next start: %s", self.path, error)
        self._threads.shutdown()
        self._catalogue.close()
        self._staging.close()

    def abandon(self) -> None:
        """Release everything at once, as a crash would."""
        self._ended.set()
        self._beats.join()
        self._threads.shutdown(cancel_futures=True)
        self._catalogue.index.abandon()
        self._staging.abandon()
