"""`shoal mount -o all`: mounts each filesystem of a cluster on a directory with its name, also those that come later.

The top is a read-only tmpfs, and not a mount of shoalfs, whose recalls would detach the mounts inside it. Each
filesystem is an ordinary mount with its own processes, on top of a placeholder (`host/placeholder.py`). This process
only adds and removes them: they stay when it ends, and it ends when the top is unmounted.
"""

import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST, Filesystems
from shoalfs.base.machine_memory import room_bytes
from shoalfs.fs.base.memory import dirty_bytes_for
from shoalfs.host import joined, mountinfo, mountpoint, placeholder, shutdown_order
from shoalfs.host.connection import carriers_of
from shoalfs.host.mount_options import parse_options
from shoalfs.mds.client import filesystems
from shoalfs.process import filesystem_config
from shoalfs.process.config import MOUNT_MEMORY_BYTES_MIN, Config, MountTable, load

log: Final = logging.getLogger("shoal.filesystems")

_TABLE_S: Final = 10.0  # between two requests for the table; thousands of machines may send them
_LOOK_S: Final = 0.5
_OTHERS_S: Final = 30.0  # once one is mounted, the start waits this long for the others
_AGAIN_S_MIN, _AGAIN_S_MAX = 5.0, 60.0
_FULL_BUFFERS: Final = 4  # so many mounts can each have the usual memory for writes


@dataclass(frozen=True, slots=True)
class Request:
    """The arguments of the command. ``options``: for each mount."""

    config: str
    point: str
    options: str
    state: str | None
    wait_s: float

    def settings(self) -> Config:
        """The first filesystem's configuration. Raises UserError unless all can be mounted like this."""
        found = load(self.config, parse_options(self.options))
        if os.geteuid():
            raise UserError("mount: -o all: it needs root: mount single filesystems, as CLUSTER/NAME:")
        if found.cluster.files is None or found.cluster.filesystem or found.mount.subdir or found.mount.snapshot:
            raise UserError("mount: -o all: name only a cluster that this machine has joined, as in `shoal:`")
        return found


def options_for(name: str, table: Filesystems, wanted: MountTable, free_bytes: int) -> list[str]:
    """The options by which a filesystem's mount gets its part of what is ``wanted`` for all together.

    Chunk numbers repeat between filesystems, so each has its own cache. Ports stay with the first.
    """
    percent, count, options = table.percent_of(name), 1 + len(table.further), []
    if wanted.memory:
        options.append(f"memory={max(MOUNT_MEMORY_BYTES_MIN, wanted.memory // count)}")
    if wanted.dirty_bytes is None and count > _FULL_BUFFERS:
        options.append(f"dirty_bytes={dirty_bytes_for(free_bytes * _FULL_BUFFERS // count)}")
    if wanted.cache and wanted.cache_size:
        directory = wanted.cache if name == FIRST else os.path.join(wanted.cache, name)
        options += [f"cache={directory}", f"cache_size={wanted.cache_size * percent // 100}"]
    return options if name == FIRST else [*options, "cache_group=", "metrics="]


