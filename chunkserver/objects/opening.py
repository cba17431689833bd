"""Opens a target in an object store: whose it is, whether another server has it, and what it has.

``target.json`` in the bucket is as in the directory of a disk, and keeps its uuid. So the target is the same one
whichever server has it, and its directory on a machine may be lost.
"""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.chunkserver.objects.bucket import Bucket, NoSuchObject, ObjectExists, StoreAway
from shoalfs.chunkserver.objects.catalogue import Catalogue
from shoalfs.chunkserver.objects.cleaning import remove
from shoalfs.chunkserver.objects.object_store import ObjectStore
from shoalfs.chunkserver.objects.ownership import VANISHED, Ownership, since_boot_s
from shoalfs.chunkserver.objects.watched_bucket import WatchedBucket
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.disk import Disk, RealDisk, replace_file
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.chunkserver.store.target_dir import FORMAT, MAGIC, TargetFile

_TARGET: Final = "target.json"
_FORMAT_COMPRESSED: Final = 2  # a program that knows only FORMAT would remove compressed objects as leftovers
_REQUESTS_AT_ONCE: Final = 32  # while the bucket is listed, and heads are read


class ObjectTarget:
    """A target of this server that is in a bucket. Outlives the attempts to open it."""

    def __init__(
        self, bucket: Bucket, node: str, clock_s: Callable[[], float] = since_boot_s, *, compresses: bool = False
    ) -> None:
        self._compresses = compresses
        self.uuid = b""  # known after the first attempt
        self._clock_s = clock_s
        self._bucket = WatchedBucket(bucket, clock_s)
        self._ownership = Ownership(self._bucket, node, clock_s)

    def check_free(self, path: str) -> None:
        """Raise StoredElsewhere while another server has the target, and StoreAway. Changes nothing."""
        self._ownership.check_free(_holder(path))

    def open(
        self,
        disk: Disk,
        path: str,
        *,
        cluster_id: bytes,
        fresh_uuid: bytes,
        clock_ns: Callable[[], int],
        size_limit_bytes: int | None = None,
        watch: Watch,
    ) -> ObjectStore:
        """As ``ChunkStore(...)``, whose directory ``path`` is. Raises StoredElsewhere while another server has the
        target, StoreAway, UserError, TargetDown, OSError, IndexDamaged."""
        target = self._target(cluster_id, fresh_uuid, may_be_new=not _holder(path))
        uuid = self.uuid = bytes.fromhex(target.uuid)
        self.check_free(path)
        staging = ChunkStore(
            disk, path, cluster_id=cluster_id, fresh_uuid=uuid, clock_ns=clock_ns, watch=watch
        )  # has the lock on the directory from here on
        threads = ThreadPoolExecutor(_REQUESTS_AT_ONCE, thread_name_prefix="object")
        try:
            if staging.uuid != uuid:
                raise UserError(f"{path} belongs to another target than {self._bucket.url}: use an empty directory")
            is_ours = self._ownership.take(_make_holder(path))
            if self._compresses and target.format == FORMAT:
                raised = msgspec.structs.replace(target, format=_FORMAT_COMPRESSED)
                self._bucket.replace(_TARGET, msgspec.json.encode(raised))
            catalogue = Catalogue(
                self._bucket,
                f"{path}/objects",
                cluster_id=cluster_id,
                boot_id=disk.boot_id(),
                watch=watch,
                threads=threads,
            )
            self._finish_removals(catalogue)
            self._ownership.use_above(catalogue.catch_up(is_ours=is_ours))
            self._ownership.begin_service()
        except BaseException:
            threads.shutdown()
            staging.abandon()
            raise
        return ObjectStore(
            self._bucket,
            staging,
            catalogue,
            self._ownership,
            threads,
            cluster_id=cluster_id,
            size_limit_bytes=size_limit_bytes,
            compresses=self._compresses,
            clock_s=self._clock_s,
        )

    def _finish_removals(self, catalogue: Catalogue) -> None:
        """Remove what earlier owners had announced, and may still remove."""
        for name, numbers in self._ownership.removals().items():
            remove(self._bucket, numbers)
            catalogue.forget(numbers)
            self._bucket.delete([name])

    def _target(self, cluster_id: bytes, fresh: bytes, *, may_be_new: bool) -> TargetFile:
        """A bucket that is new becomes a target. Raises UserError if it cannot be one, StoreAway."""
        try:
            said = self._bucket.read(_TARGET)
        except NoSuchObject:
            if not may_be_new:
                raise StoreAway(f"{self._bucket.url}: {VANISHED}; a new target needs an empty DIR") from None
            said = self._make_target(msgspec.json.encode(TargetFile(MAGIC, FORMAT, cluster_id.hex(), fresh.hex())))
        try:
            target = msgspec.json.decode(said, type=TargetFile)
        except msgspec.DecodeError:
            raise UserError(f"{self._bucket.url}/{_TARGET} does not describe a target: use another prefix") from None
        if target.format not in (FORMAT, _FORMAT_COMPRESSED):
            raise UserError(
                f"{self._bucket.url} has format {target.format}, which this program cannot read: upgrade it"
            )
        if target.cluster_id != cluster_id.hex():
            raise UserError(f"{self._bucket.url} belongs to cluster {target.cluster_id}: use another prefix")
        return target

    def _make_target(self, said: bytes) -> bytes:
        if found := self._bucket.listed(""):
            raise UserError(f"{self._bucket.url} is not empty (found {found[0].name!r}): use another prefix")
        try:
            self._bucket.create(_TARGET, said)
        except ObjectExists:
            return self._bucket.read(_TARGET)
        try:
            self._bucket.create(_TARGET, said)
        except ObjectExists:
            return said
        self._bucket.delete([_TARGET])
        raise UserError(
            f"{self._bucket.url}: the store ignores If-None-Match and overwrites objects, so two servers could "
            "destroy each other's data: use another store"
        )


def _holder(path: str) -> str:
    """The name under which this directory has owned the target; empty if it never did."""
    try:
        with open(f"{path}/objects/holder", encoding="ascii") as file:
            return file.read()
    except OSError, UnicodeDecodeError:
        return ""


def _make_holder(path: str) -> str:
    if holder := _holder(path):
        return holder
    os.makedirs(f"{path}/objects", mode=0o700, exist_ok=True)
    replace_file(RealDisk(), f"{path}/objects/holder", os.urandom(16).hex().encode())
    return _holder(path)
