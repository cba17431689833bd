"""Mounter: starts and ends the process of each staged volume.

When a container ends, every process in its cgroup is killed, however it was detached. So in Kubernetes the mounter is a
pod of its own (`shoal csi mounter`), which is not replaced when the driver is, and it alone has the node's keys.
Elsewhere the driver may be its own mounter: mounts are in sessions of their own, and outlive it.

Each mount point has a lock file. It is the output of `shoal mount -d`, which so inherits the lock. A successor waits
for a start that its killed predecessor has begun: it neither mounts twice, nor reports as gone what is about to appear.
"""

import logging
import os
import re
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, Protocol

import psutil

from shoalfs.base.errors import UserError
from shoalfs.csi import bind_mounts, checks, cluster, mounts, server, volume_ids
from shoalfs.csi import messages as m
from shoalfs.csi.refusal import Code, Refusal, no_volume
from shoalfs.fs.holder import status
from shoalfs.host import commit_check, mountinfo, processes, unmounting
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.stale_session import end_session
from shoalfs.host.state_dir import StateDir
from shoalfs.process import system

log: Final = logging.getLogger("shoal.csi")

_START_S: Final = 20  # for a new mount to reach the cluster
_LOCK_WAIT_S: Final = 30.0
_COMMIT_S: Final = 10.0  # without progress, before the unmount; the kubelet asks again
_END_S: Final = 70  # for an unmounted one to commit what it has; it gives up after 60 s
_LINGER_S: Final = 1.0  # an unmounted one that still runs after this is sent SIGTERM
_CALL_S: Final = 110.0  # the kubelet waits for 120 s
_ERRORS_KEPT: Final = 100
_ERROR_LINE: Final = re.compile(r'^\S+ \S+ ERROR |"level": "error"')  # as text, or as JSON
_CANNOT_HOLD: Final = "-o holder:"  # in the message of a mount whose kernel is too old for a holder


class MounterService(Protocol):
    """Starts and ends the mounts of staged volumes. All methods can be repeated, and raise Refusal."""

    def find(self, request: m.Mount) -> m.Empty:
        """Check that the volume exists, and that this node may use it."""

    def mount(self, request: m.Mount) -> m.Empty:
        """Mount it unless it is mounted and alive. Returns when it answers."""

    def unmount(self, request: m.Mount) -> m.Empty:
        """Unmount it if it is mounted. Returns when its process has committed everything."""


