"""The controller's calls for snapshots. The id of one is its name in the cluster.

Any snapshot can be named as the source of a volume, also one of a schedule. The driver removes only its own.
"""

import hashlib
import os
import re
from collections.abc import Awaitable, Callable
from typing import Final

from shoalfs.csi import checks, cluster, volume_ids
from shoalfs.csi import messages as m
from shoalfs.csi.directory import Directory
from shoalfs.csi.refusal import Code, Refusal, invalid, no_volume
from shoalfs.csi.volume_locks import VolumeLocks
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import Snapshot

_OURS: Final = "csi-"
_PLAIN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,123}")
_OF_KUBERNETES: Final = "csi.storage.k8s.io/"


def _id_of(name: str) -> str:
    """As for volumes, a name that is not plain is replaced by "_" and its digest. Raises Refusal."""
    volume_ids.check_name(name)
    return _OURS + (name if _PLAIN.fullmatch(name) else f"_{hashlib.sha256(name.encode()).hexdigest()[:40]}")


def _described(snapshot: Snapshot) -> m.OneSnapshot:
    """Describe a snapshot for CSI, without a size, which is not counted."""
    taken = m.Timestamp(*divmod(snapshot.created_ns, 10**9))
    return m.OneSnapshot(m.Snapshot(snapshot.name, snapshot.path.decode(errors="replace"), taken, ready_to_use=True))


async def find(snapshots: SnapshotClient, snapshot_id: str) -> Snapshot | None:
    return next((one for one in await _listed(snapshots) if one.name == snapshot_id), None)


async def _listed(snapshots: SnapshotClient) -> list[Snapshot]:
    return [
        one for one in (await snapshots.all()).snapshots if one.owner is None and not (one.is_for_backup or one.mirror)
    ]


class Snapshots:
    """Creates, deletes and lists snapshots. Its handlers run in threads, as those of the controller do."""

    def __init__(self, where: cluster.Cluster) -> None:
        self._cluster = where
        self._locks = VolumeLocks()

    def _run[T](self, work: Callable[[SnapshotClient], Awaitable[T]]) -> T:
        async def connected() -> T:
            async with self._cluster.operator() as operator:
                return await work(SnapshotClient(operator.leader))

        return cluster.run(connected)

    def create(self, request: m.CreateSnapshot) -> m.OneSnapshot:
        checks.required(name=request.name, source_volume_id=request.source_volume_id)
        if unknown := [key for key in request.parameters if not key.startswith(_OF_KUBERNETES)]:
            raise invalid(f"parameter {unknown[0][:50]!r}: a VolumeSnapshotClass of this driver has none: remove it")
        snapshot_id, volume_id = _id_of(request.name), volume_ids.checked(request.source_volume_id)

        async def work(snapshots: SnapshotClient) -> Snapshot:
            if (found := await find(snapshots, snapshot_id)) is not None:
                return found
            try:
                async with self._cluster.files() as files:
                    await Directory(files).descend(volume_id)
            except FileNotFoundError, NotADirectoryError:
                raise no_volume(volume_id) from None
            return await snapshots.take(os.fsencode(volume_id), snapshot_id)

        with self._locks.hold(snapshot_id):
            found = self._run(work)
        if not found.is_of(os.fsencode(volume_id)):
            raise Refusal(Code.ALREADY_EXISTS, f"snapshot {snapshot_id} exists, and is of another volume")
        return _described(found)

    def delete(self, request: m.DeleteSnapshot) -> m.Empty:
        checks.required(snapshot_id=request.snapshot_id)

        async def work(snapshots: SnapshotClient) -> None:
            if (found := await find(snapshots, request.snapshot_id)) is None:
                return
            if not found.name.startswith(_OURS) or found.schedule:
                text = f"snapshot {found.name}: not taken by the driver: use the deletion policy Retain"
                raise Refusal(Code.FAILED_PRECONDITION, text)
            await snapshots.remove(found)

        with self._locks.hold(request.snapshot_id):
            self._run(work)
        return m.Empty()

    def list_snapshots(self, request: m.ListSnapshots) -> m.SnapshotPage:
        """A token is the generation of the last snapshot of its page."""
        if request.max_entries < 0:
            raise invalid("max_entries: must not be negative")
        if not re.fullmatch("[0-9]{0,19}", request.starting_token):
            raise Refusal(Code.ABORTED, "starting_token: not valid: restart the listing")
        found = [
            one
            for one in self._run(_listed)
            if one.generation > int(request.starting_token or 0)
            and request.snapshot_id in ("", one.name)
            and (not request.source_volume_id or one.is_of(os.fsencode(request.source_volume_id)))
        ]
        page = found[: request.max_entries or None]
        return m.SnapshotPage(tuple(map(_described, page)), str(page[-1].generation) if len(page) < len(found) else "")
