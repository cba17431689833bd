"""JobFence: gives EIO to the changes of jobs that have lost earlier ones, so that none of them writes its marker.

A lost change names its user, but not its job. So the mount keeps the jobs that are **at risk**: each from a change of
its own, until all that the mount had accepted by then is committed. A loss fences its user's jobs among these.

Jobs are known from /proc (`base/job_names.py`), which only narrows a fence: a loss without a known job fences its whole
user, and so does a job's fence for a caller whose job is not known.

A pod outlives its containers, which the kubelet starts again. So its fence applies only to the containers that it had
at the loss, and ends with the last of them that was at risk.

Lost stores through a mapping fence only their file (`fs/fuse/incomplete_files.py`).
"""

import errno
import logging
import os
import shlex
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Never

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.job_names import OTHERS, container_of, job_of
from shoalfs.fs.base.loss_fence import ANY_USER, CALL, LossFence, Naming
from shoalfs.fs.base.thread_state import off_loop
from shoalfs.fs.fuse.abandoned_calls import request_of
from shoalfs.fs.fuse.incomplete_files import IncompleteFiles
from shoalfs.fs.handover.succession import Succession
from shoalfs.fs.vfs.parts import Parts
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.job_fence")

ALL_USERS: Final = "all users"

_LOOK_S: Final = 0.5
_PROC_S: Final = 2.0  # the pause between two looks at all processes, and at the same thread


class Job(NamedTuple):
    uid: int
    name: str

    @classmethod
    def all_of(cls, uid: int) -> Job:
        return cls(uid, ALL_USERS if uid == ANY_USER else job_of(b"", uid))

    @property
    def is_whole_user(self) -> bool:
        return self == self.all_of(self.uid)


class Caller(NamedTuple):
    """The name of a process's job, and its container. Each is empty if it is not known."""

    job: str = ""
    container: str = ""


class FencedPod(NamedTuple):
    """Containers of a fenced pod. ``present``: all that the first look after the loss has found; None before it."""

    at_risk: list[str]
    present: list[str] | None = None

    def is_later(self, container: str) -> bool:
        """Whether the container has started after the loss."""
        return bool(container) and self.present is not None and container not in (*self.at_risk, *self.present)


# Stands for the jobs of the mount's previous process, and for those beyond a bound.
_UNKNOWN: Final = Job.all_of(ANY_USER)


def losers(uid: int, at_risk: Collection[Job]) -> set[Job]:
    """The jobs that may have made a lost change of this user. If the user has none at risk, it has stored through a
    mapping; or it is root, and has passed its descriptor on."""
    own = {job for job in at_risk if uid in (job.uid, ANY_USER)}
    if _UNKNOWN in at_risk:
        return own | {Job.all_of(uid)}
    return own or {Job.all_of(uid), *(at_risk if uid == 0 else ())}


