"""Volumes: the directories that the controller makes, all in one directory of the cluster.

    ROOT/NAME               a volume; its size is its quota, and an extended attribute has its parameters
    ROOT/.making/RANDOM     one that is being set up, or filled from a snapshot
    ROOT/.deleted/NAME.INO  one whose files are being removed
    ROOT/.retained/NAME.INO one that was deleted, and whose files stay

A volume appears by one rename when it is complete, and vanishes by one rename. So a crash leaves it whole or not there,
and both take as long for any size. A directory without the attribute is another's, and is never moved or removed.
No symlink is followed (`csi/directory.py`).
"""

import errno
import logging
import os
import secrets
import stat
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.snapshot_numbers import path_of
from shoalfs.client.client import AsyncClient
from shoalfs.csi import snapshots
from shoalfs.csi.directory import Directory
from shoalfs.csi.parameters import Parameters
from shoalfs.csi.refusal import Code, Refusal, invalid, no_volume
from shoalfs.history.restore import restore
from shoalfs.history.versions import version_in
from shoalfs.host.connection import Operator
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages.quotas import LIMIT_MAX, Limits
from shoalfs.transfer.report import Report

log: Final = logging.getLogger("shoal.csi")

_RECORD: Final = "trusted.csi.volume"
_SOURCE: Final = "trusted.csi.snapshot"
_POOL: Final = "trusted.shoal.pool"
_MAKING: Final = ".making"
_DELETED: Final = ".deleted"
_RETAINED: Final = ".retained"


class VolumeRecord(msgspec.Struct, frozen=True):
    """What the controller records of a volume.

    ``size_bytes`` is 0 if an operator has removed its quota. ``snapshot_id`` is what it was filled from, if anything.
    """

    parameters: Parameters
    size_bytes: int
    snapshot_id: str = ""


