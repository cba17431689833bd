"""Node: stages a volume as one mount for the whole node, and publishes it to each pod as a bind mount of that.

It has no connection to the cluster and no child: that is the mounter's part. Its handlers run in threads, and raise
Refusal or what `csi/refusal.py` turns into one.
"""

import errno
import os
from contextlib import suppress
from typing import Final

from shoalfs.client.mounted.system_calls import closed_after
from shoalfs.csi import bind_mounts, checks, mounts, volume_ids
from shoalfs.csi import messages as m
from shoalfs.csi.mounter import MounterService
from shoalfs.csi.node_records import NodeRecord, NodeRecords, Published, Staged
from shoalfs.csi.refusal import Code, Refusal, invalid
from shoalfs.csi.server import Route, route
from shoalfs.csi.volume_locks import VolumeLocks
from shoalfs.datasets import mounting
from shoalfs.datasets.catalog import Reference
from shoalfs.host.mountinfo import Mount
from shoalfs.mds.messages.grants import GRANTS_PER_NAME_MAX

_FAILURES: Final = {
    errno.ENOTCONN: (
        "MountEnded",
        "its mount has ended: restart the pod's containers, and read the log of the node's mounter",
    ),
    errno.ENOENT: ("DirectoryRemoved", "its directory was removed from the cluster"),
    errno.ESTALE: ("DirectoryRemoved", "its directory was removed from the cluster"),
    errno.EACCES: ("NotGranted", "this node has no grant for it any more: see `shoal client list`"),
    None: ("NoAnswer", f"its mount has not answered in {mounts.ANSWER_S:g} s: see `shoal status`"),
}
_NOT_MOUNTED: Final = m.HealthEntry(
    m.INACCESSIBLE, "NotMounted", "it is not mounted: read the log of the node's mounter"
)