class Mounter:
    def __init__(self, where: cluster.Cluster) -> None:
        self._cluster = where
        self._state = StateDir(where.choice.state)

    def routes(self) -> list[server.Route]:
        pairs = ((m.FIND, self.find), (m.MOUNT, self.mount), (m.UNMOUNT, self.unmount))
        return [server.route(call, handler) for call, handler in pairs]

    def find(self, request: m.Mount) -> m.Empty:
        async def is_directory() -> bool:
            async with where.files(path) as files:
                return (await files.stat("/")).is_dir

        try:
            self._cluster.reach()
        except UserError as error:
            why = f"this node has not joined: run `shoal csi add-nodes` ({error})"
            raise Refusal(Code.FAILED_PRECONDITION, why) from error
        filesystem, path = volume_ids.split(volume_ids.checked(request.volume_id))
        where = self._cluster.of(filesystem)
        with suppress(FileNotFoundError, NotADirectoryError):
            if cluster.run(is_directory):
                return m.Empty()
        raise no_volume(request.volume_id)

    def mount(self, request: m.Mount) -> m.Empty:
        volume_id, point = volume_ids.checked(request.volume_id), checks.absolute("point", request.point)
        asked = checks.mount_options(request.options)[0]
        filesystem, path = volume_ids.split(volume_id)
        options = ",".join((*(one for one in asked if one != checks.NO_HOLDER), "allow_other", f"subdir={path}"))
        with self._point_lock(point) as lock:
            if mounts.of_volume(volume_id, point) is not None:
                if mounts.is_dead(point):
                    status.wait_for_killed(self._state.session_file(point))  # its supervisor may replace it
                if mounts.of_volume(volume_id, point) is not None and not mounts.is_dead(point):
                    return m.Empty()
                log.warning("%s: the mount of %s has ended: mounting it again", point, volume_id)
                bind_mounts.unmount(point, lazy=True)
                if loss := unmounting.take_loss(self._state.session_file(point)):
                    log.error("%s: %s", point, loss)
            where = self._cluster.of(filesystem).choice
            failure = self._start(where, point, options if checks.NO_HOLDER in asked else f"holder,{options}", lock)
            if _CANNOT_HOLD in failure and "holder" not in asked:
                log.warning(
                    "%s: mounted without `holder`, so a crash of its server ends the mount for running pods: %s",
                    point,
                    failure,
                )
                failure = self._start(where, point, options, lock)
        if failure:
            raise Refusal(Code.INTERNAL, failure)
        return m.Empty()

    def _start(self, where: ClusterChoice, point: str, options: str, lock: BinaryIO) -> str:
        """Run `shoal mount`. Returns its error message; empty on success."""
        lock.truncate(0)
        command = self._command(where, point, options)
        exit_code = subprocess.call(
            command, stdin=subprocess.DEVNULL, stdout=lock, stderr=lock, cwd="/", start_new_session=True
        )
        if exit_code == 0:
            return ""
        lock.seek(0)
        last_line = lock.read().decode(errors="replace").strip().rpartition("\n")[2].removeprefix("shoal: ")
        return last_line or f"shoal mount exited with status {exit_code}"

    def _command(self, where: ClusterChoice, point: str, options: str) -> list[str]:
        command = [sys.executable, "-P", "-m", "shoalfs", "mount", "-d", "--wait", str(_START_S), "-o", options]
        command += ["--config", os.path.abspath(where.config)] if where.config else []
        command += ["--state", self._state.path] if where.state else []
        return [*command, ",".join(where.mds), point] if where.mds else [*command, point]

    def unmount(self, request: m.Mount) -> m.Empty:
        point = checks.absolute("point", request.point)
        with self._point_lock(point):
            if (mounted := mounts.of_volume(request.volume_id, point)) is not None:
                if why := commit_check.obstacle(mounted, _COMMIT_S):
                    raise Refusal(Code.UNAVAILABLE, f"{point}: stays mounted: {why}: see `shoal status`")
                is_dead = commit_check.is_dead(point)
                if is_dead and not unmounting.wait_ended([self._state.session_file(point)], _COMMIT_S):
                    raise Refusal(Code.UNAVAILABLE, f"{point}: {unmounting.STILL_COMMITS}: see `shoal status`")
                bind_mounts.unmount(point, lazy=is_dead)
                if is_dead:
                    log.warning("%s: %s", point, unmounting.KILLED)
                    end_session(mounted, self._cluster.choice.state, self._cluster.choice.config)
                    self._report_loss(point)
                    return m.Empty()  # its log stays, and says why
            if mounts.at(point) is None:
                self._await_end(point)
                self._remove_log(point)
                self._report_loss(point)
        return m.Empty()

    def _report_loss(self, point: str) -> None:
        """Report a volume's loss by failing once, so that the kubelet records it. Its next call succeeds."""
        if loss := unmounting.take_loss(self._state.session_file(point)):
            log.error("%s: unmounted, but %s", point, loss)
            raise Refusal(Code.INTERNAL, f"{point}: unmounted, but {loss}: read the mounter's log")

    def _await_end(self, point: str) -> None:
        """A mount holds the lock of its session file as long as it lives (`host/previous_session.py`).

        A container with a hostPath volume above the kubelet's directory gets a private copy of every mount below it.
        The kernel keeps the filesystem for that copy, so its process sees no unmount. SIGTERM makes it commit and exit.
        """
        path, signalled = self._state.session_file(point), set()
        give_up = time.monotonic() + _END_S
        with suppress(FileNotFoundError), open(path, "rb") as session:
            while not system.lock_within(session.fileno(), _LINGER_S):
                if time.monotonic() > give_up:
                    why = f"unmounted, but its process has not ended: read {self._state.mount_log(point)}"
                    raise Refusal(Code.UNAVAILABLE, f"{point}: {why}")
                if (process := _server_of(path)) is not None and process not in signalled:
                    log.info(
                        "%s: unmounted, but process %d still runs: sending SIGTERM so that it commits and exits",
                        point,
                        process.pid,
                    )
                    signalled.add(process)
                    processes.send(process, signal.SIGTERM)

    def _remove_log(self, point: str) -> None:
        """Remove a mount's log, after copying its errors to this process's log: they report lost writes."""
        path = self._state.mount_log(point)
        with suppress(FileNotFoundError), open(path, encoding="utf-8", errors="replace") as lines:
            for line in deque(filter(_ERROR_LINE.search, lines), _ERRORS_KEPT):
                log.error("%s: its mount has logged: %s", point, line.rstrip())
            os.unlink(path)

    @contextmanager
    def _point_lock(self, point: str) -> Iterator[BinaryIO]:
        """Hold the lock of a mount point. Its file is removed when nothing is mounted there."""
        path = self._lock_file(point)
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        while True:
            with open(path, "a+b", buffering=0) as file:
                if not system.lock_within(file.fileno(), _LOCK_WAIT_S):
                    raise Refusal(Code.ABORTED, f"{point}: an earlier call for it is in progress: try again")
                if os.fstat(file.fileno()).st_nlink == 0:
                    continue  # the earlier holder has removed it
                try:
                    yield file
                finally:
                    if mounts.at(point) is None:
                        os.unlink(path)
                return

    def _lock_file(self, point: str) -> str:
        return self._state.at("csi", os.path.basename(self._state.session_file(point)) + ".lock")

    def in_use(self) -> list[str]:
        """The points of its mounts that are alive."""
        points = [mount.point for mount in mountinfo.mounts() if mount.is_shoal]
        return [point for point in points if os.path.exists(self._lock_file(point)) and not mounts.is_dead(point)]


