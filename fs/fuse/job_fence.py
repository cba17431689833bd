"""JobFence: gives EIO to the changes of jobs that have lost earlier ones, so that none of them writes its marker.

A lost change names its user, but not its job. So the mount keeps the jobs that are **at risk**: each from a change of
its own, until all that the mount had accepted by then is committed. A loss fences its user's jobs among these.

Jobs are known from /proc (`base/job_names.py`), which only narrows a fence: a loss without a known job fences its whole
user, and so does a job's fence for a caller whose job is not known.
"""

import errno
import logging
import os
import shlex
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Never

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.job_names import OTHERS, job_of
from shoalfs.fs.base.loss_fence import ANY_USER, CALL, LossFence
from shoalfs.fs.base.thread_state import off_loop
from shoalfs.fs.fuse.abandoned_calls import request_of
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
    def all_of(cls, uid: int) -> "Job":
        return cls(uid, ALL_USERS if uid == ANY_USER else job_of(b"", uid))

    @property
    def is_whole_user(self) -> bool:
        return self == self.all_of(self.uid)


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
    """:meth:`run` must be running. ``parts`` returns the parts, which are built on the fence. ``count_changes`` calls
    :meth:`changed` for the latest changes. ``held`` None: there is no holder."""

    def __init__(
        self, mountpoint: str, parts: Callable[[], Parts], count_changes: Callable[[], None], held: Succession | None
    ) -> None:
        self._remedy = f"check their files, then run `shoal acknowledge {shlex.quote(mountpoint)}`"
        self._parts = parts
        self._count_changes = count_changes
        self._kept = None if held is None else held.fenced_jobs
        self._fenced = set() if self._kept is None else {Job(*one) for one in self._kept.read().get(0, ())}
        self.is_up = bool(self._fenced)
        self._round = 0
        self._at_risk: dict[Job, int] = {}  # each job with the round of its last change
        self._jobs: dict[int, str] = {}  # the job of each thread, cached for _PROC_S
        if held is not None and held.mounted is not None:
            self._at_risk[_UNKNOWN] = self._round

    def changed(self, uid: int, name: str) -> None:
        self._at_risk[_UNKNOWN if name == OTHERS else Job(uid, name)] = self._round

    def lost(self, users: Collection[int]) -> None:
        self._count_changes()
        core = self._parts().core
        if not users or core.session.ids.maps_ids:
            users = (ANY_USER,)  # mapped ids are not those of the callers
        if new := {job for uid in users for job in losers(uid, self._at_risk)} - self._fenced:
            self.losses += 1
            self._set(self._fenced | new)
            self._parts().pending.hold_back_native_creates()
            trio.lowlevel.current_trio_token().run_sync_soon(core.drain, None)  # the loss may be within a drain
            log.error("%s lost changes, so further ones get EIO: %s", ", ".join(_names(new)), self._remedy)

    async def admit(self, thread: int, uid: int) -> None:
        if not all(job.is_whole_user for job in self._fenced) and thread not in self._jobs:
            self._jobs[thread] = await off_loop(partial(_job_of_thread, thread))
        name = self._jobs.get(thread, "")
        for job in self._fenced:
            if job.name == name or (job.uid in (uid, ANY_USER) and (job.is_whole_user or not name)):
                raise self._refusal()

    def is_overtaken(self) -> bool:
        losses, key = CALL.get((self.losses, None))
        return losses != self.losses and any(job.uid in (request_of(key).uid, ANY_USER) for job in self._fenced)

    def check_call(self) -> None:
        if self.is_overtaken():
            raise self._refusal()

    def _refusal(self) -> PosixError:
        return PosixError(errno.EIO, f"programs have lost earlier changes: {self._remedy}")

    def names(self) -> tuple[str, ...]:
        return _names(self._fenced)

    def acknowledge(self, uid: int) -> tuple[str, ...]:
        lifted = {job for job in self._fenced if uid in (0, os.geteuid(), job.uid)}
        self._lift(lifted, f"user {uid} has acknowledged the loss")
        return _names(lifted)

    def _lift(self, jobs: set[Job], reason: str) -> None:
        if jobs:
            self._set(self._fenced - jobs)
            log.warning("%s may make changes again: %s", ", ".join(_names(jobs)), reason)

    def _set(self, fenced: set[Job]) -> None:
        self._fenced, self.is_up = fenced, bool(fenced)
        if self._kept is not None:
            self._kept.put_now({0: sorted(fenced)})
        self._parts().core.session.renew_soon()

    async def run(self, changing_users: Callable[[], Collection[int]]) -> Never:
        """Until cancelled. ``changing_users``: those with a change that has not been answered."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._lift_ended)
            while True:
                self._round += 1
                await next_period(_LOOK_S)
                if idle := {job: last for job, last in self._at_risk.items() if last < self._round - 1}:
                    await self._clear(idle, changing_users())
        raise AssertionError

    async def _clear(self, idle: dict[Job, int], changing_users: Collection[int]) -> None:
        await self._parts().pending.wait_accepted(partial(next_period, _LOOK_S))
        for job, last in idle.items():
            if self._at_risk[job] == last and job.uid not in changing_users:
                del self._at_risk[job]

    async def _lift_ended(self) -> Never:
        """Lift the fences of jobs that two scans in a row have not found, because Slurm gives a requeued job its old
        number.

        One scan could miss a job whose processes come and go.
        """
        missed: set[Job] = set()
        while True:
            await next_period(_PROC_S)
            self._jobs.clear()
            jobs = {job for job in self._fenced if not job.is_whole_user}
            running = await off_loop(_running_jobs) if jobs else set()
            before, missed = missed, {job for job in jobs if running is not None and job.name not in running}
            self._lift(before & missed & self._fenced, "the job has ended")


def _names(jobs: Collection[Job]) -> tuple[str, ...]:
    return tuple(sorted({job.name for job in jobs}))


def _read_job(process: object) -> str:
    """The name of the process's job; empty if the process has ended. Raises OSError."""
    try:
        return job_of(Path(f"/proc/{process}/cgroup").read_bytes(), ANY_USER)
    except (FileNotFoundError, ProcessLookupError):
        return ""


def _job_of_thread(thread: int) -> str:
    """The name of the thread's job; empty if it is not known."""
    try:
        return _read_job(thread)
    except OSError:
        return ""


def _running_jobs() -> set[str] | None:
    """The jobs that have a process on this machine; None if /proc cannot be read."""
    try:
        return {_read_job(name) for name in os.listdir("/proc") if name.isdecimal()}
    except OSError:
        return None