class Node:
    def __init__(self, node_id: str, mounter: MounterService, records: NodeRecords) -> None:
        self._id = node_id
        self._mounter = mounter
        self._records = records
        self._locks = VolumeLocks()

    def routes(self) -> list[Route]:
        features = m.Features(tuple(m.Feature(m.Choice(feature)) for feature in m.NodeFeature))
        return [
            route(m.NODE_FEATURES, lambda _: features),
            route(m.NODE_INFO, lambda _: m.NodeInfo(self._id, GRANTS_PER_NAME_MAX)),
            route(m.STAGE, self.stage),
            route(m.UNSTAGE, self.unstage),
            route(m.PUBLISH, self.publish),
            route(m.UNPUBLISH, self.unpublish),
            route(m.STATS, self.statistics),
            route(m.HEALTH, self.health),
        ]

    def stage(self, request: m.StageVolume) -> m.Empty:
        checks.required(volume_id=request.volume_id, staging_target_path=request.staging_target_path)
        point = checks.absolute("staging_target_path", request.staging_target_path)
        use = checks.use_on_node(request.volume_capability, request.publish_context)
        volume_id = volume_ids.checked(request.volume_id)
        read_only = use.is_read_only or m.READ_ONLY in request.publish_context
        wanted = Staged(point, use.mode, (*use.options, "ro") if read_only else use.options)
        with self._locks.hold(volume_id):
            record = self._records.read(volume_id)
            before = record.staged
            if before is not None and before.point != point and mounts.of_volume(volume_id, before.point):
                raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} is staged at {before.point}: unstage it first")
            if _mounted(volume_id, point) is None:
                if not os.path.isdir(point):
                    raise invalid(f"staging_target_path: {point}: not a directory: create it first")
                self._mounter.find(m.Mount(volume_id))
            elif not mounts.is_dead(point):
                if before not in (None, wanted):
                    raise Refusal(Code.ALREADY_EXISTS, f"{volume_id} is staged with another access mode or options")
                self._records.write(volume_id, NodeRecord(wanted, record.published, record.images))
                return m.Empty()
            self._records.write(volume_id, NodeRecord(wanted, record.published, record.images))
            return self._mounter.mount(m.Mount(volume_id, point, wanted.options))

    def unstage(self, request: m.VolumeAt) -> m.Empty:
        checks.required(volume_id=request.volume_id, staging_target_path=request.path)
        volume_id, point = request.volume_id, checks.absolute("staging_target_path", request.path)
        with self._locks.hold(volume_id):
            record = self._records.read(volume_id)
            if (record.staged is not None and record.staged.point == point) or mounts.of_volume(volume_id, point):
                if targets := _targets(volume_id, record):
                    raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} is published at {targets[0]}: unpublish it")
                self._mounter.unmount(m.Mount(volume_id, point))
                self._records.write(volume_id, NodeRecord())
        return m.Empty()

    def publish(self, request: m.PublishVolume) -> m.Empty:
        checks.required(volume_id=request.volume_id, target_path=request.target_path)
        target = checks.absolute("target_path", request.target_path)
        use = checks.use_on_node(request.volume_capability, request.publish_context)
        below = checks.sub_path(request.volume_context)
        if not request.staging_target_path:
            raise Refusal(Code.FAILED_PRECONDITION, "staging_target_path: missing: stage the volume first")
        point = checks.absolute("staging_target_path", request.staging_target_path)
        if point == target:
            raise invalid("target_path: same as the staging path: use a different path")
        volume_id = volume_ids.checked(request.volume_id)
        version = checks.version(volume_ids.split(volume_id)[1], request.volume_context)
        wanted = Published(use.mode, use.options, request.readonly or use.is_read_only, below, version)
        with self._locks.hold(volume_id):
            record = self._records.read(volume_id)
            source = self._source(volume_id, point, record)
            if (found := _mounted(volume_id, target)) is not None:
                if record.published.get(target, wanted) != wanted:
                    raise Refusal(Code.ALREADY_EXISTS, f"{volume_id} is published at {target} with other arguments")
                if found.dataset is None:
                    if found.device != source.device:  # its mount has ended
                        bind_mounts.bind(point, below, target, read_only=wanted.read_only, replaces=True)
                elif record.images.get(target) != source.device:
                    _mount_version(
                        source, Reference(volume_ids.split(volume_id)[1]).at(found.dataset[1]), target, replaces=True
                    )
                    record.images[target] = source.device
                    self._records.write(volume_id, record)
                return m.Empty()
            _check_shared(volume_id, wanted, record)
            record.published[target] = wanted
            if version:
                record.images[target] = source.device
            self._records.write(volume_id, record)
            with suppress(FileExistsError):
                os.mkdir(target, 0o750)
            try:
                if version:
                    _mount_version(source, Reference.parse(version), target)
                else:
                    bind_mounts.bind(point, below, target, read_only=wanted.read_only)
            except Refusal, OSError:
                self._forget(volume_id, target)
                raise
        return m.Empty()

    def _source(self, volume_id: str, point: str, record: NodeRecord) -> Mount:
        """The staged mount. One that has ended is made again here, because the kubelet stages only once."""
        staged = record.staged if record.staged is not None and record.staged.point == point else None
        if staged is not None and (mounts.of_volume(volume_id, point) is None or mounts.is_dead(point)):
            self._mounter.mount(m.Mount(volume_id, point, staged.options))
        source = mounts.of_volume(volume_id, point)
        if source is None or (staged is None and mounts.is_dead(point)):
            self._mounter.find(m.Mount(volume_id))
            raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} is not staged at {point}: stage it first")
        return source

    def unpublish(self, request: m.VolumeAt) -> m.Empty:
        checks.required(volume_id=request.volume_id, target_path=request.path)
        volume_id, target = request.volume_id, checks.absolute("target_path", request.path)
        with self._locks.hold(volume_id):
            staged = self._records.read(volume_id).staged
            if staged is not None and staged.point == target:
                raise invalid("target_path: same as the staging path: unstage the volume instead")
            if mounts.of_volume(volume_id, target) is not None:
                # The staged mount is what commits. A probe that hangs in this one must not keep a pod from ending.
                bind_mounts.unmount(target, lazy=True)
            self._forget(volume_id, target)
        return m.Empty()

    def _forget(self, volume_id: str, target: str) -> None:
        """Remove the target's directory and its entry. Whatever else is mounted or stored there stays."""
        if mounts.at(target) is None:
            with suppress(FileNotFoundError):
                os.rmdir(target)
        record = self._records.read(volume_id)
        record.images.pop(target, None)
        if record.published.pop(target, None) is not None:
            self._records.write(volume_id, record)

    def statistics(self, request: m.VolumeAt) -> m.VolumeStats:
        checks.required(volume_id=request.volume_id, volume_path=request.path)
        point = checks.absolute("volume_path", request.path) if request.path.startswith("/") else request.path
        if mounts.of_volume(request.volume_id, point) is None:
            raise Refusal(Code.NOT_FOUND, f"volume {request.volume_id[:200]!r} is not mounted at {point}")
        try:
            found = mounts.statistics(point)
        except OSError as error:
            return m.VolumeStats(volume_condition=m.Condition(True, _failure(error).message))
        block = found.f_frsize
        usage = (
            m.Usage(
                found.f_bavail * block, found.f_blocks * block, (found.f_blocks - found.f_bfree) * block, m.Unit.BYTES
            ),
            m.Usage(found.f_favail, found.f_files, found.f_files - found.f_ffree, m.Unit.INODES),
        )
        return m.VolumeStats(usage, m.Condition(False, "mounted and responding"))

    def health(self, request: m.GetHealth) -> m.Health:
        """Report what is wrong with a volume. It may be one that was never mounted, and both paths are optional."""
        checks.required(volume_id=request.volume_id)
        volume_id, point = request.volume_id, request.volume_publish_path or request.staging_target_path
        if not point:
            if (staged := self._records.read(volume_id).staged) is None:
                raise Refusal(Code.NOT_FOUND, f"volume {volume_id[:200]!r} is not staged on this node")
            point = staged.point
        point = checks.absolute("volume_publish_path or staging_target_path", point)
        if mounts.of_volume(volume_id, point) is None:
            return m.Health(m.VolumeHealth(volume_id, (_NOT_MOUNTED,)))
        try:
            mounts.statistics(point)
        except OSError as error:
            return m.Health(m.VolumeHealth(volume_id, (_failure(error),)))
        return m.Health(m.VolumeHealth(volume_id))


