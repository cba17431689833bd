"""Controller: makes, grows and deletes volumes. It runs anywhere, with the rights of an operator, and mounts nothing.

Its handlers run in threads, and raise Refusal or what `csi/refusal.py` turns into one.
"""

import logging
import math
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.csi import attachments, checks, cluster, parameters, volume_ids
from shoalfs.csi import messages as m
from shoalfs.csi.refusal import Code, Refusal, invalid
from shoalfs.csi.snapshots import Snapshots
from shoalfs.csi.volume_locks import VolumeLocks
from shoalfs.csi.volumes import VolumeRecord, Volumes
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds.messages.pool_space import space_of

log: Final = logging.getLogger("shoal.csi")


_FEATURES: Final = (
    m.ControllerFeature.CREATE_DELETE_VOLUME,
    m.ControllerFeature.LIST_VOLUMES,
    m.ControllerFeature.GET_CAPACITY,
    m.ControllerFeature.CREATE_DELETE_SNAPSHOT,
    m.ControllerFeature.LIST_SNAPSHOTS,
    m.ControllerFeature.EXPAND_VOLUME,
    m.ControllerFeature.SINGLE_NODE_MULTI_WRITER,
)
_WITH_GRANTS: Final = (
    m.ControllerFeature.PUBLISH_UNPUBLISH_VOLUME,
    m.ControllerFeature.PUBLISH_READONLY,
    m.ControllerFeature.LIST_VOLUMES_PUBLISHED_NODES,
)
_POLL_S: Final = 0.2
_SWEEP_AGAIN_S: Final = 30.0


