"""SharedDisks: gives the chunkserver of a further filesystem a target on each disk of the first.

Such a target is a directory inside the first one's. So it is never made on a disk that is not mounted, the servers'
user may make it, and it comes and goes with its disk. A new one is made only while the first filesystem's map has that
disk in service: not on one that is being drained, or was removed.
"""

import logging
import os
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, TargetRemoved, UserError
from shoalfs.base.filesystems import DISK_ID_BYTES
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.index import IndexDamaged
from shoalfs.chunkserver.store.io_watchdog import DiskHangs, Watch
from shoalfs.chunkserver.store.target_dir import target_in
from shoalfs.chunkserver.target.target_list import AddedTargets
from shoalfs.chunkserver.target.target_manager import TargetManager
from shoalfs.chunkserver.target.target_options import TargetOptions
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import GET_MAP, GetMap
from shoalfs.process.config import load

log: Final = logging.getLogger("shoal.chunkserver.shared_disks")

_LOOK_S: Final = 2.0
_AGAIN_S: Final = 10.0  # after a disk could not be used


class SharedDisks:
    """``first_config`` is the path of the first filesystem's configuration, and ``first_leader`` makes a finder of its
    leader. ``folder`` is this filesystem's directory in each of its targets."""

    def __init__(
        self,
        disk: Disk,
        manager: TargetManager,
        first_config: str,
        folder: str,
        first_leader: Callable[[], LeaderFinder],
    ) -> None:
        self._disk = disk
        self._manager = manager
        self._first_config = first_config
        self._folder = folder
        self._first_leader = first_leader
        self._busy: set[str] = set()  # the paths that are being tried
        self._removed: set[str] = set()  # the uuids of the targets that this filesystem refuses
        self._errors: dict[str, str] = {}

    async def run(self) -> None:
        """Add the targets that are missing, until cancelled. A disk that hangs holds up no other."""
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    disks = await trio.to_thread.run_sync(
                        _disks_of, self._disk, self._first_config, abandon_on_cancel=True
                    )
                except (UserError, OSError) as error:
                    self._report("this machine's disks", error)
                    disks = []
                served = {target.path for target in self._manager.targets.living.values() if not target.failed}
                for first in disks:
                    path = os.path.join(first.path, self._folder)
                    if path not in served | self._busy:
                        self._busy.add(path)
                        nursery.start_soon(self._try, first, path)
                await trio.sleep(_LOOK_S)

    async def _try(self, first: TargetOptions, path: str) -> None:
        hanging: Watch | None = None
        try:
            is_added = await self._add(first, path)
        except (ShoalError, UserError, OSError, IndexDamaged) as error:
            self._report(path, error)
            is_added, hanging = False, error.watch if isinstance(error, DiskHangs) else None
        if not is_added:
            await trio.sleep(_AGAIN_S)
        while hanging is not None and hanging.under_way:  # noqa: ASYNC110 - another try would leave another thread
            await trio.sleep(_AGAIN_S)
        self._busy.remove(path)

    async def _add(self, first: TargetOptions, path: str) -> bool:
        manager = self._manager
        outer, own = await manager.in_time(path, lambda: [target_in(self._disk, one) for one in (first.path, path)])
        if outer is None or (own is not None and own.uuid in self._removed):
            return False
        uuid = bytes.fromhex(outer.uuid)
        if own is not None and (path in manager.targets.dead or bytes.fromhex(own.uuid) in manager.targets.living):
            return False  # the manager knows it: it has failed, or is opened as soon as it can be
        if own is None:
            targets = (await self._first_leader().ask(GET_MAP, GetMap(wants_groups=False))).targets
            if not any(target.uuid == uuid and not target.leaves for target in targets):
                return False
            await manager.in_time(path, lambda: self._make(path))
        try:
            await manager.add(replace(first, path=path, uuid_prefix=uuid[:DISK_ID_BYTES]))
        except TargetRemoved:
            if own is not None:
                self._removed.add(own.uuid)
                log.warning("%s was removed from this filesystem: delete it to use that disk again", path)
        return True

    def _make(self, path: str) -> None:
        for directory in (os.path.dirname(path), path):
            self._disk.make_dirs(directory)
            self._disk.sync_dir(os.path.dirname(directory))

    def _report(self, what: str, error: Exception) -> None:
        if self._errors.get(what) != str(error):
            self._errors[what] = str(error)
            log.error("%s cannot be used, trying again: %s", what, error)


def _disks_of(disk: Disk, path: str) -> list[TargetOptions]:
    """The configured and the added targets of a chunkserver, except for object stores. Raises UserError, OSError."""
    table = load(path).chunkserver
    added = AddedTargets(disk, table.added_targets or f"{path}.targets").entries
    sizes = {one.path: one.size_limit_bytes for one in added if one.objects is None}
    sizes |= {one.path: one.size and int(one.size) for one in table.targets if not one.object}
    return [TargetOptions(os.path.normpath(directory), size_bytes) for directory, size_bytes in sizes.items()]