class Volumes:
    """The directories that are volumes. All methods raise OSError, ShoalError and Refusal."""

    def __init__(self, files: AsyncClient, operator: Operator, root: str) -> None:
        self.operator = operator
        self._files = files
        self._top = Directory(files)
        self._quotas = QuotaClient(operator.leader)
        self._root = root

    async def directory(self, volume_id: str) -> Directory:
        """The directory of any volume. As for a mount, no symlink may lead there. Raises Refusal if there is none."""
        try:
            return await self._top.descend(volume_id)
        except FileNotFoundError, NotADirectoryError:
            raise no_volume(volume_id) from None

    async def record(self, volume_id: str) -> VolumeRecord | None:
        """Return a volume's record, or None if the controller has not made it.

        Raises Refusal without such a directory.
        """
        await self.directory(volume_id)
        return await self.record_if_any(volume_id)

    async def record_if_any(self, path: str) -> VolumeRecord | None:
        if os.path.dirname(path) != self._root:
            return None
        try:
            directory = await self._top.descend(path)
            made = msgspec.json.decode(await directory.files.get_xattr("/", _RECORD), type=Parameters)
            has_source = _SOURCE in await directory.files.list_xattrs("/")
            source = (await directory.files.get_xattr("/", _SOURCE)).decode(errors="replace") if has_source else ""
            return VolumeRecord(made, (await self._limits(path)).size_bytes or 0, source)
        except msgspec.DecodeError as error:
            log.warning(
                "%s: the attribute %s is damaged, so the directory is not treated as a volume: %s", path, _RECORD, error
            )
        except (OSError, PosixError) as error:
            if error.errno not in (errno.ENODATA, errno.ENOENT, errno.ENOTDIR, errno.ESTALE):
                raise
        return None

    async def _limits(self, path: str) -> Limits:
        quota = (await self._quotas.get(os.fsencode(path))).quota
        return Limits() if quota is None else quota.limits

    async def candidates(self) -> list[str]:
        """The paths that may be volumes of the controller."""
        try:
            return [f"{self._root}/{name}" for name in await (await self._top.descend(self._root)).subdirectories()]
        except FileNotFoundError:
            return []

    async def default_pool(self) -> str:
        """The pool of a volume that names none."""
        path = self._root
        while not await self._files.exists(path):
            path = os.path.dirname(path)
        return (await self._files.get_xattr(path, _POOL)).decode()

    async def create(self, volume_id: str, record: VolumeRecord) -> VolumeRecord:
        """The record of the volume, which is another than ``record`` if it exists already."""
        if not await self._files.exists(volume_id):
            root, making = await self._place(_MAKING)
            name = secrets.token_hex(8)
            try:
                await self._set_up(await making.child(name, create_mode=0o700), name, record)
                await making.move(name, root, os.path.basename(volume_id))
            except FileExistsError:  # another controller was quicker
                await self._discard(making, name)
            except Refusal, OSError, PosixError:
                await self._discard(making, name)
                raise
        found = await self.record_if_any(volume_id)
        if found is None:
            raise Refusal(Code.ALREADY_EXISTS, f"{volume_id} exists, but was not created by the driver: rename it")
        return found

    async def _set_up(self, directory: Directory, name: str, record: VolumeRecord) -> None:
        files, wanted = directory.files, record.parameters
        if wanted.pool:
            try:
                await files.set_xattr("/", _POOL, wanted.pool.encode())
            except OSError as error:
                if error.errno == errno.EINVAL:
                    raise invalid(f"parameter pool: there is no pool {wanted.pool!r}: see `shoal pool list`") from None
                raise
        await files.chown("/", wanted.uid, wanted.gid)
        await files.chmod("/", int(wanted.mode, 8))
        await self._quotas.set(os.fsencode(f"{self._root}/{_MAKING}/{name}"), Limits(record.size_bytes, wanted.files))
        if record.snapshot_id:
            await self._fill(f"{self._root}/{_MAKING}/{name}", record.snapshot_id)
            await files.set_xattr("/", _SOURCE, record.snapshot_id.encode())
        await files.set_xattr("/", _RECORD, msgspec.json.encode(wanted))

    async def _fill(self, path: str, snapshot_id: str) -> None:
        """Fill a volume from a snapshot. Its root gets the owner and the mode that the snapshot's has."""
        if await snapshots.find(SnapshotClient(self.operator.leader), snapshot_id) is None:
            raise Refusal(
                Code.NOT_FOUND, f"snapshot {snapshot_id[:200]!r}: no such snapshot: see `shoal snapshot list`"
            )
        report = Report(on_warning=lambda text: log.warning("restoring snapshot %s: %s", snapshot_id, text))
        try:
            await restore(
                self._files,
                await version_in(self._files, path_of(snapshot_id), snapshot_id),
                path,
                report,
                replaces=True,
            )
        except OSError:
            if not report.failures:
                raise
        for failed, error in report.failures[:1]:
            if report.is_over_quota:
                raise Refusal(
                    Code.OUT_OF_RANGE, f"snapshot {snapshot_id} is larger than the claim ({error}): ask for more"
                )
            raise Refusal(Code.INTERNAL, f"snapshot {snapshot_id}: {failed[:200]!r}: {error}")

    async def _discard(self, making: Directory, name: str) -> None:
        """One with files leaves by one rename, so that no controller can finish it while they are removed."""
        with suppress(FileNotFoundError):
            try:
                await making.files.rmdir(f"/{name}")
            except OSError as error:
                if error.errno != errno.ENOTEMPTY:
                    raise
                await making.move(name, (await self._place(_DELETED))[1], name)

    async def resize(self, volume_id: str, size_bytes: int) -> None:
        """Other limits, which an operator may have set, stay."""
        limits = msgspec.structs.replace(await self._limits(volume_id), size_bytes=size_bytes)
        await self._quotas.set(os.fsencode(volume_id), limits)

    async def room_bytes(self) -> int:
        """What the quotas at and above the directory of all volumes leave."""
        room_bytes, root = LIMIT_MAX, PurePosixPath(self._root)
        for path in map(os.fsencode, (root, *root.parents)):
            if await self._files.exists(path):
                status = await self._quotas.get(path)
                if status.quota is not None and (limit_bytes := status.quota.limits.size_bytes) is not None:
                    room_bytes = min(room_bytes, max(0, limit_bytes - status.usage.size_bytes))
        return room_bytes

    async def delete(self, volume_id: str, record: VolumeRecord) -> None:
        """Take the volume away; :meth:`sweep` removes its files. Its new name differs from those of earlier volumes of
        the same name."""
        root, place = await self._place(_RETAINED if record.parameters.on_delete == "retain" else _DELETED)
        name, ino = os.path.basename(volume_id), (await (await self.directory(volume_id)).status()).ino
        await root.move(name, place, f"{name}.{ino}")

    async def _place(self, name: str, *, create: bool = True) -> tuple[Directory, Directory]:
        """The directory of all volumes, and one of the driver's own in it. Raises Refusal for one that a user has put
        there: the driver removes what it finds in them."""
        with suppress(NotADirectoryError):
            root = await self._top.descend(self._root, create_mode=0o755 if create else None)
            place = await root.child(name, create_mode=0o700 if create else None)
            status = await place.status()
            if status.uid == 0 and not status.mode & (stat.S_IWGRP | stat.S_IWOTH):
                return root, place
        why = "expected a directory that only root can write to, and no symlink in its path: move it away"
        raise Refusal(Code.FAILED_PRECONDITION, f"{self._root}/{name}: {why}")

    async def _contents(self, name: str) -> list[tuple[Directory, str]]:
        """The subdirectories of one of the driver's own directories, each with that as its parent."""
        try:
            _, place = await self._place(name, create=False)
        except FileNotFoundError:
            return []
        return [(place, found) for found in await place.subdirectories()]

    async def forget_unfinished(self) -> None:
        """Remove what crashed controllers were setting up. If another one is still at it, its call fails and is
        repeated."""
        try:
            unfinished = await self._contents(_MAKING)
        except Refusal as refusal:
            log.warning("no volume can be created: %s", refusal)  # the existing ones can still be attached
            return
        for place, name in unfinished:
            await self._discard(place, name)

    async def sweep(self) -> bool:
        """Remove the files of deleted volumes, by which they come into the cluster's trash. Returns whether all are
        gone."""
        is_done = True
        for place, name in await self._contents(_DELETED):
            path = f"{self._root}/{_DELETED}/{name}"
            try:
                await place.remove_tree(name)
            except OSError as error:
                log.warning("cannot remove all of %s, trying again later: %s", path, error)
                is_done = False
            else:
                log.info("removed %s", path)
        return is_done