class RemoteMounter:
    """The mounter that serves at the socket ``path``."""

    def __init__(self, path: str) -> None:
        self._path = path

    def find(self, request: m.Mount) -> m.Empty:
        return self._ask(m.FIND, request)

    def mount(self, request: m.Mount) -> m.Empty:
        return self._ask(m.MOUNT, request)

    def unmount(self, request: m.Mount) -> m.Empty:
        return self._ask(m.UNMOUNT, request)

    def _ask(self, call: m.Call[m.Mount, m.Empty], request: m.Mount) -> m.Empty:
        try:
            return server.ask(self._path, call, request, _CALL_S)
        except Refusal as refusal:
            raise Refusal(refusal.code, f"the mounter of this node: {refusal}") from refusal


def _server_of(session_file: str) -> processes.Identity | None:
    """The process that serves the mount, if SIGTERM would make it commit. The processes of a mount are those that hold
    the lock of its session file.

    None also while it is ending because of an earlier SIGTERM: it has removed its handler then, and a second signal
    would end it before it has committed. A supervisor is never chosen, for that reason; it exits after its server.
    """
    owners = _lock_owners(os.path.realpath(session_file))
    held = status.read(status.path_of(session_file))
    if held is not None and owners.keys() & {held.holder, held.server}:
        server = owners.get(held.server) if held.serving else None
    else:
        server = next(iter(owners.values()), None)
    return server if server is not None and processes.handles(server.pid, signal.SIGTERM) else None


def _lock_owners(path: str) -> dict[int, processes.Identity]:
    """Descriptors are compared by their links. psutil's ``open_files`` calls stat(2) on each file, which would wait for
    any mount that hangs."""
    owners = {}
    for pid in psutil.pids():
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is not ours
            process = processes.identity(pid)
            if process is not None and any(_is_lock(pid, number, path) for number in os.listdir(f"/proc/{pid}/fd")):
                owners[pid] = process
    return owners


def _is_lock(pid: int, number: str, path: str) -> bool:
    try:
        is_file = os.readlink(f"/proc/{pid}/fd/{number}") == path
        return is_file and b"\nlock:" in Path(f"/proc/{pid}/fdinfo/{number}").read_bytes()
    except FileNotFoundError:
        return False  # it was closed meanwhile