def _failure(error: OSError) -> m.HealthEntry:
    reason, message = _FAILURES.get(error.errno, ("MountFails", f"its mount fails: {error.strerror}"))
    return m.HealthEntry(m.INACCESSIBLE, reason, checks.shortened(message))


def _mount_version(source: Mount, reference: Reference, target: str, *, replaces: bool = False) -> None:
    if not source.is_read_only:
        raise invalid(f"{reference}: a version of a data set needs the access mode ReadOnlyMany")
    try:
        version, image = mounting.open_checked(source, reference)
    except FileNotFoundError:
        raise Refusal(Code.NOT_FOUND, f"{reference}: no such version: see `shoal dataset list`") from None
    with closed_after(image):
        if replaces:
            bind_mounts.unmount(target, lazy=True)
        mounting.mount_image(image, version, target, source)


def _mounted(volume_id: str, point: str) -> Mount | None:
    """The mount of the volume at ``point``. Raises Refusal if something else is mounted there."""
    found = mounts.of_volume(volume_id, point)
    if found is None and mounts.at(point) is not None:
        raise Refusal(
            Code.ALREADY_EXISTS, f"{point}: another filesystem is mounted there: unmount it, or use a different path"
        )
    return found


def _targets(volume_id: str, record: NodeRecord) -> list[str]:
    return [target for target in record.published if mounts.of_volume(volume_id, target) is not None]


def _check_shared(volume_id: str, wanted: Published, record: NodeRecord) -> None:
    """Raise Refusal unless one more pod may have the volume: by its own access mode, and by those of the others."""
    if record.staged is not None and checks.is_for_readers(record.staged.mode) and not wanted.read_only:
        raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} is staged for readers only: publish it read-only")
    for target in _targets(volume_id, record):
        if not (checks.allows_many_pods(wanted.mode) and checks.allows_many_pods(record.published[target].mode)):
            raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} is for one pod at a time, and published at {target}")
