"""Volumes: the directories that the controller makes, all in one directory of the cluster.

    ROOT/NAME               a volume; its size is its quota, and an extended attribute has its parameters
    ROOT/.making/RANDOM     one that is being set up
    ROOT/.deleted/NAME.INO  one whose files are being removed
    ROOT/.retained/NAME.INO one that was deleted, and whose files stay

A volume appears by one rename when it is complete, and vanishes by one rename. So a crash leaves it whole or not there,
and both take as long for any size. A directory without the attribute is somebody else's, and is never moved or removed.
"""

import errno
import logging
import os
import secrets
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.client.client import AsyncClient
from shoalfs.client.status import FileStatus
from shoalfs.csi.parameters import Parameters
from shoalfs.csi.refusal import Code, Refusal, invalid, no_volume
from shoalfs.host.connection import Operator
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.messages.quotas import LIMIT_MAX, Limits

log: Final = logging.getLogger("shoal.fs.csi")

_RECORD: Final = "trusted.csi.volume"
_POOL: Final = "trusted.shoal.pool"
_MAKING: Final = ".making"
_DELETED: Final = ".deleted"
_RETAINED: Final = ".retained"


class Record(msgspec.Struct, frozen=True):
    """``size_bytes`` 0: an operator has removed its quota."""

    parameters: Parameters
    size_bytes: int


class Volumes:
    """All methods raise OSError and ShoalError."""

    def __init__(self, files: AsyncClient, operator: Operator, root: str) -> None:
        self.operator = operator
        self._files = files
        self._quotas = QuotaClient(operator.leader)
        self._root = root

    async def directory(self, volume_id: str) -> FileStatus:
        """The directory of any volume. As for a mount, no symlink may lead there. Raises Refusal if there is none."""
        path = ""
        for name in volume_id[1:].split("/"):
            path += f"/{name}"
            try:
                status = await self._files.stat(path, follow_symlinks=False)
            except FileNotFoundError:
                raise no_volume(volume_id) from None
            if not status.is_dir:
                raise no_volume(volume_id)
        return status

    async def record(self, volume_id: str) -> Record | None:
        """None if the controller has not made it. Raises Refusal if there is no such directory."""
        await self.directory(volume_id)
        return await self._record(volume_id) if os.path.dirname(volume_id) == self._root else None

    async def _record(self, path: str) -> Record | None:
        try:
            made = msgspec.json.decode(await self._files.get_xattr(path, _RECORD), type=Parameters)
            return Record(made, (await self._limits(path)).size_bytes or 0)
        except msgspec.DecodeError as error:
            log.warning("%s: the attribute %s is damaged, so this counts as no volume: %s", path, _RECORD, error)
        except (OSError, PosixError) as error:
            if error.errno not in (errno.ENODATA, errno.ENOENT):
                raise
        return None

    async def _limits(self, path: str) -> Limits:
        quota = (await self._quotas.get(os.fsencode(path))).quota
        return Limits() if quota is None else quota.limits

    async def after(self, volume_id: str) -> AsyncGenerator[tuple[str, Record], None]:
        """The volumes with greater ids, in their order."""
        for path in sorted(await self._directories_in(self._root)):
            if path > volume_id and (record := await self._record(path)) is not None:
                yield path, record

    async def default_pool(self) -> str:
        """The pool of a volume that names none."""
        path = self._root
        while not await self._files.exists(path):
            path = os.path.dirname(path)
        return (await self._files.get_xattr(path, _POOL)).decode()

    async def _directories_in(self, path: str) -> list[str]:
        try:
            return [f"{path}/{entry.name}" async for entry in self._files.scan(path) if entry.status.is_dir]
        except FileNotFoundError:
            return []

    async def create(self, volume_id: str, record: Record) -> Record:
        """The record of the volume, which is another than ``record`` if it exists already. Raises Refusal."""
        if not await self._files.exists(volume_id):
            making = f"{await self._place(_MAKING)}/{secrets.token_hex(8)}"
            await self._files.mkdir(making)
            try:
                await self._set_up(making, record)
                await self._files.rename(making, volume_id, replace=False)
            except FileExistsError:  # another controller was quicker
                await self._files.rmdir(making)
            except Refusal:
                await self._files.rmdir(making)
                raise
        is_directory = (await self._files.stat(volume_id, follow_symlinks=False)).is_dir
        found = await self._record(volume_id) if is_directory else None
        if found is None:
            raise Refusal(Code.ALREADY_EXISTS, f"{volume_id} exists, but the driver has not made it: move it away")
        return found

    async def _set_up(self, path: str, record: Record) -> None:
        wanted = record.parameters
        if wanted.pool:
            try:
                await self._files.set_xattr(path, _POOL, wanted.pool.encode())
            except OSError as error:
                if error.errno == errno.EINVAL:
                    raise invalid(f"parameter pool: there is no pool {wanted.pool!r}: see `shoal pool list`") from None
                raise
        await self._files.chown(path, wanted.uid, wanted.gid)
        await self._files.chmod(path, int(wanted.mode, 8))
        await self._quotas.set(os.fsencode(path), Limits(record.size_bytes, wanted.files))
        await self._files.set_xattr(path, _RECORD, msgspec.json.encode(wanted))

    async def resize(self, volume_id: str, size_bytes: int) -> None:
        """Other limits, which an operator may have set, stay."""
        limits = msgspec.structs.replace(await self._limits(volume_id), size_bytes=size_bytes)
        await self._quotas.set(os.fsencode(volume_id), limits)

    async def room_bytes(self) -> int:
        """What a quota of the directory of all volumes leaves."""
        if not await self._files.exists(self._root):
            return LIMIT_MAX
        status = await self._quotas.get(os.fsencode(self._root))
        limit_bytes = None if status.quota is None else status.quota.limits.size_bytes
        return LIMIT_MAX if limit_bytes is None else max(0, limit_bytes - status.usage.size_bytes)

    async def delete(self, volume_id: str, record: Record) -> None:
        """Take the volume away; :meth:`sweep` removes its files. Its new name differs from those of earlier volumes of
        the same name."""
        place = await self._place(_RETAINED if record.parameters.on_delete == "retain" else _DELETED)
        ino = (await self.directory(volume_id)).ino
        await self._files.rename(volume_id, f"{place}/{os.path.basename(volume_id)}.{ino}", replace=False)

    async def _place(self, name: str) -> str:
        """One of the driver's own directories, which no other user may enter."""
        await self._files.makedirs(self._root, 0o755)
        await self._files.makedirs(f"{self._root}/{name}", 0o700)
        return f"{self._root}/{name}"

    async def forget_unfinished(self) -> None:
        """Remove what crashed controllers were setting up. If another one is still at it, its call fails and is
        repeated."""
        for path in await self._directories_in(f"{self._root}/{_MAKING}"):
            with suppress(FileNotFoundError):
                await self._files.rmdir(path)

    async def sweep(self) -> bool:
        """Remove the files of deleted volumes, by which they come into the cluster's trash. Returns whether all are
        gone."""
        is_done = True
        for path in await self._directories_in(f"{self._root}/{_DELETED}"):
            try:
                await self._files.remove_tree(path)
            except OSError as error:
                log.warning("cannot remove all of %s, trying again later: %s", path, error)
                is_done = False
            else:
                log.info("removed %s", path)
        return is_done