class Controller:
    """The Controller service of CSI for one ``filesystem``: empty, or the name of a further one.

    ``root``: the directory of the cluster in which volumes are made. ``gives_grants``: nodes prove their names, and get
    each volume by a grant; otherwise they are trusted with everything. ``own_node``: the node of the same process,
    which mounts with the controller's keys and so needs no grant.
    """

    def __init__(
        self,
        where: cluster.Cluster,
        root: str,
        *,
        gives_grants: bool,
        own_node: str | None = None,
        filesystem: str = "",
    ) -> None:
        self.snapshots = Snapshots(where)
        self._filesystem = filesystem
        self._own_node = own_node
        self.gives_grants = gives_grants
        self._cluster = where
        self._root = root
        self._locks = VolumeLocks()
        self._has_deleted = threading.Event()
        self._tidying = threading.Lock()
        self._is_tidy = False

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Remove the files of deleted volumes, until cancelled. Raises OSError if the cluster is unreachable at the
        start."""
        await self._forget_unfinished()
        task_status.started()
        await self.sweep()

    async def _forget_unfinished(self) -> None:
        """Drop what an earlier driver has left half made. That is done once, before this one makes anything."""
        while not self._tidying.acquire(blocking=False):  # noqa: ASYNC110 - another thread has it
            await trio.sleep(_POLL_S)
        try:
            if not self._is_tidy:
                async with self._volumes() as volumes:
                    await volumes.forget_unfinished()
                self._is_tidy = True
        finally:
            self._tidying.release()

    async def sweep(self) -> None:
        """As :meth:`run`, but it also waits for a filesystem that is unreachable at the start."""
        while True:
            self._has_deleted.clear()
            try:
                await self._forget_unfinished()
                async with self._volumes() as volumes:
                    is_done = await volumes.sweep()
            except* (OSError, ShoalError, Refusal) as errors:
                log.warning("cannot remove the files of deleted volumes, trying again later: %s", errors.exceptions[0])
                is_done = False
            with trio.move_on_after(math.inf if is_done else _SWEEP_AGAIN_S):
                while not self._has_deleted.is_set():  # noqa: ASYNC110 - a thread sets it
                    await trio.sleep(_POLL_S)

    @asynccontextmanager
    async def _volumes(self) -> AsyncIterator[Volumes]:
        async with self._cluster.files() as files, self._cluster.operator() as operator:
            yield Volumes(files, operator, self._root)

    def _with_volumes[T](self, work: Callable[[Volumes], Awaitable[T]], timeout_s: float = cluster.CALL_S) -> T:
        async def connected() -> T:
            await self._forget_unfinished()
            async with self._volumes() as volumes:
                return await work(volumes)

        return cluster.run(connected, timeout_s)

    def features(self, _request: m.Empty) -> m.Features:
        features = (*_FEATURES, *_WITH_GRANTS) if self.gives_grants else _FEATURES
        return m.Features(tuple(m.Feature(m.Choice(feature)) for feature in features))

    def create(self, request: m.CreateVolume) -> m.OneVolume:
        checks.required(name=request.name, volume_capabilities=request.volume_capabilities)
        volume_id = volume_ids.of_name(self._root, request.name, self._filesystem)
        for capability in request.volume_capabilities:
            checks.use_of(capability)
        source = request.volume_content_source
        snapshot_id = source.snapshot.snapshot_id if source is not None and source.snapshot is not None else ""
        if source is not None and not snapshot_id:
            raise invalid("dataSource: the driver clones no claims: name a VolumeSnapshot of it")
        if request.accessibility_requirements is not None or request.mutable_parameters:
            raise invalid("topology and mutable parameters are not supported: remove them")
        wanted = VolumeRecord(parameters.parse(request.parameters), checks.size_of(request.capacity_range), snapshot_id)
        # Restoring visits every file. That continues when the caller gives up, for its next try.
        timeout_s = math.inf if snapshot_id else cluster.CALL_S
        try:
            with self._locks.hold(volume_id):
                found = self._with_volumes(lambda volumes: volumes.create(volume_id, wanted), timeout_s)
        finally:
            if snapshot_id:
                self._has_deleted.set()  # a failure leaves files
        is_same = (found.parameters, found.snapshot_id) == (wanted.parameters, snapshot_id)
        if not is_same or not checks.fits(found.size_bytes, request.capacity_range):
            raise Refusal(Code.ALREADY_EXISTS, f"{volume_id} exists with a different size, source or parameters")
        return m.OneVolume(m.Volume(found.size_bytes, volume_id, source))

    def delete(self, request: m.DeleteVolume) -> m.Empty:
        checks.required(volume_id=request.volume_id)

        async def work(volumes: Volumes) -> None:
            record = await volumes.record(volume_ids.checked(request.volume_id))
            if record is None:
                raise Refusal(
                    Code.FAILED_PRECONDITION,
                    f"{request.volume_id}: not created by this controller: use the reclaim policy Retain",
                )
            await attachments.check_detached(volumes.operator, request.volume_id)
            await volumes.delete(request.volume_id, record)

        try:
            with self._locks.hold(request.volume_id):
                self._with_volumes(work)
        except Refusal as refusal:
            if refusal.code is not Code.NOT_FOUND:
                raise
        finally:
            self._has_deleted.set()
        return m.Empty()

    def attach(self, request: m.AttachVolume) -> m.Attached:
        checks.required(volume_id=request.volume_id, node_id=request.node_id)
        use = checks.use_of(request.volume_capability)
        volume_id, read_only = volume_ids.checked(request.volume_id), request.readonly or use.is_read_only

        async def work(volumes: Volumes) -> None:
            await volumes.directory(volume_id)
            if request.node_id != self._own_node:
                async with self._cluster.first().operator() as first:
                    await attachments.check_joined(first, request.node_id)
                await attachments.attach(volumes.operator, volume_id, request.node_id, use.mode, read_only=read_only)

        # The first grant of a directory walks all below it. That continues when the caller gives up, for its next try.
        with self._locks.hold(volume_id):
            self._with_volumes(work, math.inf)
        if read_only:
            return m.Attached({m.READ_ONLY: "true"})
        return m.Attached({m.MANY_WRITERS: "true"} if use.mode is m.Mode.MULTI_NODE_MULTI_WRITER else {})

    def detach(self, request: m.DetachVolume) -> m.Empty:
        checks.required(volume_id=request.volume_id)
        volume_id = request.volume_id
        with self._locks.hold(volume_id):
            self._with_volumes(lambda volumes: attachments.detach(volumes.operator, volume_id, request.node_id))
        return m.Empty()

    def validate(self, request: m.ValidateVolume) -> m.Validated:
        checks.required(volume_id=request.volume_id, volume_capabilities=request.volume_capabilities)
        for capability in request.volume_capabilities:
            checks.complete(capability)
        volume_id = volume_ids.checked(request.volume_id)
        record = self._with_volumes(lambda volumes: volumes.record(volume_id))
        try:
            for capability in request.volume_capabilities:
                checks.use_of(capability)
            checks.sub_path(request.volume_context)
            wanted = parameters.parse(request.parameters)
        except Refusal as refusal:
            return m.Validated(message=checks.shortened(str(refusal)))
        if request.mutable_parameters or (request.parameters and record and record.parameters != wanted):
            return m.Validated(message="the volume was created with different parameters")
        return m.Validated(m.Confirmed(request.volume_context, request.volume_capabilities, request.parameters))

    def list_volumes(self, request: m.ListVolumes) -> m.VolumePage:
        """A token is the id of the last volume of its page, and holds also if that is deleted.

        The attacher compares the nodes with its attachments, and attaches again where a grant is missing. So granted
        directories that the controller has not made are listed, too, without a size.
        """
        after = request.starting_token
        if request.max_entries < 0:
            raise invalid("max_entries: must not be negative")
        if after and not volume_ids.is_id(after):
            raise Refusal(Code.ABORTED, "starting_token: not valid: restart the listing")

        async def work(volumes: Volumes) -> m.VolumePage:
            granted = await attachments.by_volume(volumes.operator) if self.gives_grants else {}
            known = {*await volumes.candidates(), *granted}
            found: dict[str, m.OneVolume] = {}
            for volume_id in sorted(path for path in known if path > after and volume_ids.is_id(path)):
                record = await volumes.record_if_any(volume_id)
                if record is None and volume_id not in granted:
                    continue
                if len(found) == request.max_entries > 0:
                    return m.VolumePage(tuple(found.values()), max(found))
                status = m.VolumeStatus(tuple(granted.get(volume_id, ()))) if self.gives_grants else None
                found[volume_id] = m.OneVolume(m.Volume(record.size_bytes if record else 0, volume_id), status)
            return m.VolumePage(tuple(found.values()))

        return self._with_volumes(work)

    def capacity(self, request: m.GetCapacity) -> m.Capacity:
        """What is free in the pool. Sizes of volumes are limits, not reservations, so they do not count."""
        wanted = parameters.parse(request.parameters)
        for capability in request.volume_capabilities:
            if capability.block is not None:
                return m.Capacity(0)

        async def work(volumes: Volumes) -> int:
            name = wanted.pool or await volumes.default_pool()
            status = await ask_status(volumes.operator)
            pool = next((pool for pool in status.map.pools if pool.name == name), None)
            if pool is None:
                return 0
            space = space_of(pool, status.map.targets, {usage.target: usage for usage in status.usage}.get)
            free_bytes = max(0, space.available_bytes - status.reserved_bytes.get(pool.id, 0))
            return min(free_bytes, await volumes.room_bytes())

        return m.Capacity(self._with_volumes(work))

    def expand(self, request: m.ExpandVolume) -> m.Expanded:
        checks.required(volume_id=request.volume_id, capacity_range=request.capacity_range)
        wanted = request.capacity_range
        assert wanted is not None
        checks.required(required_bytes=wanted.required_bytes or wanted.limit_bytes)
        size_bytes = checks.size_of(wanted)
        if request.volume_capability is not None:
            checks.use_of(request.volume_capability)
        volume_id = volume_ids.checked(request.volume_id)

        async def work(volumes: Volumes) -> int:
            record = await volumes.record(volume_id)
            if record is None:
                raise invalid(f"{volume_id}: not created by this controller, so it cannot be resized")
            if record.size_bytes < size_bytes:
                await volumes.resize(volume_id, size_bytes)
            return max(record.size_bytes, size_bytes)

        with self._locks.hold(volume_id):
            size_bytes = self._with_volumes(work)
        if not checks.fits(size_bytes, wanted):
            raise Refusal(Code.OUT_OF_RANGE, f"{volume_id} has {size_bytes} bytes, and never shrinks")
        return m.Expanded(size_bytes)