class JobFence(LossFence):
    """Refuses the changes of jobs that have lost earlier ones.

    :meth:`run` must be running. ``parts`` returns the parts, which are built on the fence. ``count_changes`` calls
    :meth:`changed` for the latest changes. ``held`` None: there is no supervisor.
    """

    def __init__(
        self, mountpoint: str, parts: Callable[[], Parts], count_changes: Callable[[], None], held: Succession | None
    ) -> None:
        self._remedy = f"`shoal acknowledge {shlex.quote(mountpoint)}` lists what is lost, and lifts the fence"
        self._parts = parts
        self._count_changes = count_changes
        self._held = held
        self._fenced = set() if held is None else {Job(*one) for one in held.losses.fenced_jobs.read().get(0, ())}
        pods = {} if held is None else held.losses.fenced_pods.read().get(0, {})
        # The fenced pods whose containers at risk are all known; the others are fenced as a whole.
        self._pods = {name: FencedPod(*pods[name]) for name in pods.keys() & _names(self._fenced)}
        self._files = IncompleteFiles(lambda: parts().core, None if held is None else held.losses.incomplete_files)
        self._update()
        self._round = 0
        self._at_risk: dict[tuple[Job, str], int] = {}  # each job and container, with the round of its last change
        self._callers: dict[int, Caller] = {}  # by thread, cached for _PROC_S
        if held is not None and held.mounted is not None:
            self._at_risk[_UNKNOWN, ""] = self._round

    def changed(self, uid: int, name: str, container: str) -> None:
        self._at_risk[_UNKNOWN if name == OTHERS else Job(uid, name), container] = self._round

    def _update(self) -> None:
        self.is_up = bool(self._fenced or self._files) or self.resumed is not None

    def _as_callers(self, users: Collection[int]) -> Collection[int]:
        """Mapped ids are not those of the callers."""
        return users if users and not self._parts().core.session.ids.maps_ids else (ANY_USER,)

    def _stop_native_changes(self) -> None:
        parts = self._parts()
        parts.pending.hold_back_native_creates()
        trio.lowlevel.current_trio_token().run_sync_soon(parts.core.drain, None)  # the loss may be within a drain

    def stores_lost(self, ino: InodeId, users: Collection[int]) -> None:
        self._files.add(ino, self._as_callers(users))
        self._update()
        self._stop_native_changes()

    def forget_file(self, ino: InodeId) -> None:
        self._files.discard(ino)
        self._update()

    def lost(self, users: Collection[int]) -> None:
        self._count_changes()
        at_risk = {job for job, _ in self._at_risk}
        self._fence({job for uid in self._as_callers(users) for job in losers(uid, at_risk)}, self._at_risk)

    async def lost_by(self, users: Collection[int], threads: Collection[int]) -> None:
        openers = set(self._as_callers(users))
        writers: set[tuple[Caller, int | None]] = set()
        with trio.move_on_after(_PROC_S):
            writers = await off_loop(lambda: {(_caller_of_thread(one), _user_of_thread(one)) for one in threads})
        at_risk = {
            (Job.all_of(uid) if name in ("", job_of(b"", ANY_USER)) else Job(uid, name), container)
            for (name, container), writer in writers or ((Caller(), None),)
            for uid in (openers | {writer} if 0 in openers and writer is not None else openers)  # as in `losers`
        }
        self._fence({job for job, _ in at_risk}, at_risk)

    def _fence(self, jobs: set[Job], at_risk: Collection[tuple[Job, str]]) -> None:
        if new := jobs - self._fenced | self._note_containers(jobs, at_risk):
            self.losses += 1
            self._set(self._fenced | new)
            self._stop_native_changes()
            log.error("%s lost changes, so further ones get EIO: %s", ", ".join(_names(new)), self._remedy)

    def _note_containers(self, jobs: set[Job], at_risk: Collection[tuple[Job, str]]) -> set[Job]:
        """Record the containers of jobs that have lost changes.

        Returns those of which further containers are fenced by that.
        """
        whole, further = {job.name for job in self._fenced} - self._pods.keys(), set()
        for job, container in at_risk:
            if job not in jobs or job.name in whole:
                continue
            pod = self._pods.get(job.name, FencedPod([]))
            if not container:
                whole.add(job.name)
                self._pods.pop(job.name, None)
            elif container not in pod.at_risk:
                self._pods[job.name] = FencedPod([*pod.at_risk, container])
            else:
                continue
            further.add(job)
        return further

    async def admit(self, thread: int, uid: int, naming: Naming | None = None) -> None:
        if naming is not None and (ino := await self._files.published_by(naming)) is not None:
            log.warning("user %d gets EIO for a name beside inode %d, which is incomplete: %s", uid, ino, self._remedy)
            raise self._refusal()
        if not all(job.is_whole_user for job in self._fenced) and thread not in self._callers:
            self._callers[thread] = await off_loop(partial(_caller_of_thread, thread))
        name, container = self._callers.get(thread, Caller())
        is_later = name in self._pods and self._pods[name].is_later(container)
        for job in self._fenced:
            if (job.name == name and not is_later) or (job.uid in (uid, ANY_USER) and (job.is_whole_user or not name)):
                raise self._refusal()

    def is_overtaken(self) -> bool:
        losses, key = CALL.get((self.losses, None))
        return losses != self.losses and any(job.uid in (request_of(key).uid, ANY_USER) for job in self._fenced)

    def check_call(self) -> None:
        if self.is_overtaken():
            raise self._refusal()

    def _refusal(self) -> PosixError:
        return PosixError(errno.EIO, f"programs have lost earlier changes: {self._remedy}")

    def names(self, uid: int | None = None) -> tuple[str, ...]:
        return _names([job for job in self._fenced if uid is None or job.uid in (uid, ANY_USER)])

    def acknowledge(self, uid: int) -> tuple[str, ...]:
        is_admin = uid in (0, os.geteuid())
        for ino in self._files.of_user(None if is_admin else uid):
            self.forget_file(ino)
        lifted = {job for job in self._fenced if is_admin or uid == job.uid}
        self._lift(lifted, f"user {uid} has acknowledged the loss")
        return _names(lifted)

    def _lift(self, jobs: set[Job], reason: str) -> None:
        if jobs:
            self._set(self._fenced - jobs)
            log.warning("%s may make changes again: %s", ", ".join(_names(jobs)), reason)

    def _set(self, fenced: set[Job]) -> None:
        self._fenced = fenced
        self._update()
        self._pods = {name: self._pods[name] for name in self._pods.keys() & _names(fenced)}
        if self._held is not None:
            self._held.losses.fenced_pods.put_now({0: dict(self._pods)})
            self._held.losses.fenced_jobs.put_now({0: sorted(fenced)})
        self._parts().core.session.renew_soon()

    async def run(self, changing_users: Callable[[], Collection[int]]) -> Never:
        """Track which jobs are at risk, and lift the fences of those that have ended, until cancelled.

        ``changing_users``: those with a change that has not been answered.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._lift_ended)
            nursery.start_soon(self._forget_removed)
            while True:
                self._round += 1
                await next_period(_LOOK_S)
                if idle := {key: last for key, last in self._at_risk.items() if last < self._round - 1}:
                    await self._clear(idle, changing_users())
        raise AssertionError

    async def _clear(self, idle: dict[tuple[Job, str], int], changing_users: Collection[int]) -> None:
        await self._parts().pending.wait_accepted(partial(next_period, _LOOK_S))
        for (job, container), last in idle.items():
            if self._at_risk[job, container] == last and job.uid not in changing_users:
                del self._at_risk[job, container]

    async def _forget_removed(self) -> Never:
        while True:
            await next_period(_PROC_S)
            with suppress(ShoalError):  # the next round tries again
                await self._files.remaining(self._files.of_user(None))
            self._update()

    async def _lift_ended(self) -> Never:
        """Lift the fences of jobs that two scans in a row have not found, because Slurm gives a requeued job its old
        number.

        One scan could miss a job whose processes come and go.
        """
        missed: set[Job] = set()
        while True:
            await next_period(_PROC_S)
            self._callers.clear()
            jobs, losses = {job for job in self._fenced if not job.is_whole_user}, self.losses
            running = await off_loop(_running_jobs) if jobs else None
            if running is None or losses != self.losses:  # the scan may lack a container that has lost changes since
                missed = set()
                continue
            before, missed = missed, {job for job in jobs if self._has_ended(job.name, running)}
            self._lift(before & missed & self._fenced, "the programs that have lost changes have ended")
            if new := {name: pod for name, pod in self._pods.items() if pod.present is None}:
                self._pods |= {name: pod._replace(present=sorted(running[name])) for name, pod in new.items()}
                self._set(self._fenced)

    def _has_ended(self, name: str, running: Mapping[str, set[str]]) -> bool:
        return running[name].isdisjoint(self._pods[name].at_risk) if name in self._pods else not running[name]


def _names(jobs: Collection[Job]) -> tuple[str, ...]:
    return tuple(sorted({job.name for job in jobs}))


def _read_caller(process: object) -> Caller:
    """Return the job and the container of a process; nothing for one that has ended. Raises OSError."""
    try:
        cgroup = Path(f"/proc/{process}/cgroup").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return Caller()
    return Caller(job_of(cgroup, ANY_USER), container_of(cgroup))


def _caller_of_thread(thread: int) -> Caller:
    try:
        return _read_caller(thread)
    except OSError:
        return Caller()


def _user_of_thread(thread: int) -> int | None:
    """The user as whom a thread uses files; None if it has ended."""
    try:
        lines = Path(f"/proc/{thread}/status").read_bytes().splitlines()
    except OSError:
        return None
    return next((int(line.split()[-1]) for line in lines if line.startswith(b"Uid:")), None)


def _running_jobs() -> defaultdict[str, set[str]] | None:
    """For each job, the containers in which it has a process on this machine; None if /proc cannot be read."""
    running = defaultdict[str, set[str]](set)
    try:
        for job, container in map(_read_caller, filter(str.isdecimal, os.listdir("/proc"))):
            running[job].add(container)
    except OSError:
        return None
    return running
