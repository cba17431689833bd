"""Holds the parts of uploads to the quotas of the directories that their objects will be in.

Parts are stored outside of their bucket, where the metadata service counts them for their user, their group and the
served directory. For the directories below that, the gateway counts: a user's parts for one directory may together take
what its quota has left, and what the objects that they will replace take now.
"""

import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shoalfs.client.client import AsyncClient
from shoalfs.mds.messages import AccountStatus
from shoalfs.s3 import by_inode
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations.locks import Locks
from shoalfs.s3.operations.placing import nearest_directory, replaced_bytes
from shoalfs.s3.operations.uploads import Upload, Uploads


class PartQuotas:
    def __init__(self, uploads: Uploads) -> None:
        self._uploads = uploads
        self._locks = Locks()  # by user: near a limit, parts are admitted one at a time
        self._coming: Counter[int] = Counter()  # by user: the bytes of parts that are being admitted

    async def check(self, files: AsyncClient, upload: Upload, number: int, size_bytes: int) -> None:
        """Raises S3Error if such a part would not fit now."""
        async with self.admit(files, upload, number, size_bytes):
            pass

    @asynccontextmanager
    async def admit(self, files: AsyncClient, upload: Upload, number: int, size_bytes: int) -> AsyncIterator[None]:
        """Encloses storing the part with this number. Raises S3Error if it does not fit."""
        uid = files.user.uid
        directory = (await nearest_directory(files, upload.object_path)).ino
        self._coming[uid] += size_bytes
        try:
            needed_bytes = self._coming[uid] + await self._uploads.stored_bytes(files)
            if needed_bytes <= await by_inode.free_bytes(files, directory) or not await _rooms(files, directory):
                yield
                return
            async with self._locks.hold(uid):
                for limited, room_bytes in (await _rooms(files, directory)).items():
                    if await self._growth(files, limited, upload, number, size_bytes) > room_bytes:
                        raise S3Error(Code.InsufficientStorage, "The parts do not fit into the directory's quota.")
                yield
        finally:
            self._coming[uid] -= size_bytes

    async def _growth(self, files: AsyncClient, directory: int, upload: Upload, number: int, size_bytes: int) -> int:
        """By how much the user's uploads, with this part, exceed the objects that they replace below ``directory``."""
        by_path: Counter[bytes] = Counter({upload.object_path: size_bytes})
        for other in await self._uploads.all(files):
            try:
                above = await by_inode.upwards(files, (await nearest_directory(files, other.object_path)).ino)
            except (S3Error, PermissionError):
                continue  # it cannot be completed, or is for a bucket that this key cannot see into
            if directory in above:
                replaced_part = number if other.id == upload.id else 0
                by_path[other.object_path] += await self._uploads.stored_bytes(files, other, without=replaced_part)
        return sum([max(0, size - await replaced_bytes(files, path)) for path, size in by_path.items()])


async def _rooms(files: AsyncClient, directory: int) -> dict[int, int]:
    """What each directory with a limit has left, from this one up to its bucket."""
    found = {ino: _room_bytes(await by_inode.usage(files, ino)) for ino in await by_inode.upwards(files, directory)}
    return {ino: room_bytes for ino, room_bytes in found.items() if room_bytes is not None}


def _room_bytes(account: AccountStatus) -> int | None:
    if account.quota is None:
        return None
    limits, over_ns = account.quota.limits, account.quota.size_over_ns
    is_expired = over_ns is not None and over_ns + limits.grace_ms * 1_000_000 <= time.time_ns()
    limit = limits.soft_size_bytes if is_expired else limits.size_bytes
    return None if limit is None else max(0, limit - account.usage.size_bytes)
