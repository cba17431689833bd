"""Controllers: passes each call to the controller of its filesystem.

The ids of a further filesystem's volumes and snapshots begin with its name and a colon (`csi/volume_ids.py`). Its
controller knows only the rest. The StorageClass names the filesystem of a new volume.
"""

import threading
from collections.abc import Callable
from typing import Any, Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.csi import messages as m
from shoalfs.csi import parameters, volume_ids
from shoalfs.csi.cluster import Cluster
from shoalfs.csi.controller import Controller
from shoalfs.csi.refusal import Code, Refusal, invalid
from shoalfs.csi.server import Route, route
from shoalfs.csi.snapshots import Snapshots

_POLL_S: Final = 0.5
_AGAIN_S: Final = 30.0


class Controllers:
    """The Controller service of CSI for all filesystems. ``make`` returns the controller of one, by its name."""

    def __init__(self, where: Cluster, make: Callable[[Cluster, str], Controller]) -> None:
        self._cluster = where
        self._make = make
        self._each = {"": make(where, "")}
        self._adding = threading.Lock()

    def _of(self, name: str, missing: Code = Code.NOT_FOUND) -> Controller:
        """Raises Refusal with the code ``missing`` if there is no such filesystem."""
        where = self._cluster.of(name, missing)
        with self._adding:
            return self._each.get(name) or self._each.setdefault(name, self._make(where, name))

    def routes(self) -> list[Route]:
        first = self._each[""]
        by_volume: list[tuple[m.Call[Any, Any], Callable[[Controller, Any], Any]]] = [
            (m.VALIDATE, Controller.validate),
            (m.EXPAND, Controller.expand),
            (m.DELETE, Controller.delete),
        ]
        if first.gives_grants:
            by_volume += [(m.ATTACH, Controller.attach), (m.DETACH, Controller.detach)]
        return [
            route(m.CONTROLLER_FEATURES, first.features),
            route(m.CREATE, self.create),
            route(m.LIST, self.list_volumes),
            route(m.CAPACITY, lambda request: self._of_class(request.parameters)[1].capacity(request)),
            *(route(call, self._by_volume(handler)) for call, handler in by_volume),
            route(m.CREATE_SNAPSHOT, self.create_snapshot),
            route(m.DELETE_SNAPSHOT, self.delete_snapshot),
            route(m.LIST_SNAPSHOTS, self.list_snapshots),
        ]

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the controllers until cancelled. Raises as :meth:`Controller.run` does for the first."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._each[""].run)
            task_status.started()
            started, look_at_s = {""}, 0.0
            while True:
                if trio.current_time() >= look_at_s:
                    await trio.to_thread.run_sync(self._add_all, abandon_on_cancel=True)
                    look_at_s = trio.current_time() + 10 * _AGAIN_S
                for name in self._each.keys() - started:
                    started.add(name)
                    nursery.start_soon(self._each[name].sweep)
                await trio.sleep(_POLL_S)

    def _add_all(self) -> None:
        """A filesystem may have deleted volumes to sweep, although no call names it."""
        try:
            for name in self._cluster.further():
                self._of(name)
        except ShoalError, UserError, Refusal, OSError:
            return  # the calls that need the table report this

    def _of_class(self, given: dict[str, str]) -> tuple[str, Controller]:
        name = parameters.parse(given).filesystem
        name = "" if name == FIRST else name
        return name, self._of(name, Code.INVALID_ARGUMENT)

    def _by_volume(self, handler: Callable[[Controller, Any], Any]) -> Callable[[Any], Any]:
        def handle(request: Any) -> Any:
            name, path = volume_ids.split(request.volume_id)
            try:
                controller = self._of(name)
            except Refusal as refusal:
                if refusal.code is Code.NOT_FOUND and handler in (Controller.delete, Controller.detach):
                    return m.Empty()  # it has gone with its filesystem
                raise
            return handler(controller, replace(request, volume_id=path))

        return handle

    def create(self, request: m.CreateVolume) -> m.OneVolume:
        name, controller = self._of_class(request.parameters)
        source = own = request.volume_content_source
        if source is not None and source.snapshot is not None:
            of_snapshot, snapshot_id = volume_ids.split(source.snapshot.snapshot_id)
            if snapshot_id and of_snapshot != name:
                raise invalid(f"dataSource: it is in the filesystem {of_snapshot or FIRST}: use a StorageClass of that")
            own = replace(source, snapshot=replace(source.snapshot, snapshot_id=snapshot_id))
        made = controller.create(replace(request, volume_content_source=own))
        return _volume_in(name, made, source)

    def list_volumes(self, request: m.ListVolumes) -> m.VolumePage:
        """A page ends with its filesystem, and its token then names the next."""

        def page(name: str, token: str, most: int) -> tuple[list[m.OneVolume], str]:
            found = self._of(name).list_volumes(m.ListVolumes(max_entries=most, starting_token=token))
            return [_volume_in(name, one) for one in found.entries], found.next_token

        return m.VolumePage(*self._paged(page, request.starting_token, request.max_entries))

    def _paged[T](
        self, page: Callable[[str, str, int], tuple[list[T], str]], token: str, most: int
    ) -> tuple[tuple[T, ...], str]:
        names, (first, token) = ["", *self._cluster.further()], volume_ids.split(token)
        if first not in names:
            raise Refusal(Code.ABORTED, "starting_token: not valid: restart the listing")
        found: list[T] = []
        for name in names[names.index(first) :]:
            if len(found) == most > 0:
                return tuple(found), volume_ids.joined(name, "")
            entries, rest = page(name, token if name == first else "", most and most - len(found))
            found += entries
            if rest:
                return tuple(found), volume_ids.joined(name, rest)
        return tuple(found), ""

    def _snapshots(self, name: str) -> Snapshots:
        return self._of(name).snapshots

    def create_snapshot(self, request: m.CreateSnapshot) -> m.OneSnapshot:
        name, path = volume_ids.split(request.source_volume_id)
        return _snapshot_in(name, self._snapshots(name).create(replace(request, source_volume_id=path)))

    def delete_snapshot(self, request: m.DeleteSnapshot) -> m.Empty:
        name, snapshot_id = volume_ids.split(request.snapshot_id)
        if name and name not in self._cluster.further():
            return m.Empty()
        return self._snapshots(name).delete(replace(request, snapshot_id=snapshot_id))

    def list_snapshots(self, request: m.ListSnapshots) -> m.SnapshotPage:
        wanted = [volume_ids.split(text) for text in (request.snapshot_id, request.source_volume_id)]

        def page(name: str, token: str, most: int) -> tuple[list[m.OneSnapshot], str]:
            if any(rest and other != name for other, rest in wanted):
                return [], ""
            own = replace(request, snapshot_id=wanted[0][1], source_volume_id=wanted[1][1])
            found = self._snapshots(name).list_snapshots(replace(own, starting_token=token, max_entries=most))
            return [_snapshot_in(name, one) for one in found.entries], found.next_token

        return m.SnapshotPage(*self._paged(page, request.starting_token, request.max_entries))


def _volume_in(name: str, one: m.OneVolume, source: m.ContentSource | None = None) -> m.OneVolume:
    assert one.volume is not None
    return replace(
        one, volume=m.Volume(one.volume.capacity_bytes, volume_ids.joined(name, one.volume.volume_id), source)
    )


def _snapshot_in(name: str, one: m.OneSnapshot) -> m.OneSnapshot:
    own = one.snapshot
    assert own is not None
    ids = {key: volume_ids.joined(name, getattr(own, key)) for key in ("snapshot_id", "source_volume_id")}
    return m.OneSnapshot(replace(own, **ids))