class AllMounts:
    """Mounts the filesystems, and follows their table. Raises UserError."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._settings = request.settings()
        self._cluster = joined.name_of(request.config)
        self._device = ""  # of the top
        self._mounting: dict[str, tuple[str, trio.CancelScope]] = {}  # by name: the filesystem's id, and its task
        self._outcomes: dict[str, str] = {}  # of the first try of each; empty: it is mounted
        self._table = Filesystems()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run until the top is unmounted. It has started when one filesystem is mounted, and the others had their time.

        Raises ShoalError and OSError, and has mounted nothing then.
        """
        files, point = self._settings.cluster.files, self._request.point
        assert files is not None
        self._table, carriers = await self._first_table(), carriers_of(self._settings)
        placeholder.mount(
            mountinfo.SOURCE_PREFIX + self._cluster, point, "tmpfs", placeholder.MS_RDONLY, "mode=755,size=0"
        )
        top = mountinfo.mounted_at(point, mountinfo.mounts())
        self._device, is_started = top.device if top else "", False
        try:
            async with trio.open_nursery() as nursery:
                await self._follow_table(nursery)
                await trio.to_thread.run_sync(shutdown_order.register, point)
                await self._wait_mounted()
                await nursery.start(partial(filesystems.follow, period_s=_TABLE_S), files, carriers, self._take)
                is_started = True
                task_status.started()
                while self._is_mounted():
                    await self._follow_table(nursery)
                    self._cover()
                    await trio.sleep(_LOOK_S)
                nursery.cancel_scope.cancel()
        finally:
            if not is_started and self._is_mounted():
                mountpoint.unmount(point, lazy=True)

    def _take(self, table: Filesystems) -> None:
        self._table = table

    def _is_mounted(self) -> bool:
        top = mountinfo.mounted_at(self._request.point, mountinfo.mounts())
        return top is not None and top.device == self._device

    async def _first_table(self) -> Filesystems:
        """This machine's copy does if the first filesystem is away. Without one it is unknown which names there are."""
        files, deadline = self._settings.cluster.files, trio.current_time() + self._request.wait_s
        assert files is not None
        while True:
            try:
                return await filesystems.fetch(files, carriers_of(self._settings))
            except ShoalError:
                if (known := filesystem_config.known(files)).records:
                    return known
                if trio.current_time() >= deadline:
                    raise
            await trio.sleep(_LOOK_S)

    async def _wait_mounted(self) -> None:
        with trio.CancelScope() as scope:
            while self._outcomes.keys() != self._mounting.keys():
                if "" in self._outcomes.values():
                    scope.deadline = min(scope.deadline, trio.current_time() + min(_OTHERS_S, self._request.wait_s))
                await trio.sleep(_LOOK_S / 5)
        if "" not in self._outcomes.values():
            raise ShoalError(self._outcomes[FIRST])

    async def _follow_table(self, nursery: trio.Nursery) -> None:
        table = self._table
        wanted = {FIRST: self._settings.cluster.id} | {name: table.further[name].id for name in table.ready}
        removed = {one.id for one in table.records} - {one.id for one in table.further.values()}
        for name, (ident, scope) in list(self._mounting.items()):
            if ident in removed:
                scope.cancel()
                await trio.to_thread.run_sync(self._take_away, name)
                del self._mounting[name]
        for name in (name for name in wanted if name not in self._mounting):
            with self._writable():
                os.mkdir(point := self._point(name), 0o555)
                placeholder.put(f"{self._cluster}/{name}", point)
            self._mounting[name] = wanted[name], trio.CancelScope()
            nursery.start_soon(self._mount, name, self._mounting[name][1])

    def _cover(self) -> None:
        """Replace the placeholders that were unmounted, too, as `systemctl stop` does with all mounts on a point."""
        mounts = mountinfo.mounts()
        for name in self._mounting:
            if mountinfo.mounted_at(self._point(name), mounts) is None:
                with suppress(FileNotFoundError):  # the top has just been unmounted
                    placeholder.put(f"{self._cluster}/{name}", self._point(name))

    def _point(self, name: str) -> str:
        return os.path.join(self._request.point, name)

    @contextmanager
    def _writable(self) -> Iterator[None]:
        placeholder.mount("", self._request.point, "", placeholder.MS_REMOUNT, "")
        try:
            yield
        finally:
            placeholder.mount("", self._request.point, "", placeholder.MS_REMOUNT | placeholder.MS_RDONLY, "")

    def _take_away(self, name: str) -> None:
        log.warning("the filesystem %s was removed: unmounting it", name)
        while mountinfo.mounted_at(self._point(name), mountinfo.mounts()) is not None:
            mountpoint.unmount(self._point(name), lazy=True)
        with self._writable():
            os.rmdir(self._point(name))

    async def _mount(self, name: str, scope: trio.CancelScope) -> None:
        """Try until it is mounted. A client that has no grant there may get one."""
        pause_s, last_failure = _AGAIN_S_MIN, ""
        with scope:
            while failure := await self._try(name):
                self._outcomes.setdefault(name, failure)
                if failure != last_failure:
                    log.error("%s is not mounted, trying again: %s", self._point(name), failure)
                await trio.sleep(pause_s)
                pause_s, last_failure = min(2 * pause_s, _AGAIN_S_MAX), failure
            self._outcomes[name] = ""
            log.info("mounted %s", self._point(name))

    async def _try(self, name: str) -> str:
        """Run `shoal mount`. Returns its error; empty if the filesystem is mounted."""
        request, point = self._request, self._point(name)
        there = mountinfo.mounted_at(point, mountinfo.mounts())
        if there is None or not there.is_placeholder:
            return ""  # an operator has mounted it, or is unmounting all
        options = [request.options, *options_for(name, self._table, self._settings.mount, room_bytes())]
        command = [sys.executable, "-P", "-m", "shoalfs", "mount", "-d", "--wait", f"{request.wait_s:g}"]
        command += ["-o", ",".join(filter(None, options)), "--config", filesystem_config.path_of(request.config, name)]
        command += ["--state", request.state] if request.state else []
        done = await trio.run_process([*command, point], check=False, capture_stderr=True, stdout=subprocess.DEVNULL)
        said = done.stderr.decode(errors="replace").strip().rpartition("\n")[2].removeprefix("shoal: ")
        return (said or f"exit status {done.returncode}") if done.returncode else ""


def not_mounted(point: str) -> list[str]:
    """The points below the top that have only their placeholders."""
    return [one.point for one in mountinfo.mounts_below(point, mountinfo.mounts()) if one.is_placeholder]
