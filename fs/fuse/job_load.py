"""JobLoad: names the job of each cgroup that the native extension has counted, and gives it the job's limit."""

import logging
from itertools import count
from typing import Final

import trio

from shoalfs.base.job_names import OTHERS, all_of_user, container_of, job_of
from shoalfs.fs.base.loss_fence import LossFence
from shoalfs.fs.base.thread_state import Fate, fates_of
from shoalfs.fs.native.load_interface import Metering
from shoalfs.fs.vfs.meters import Meters
from shoalfs.host.mount_attributes import OwnLimit
from shoalfs.mds.messages.jobs import Load
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.job_load")

_LOOK_S: Final = 0.5
_PROC_S: Final = 2.0  # a read of /proc may wait for a request that is held


class JobLoad:
    def __init__(self, native: Metering, meters: Meters, fence: LossFence) -> None:
        self._fence = fence
        self._native = native
        self.meters = meters
        self._is_counting = False
        self._callers: set[tuple[int, str]] = set()  # each user and job that has used the mount lately
        self._caps = {meters.client: 0}  # the extension's numbers of the limits that concern this mount

    async def run(self) -> None:
        """Count the load of jobs, and apply their limits, until cancelled."""
        try:
            self._native.count_load()
        except OSError as error:
            log.error("jobs are neither counted nor limited: %s: raise the limits of this process", error.strerror)
            return
        self._is_counting = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._release_killed)
            await self.meters.run(self.exchange)

    async def _release_killed(self) -> None:
        """Let the requests of killed threads pass: a thread cannot end while one of its requests is held."""
        while True:
            await next_period(_LOOK_S)
            if threads := set(memoryview(self._native.held_threads()).cast("I")) - {0}:
                with trio.move_on_after(_PROC_S):
                    for thread, fate in (await fates_of(threads)).items():
                        if fate is Fate.KILLED:
                            self._native.release_thread(thread)

    async def limits_of(self, uid: int) -> list[OwnLimit]:
        """Return the limits of the user, of their jobs on this mount, and of this machine. Raises ShoalError."""
        limits = await self.meters.ask_limits()
        self.exchange()
        own = {job_of(b"", uid), all_of_user(uid), self.meters.client}
        own.update(job for user, job in self._callers if user == uid)
        return [OwnLimit(name, *limits[name]) for name in sorted(own & limits.keys())]

    def exchange(self) -> None:
        """Give the extension's counts to the meters and the fence, and the limits to the extension."""
        if not self._is_counting:
            return
        meters, jobs, users = self.meters, {}, dict[str, str]()
        self._callers.clear()
        for group, uid, cgroup, counts in self._native.take_load():
            jobs[group] = OTHERS if cgroup is None else job_of(cgroup, uid)
            self._callers.add((uid, jobs[group]))
            meters.add(jobs[group], uid, load := Load(*counts))
            # A cap may hold a change back long after it was counted.
            is_capped = not meters.rates.keys().isdisjoint((jobs[group], all_of_user(uid), meters.client))
            if load.changes or load.written_bytes or (is_capped and load.waited_s):
                self._fence.changed(uid, jobs[group], container_of(cgroup or b""))
            if cgroup is not None and (uid or jobs[group] not in users):  # root prepares the jobs of others
                users[jobs[group]] = all_of_user(uid)
        limited = meters.rates.keys() & {*jobs.values(), *users.values()}
        for name in self._caps.keys() - limited - {meters.client}:
            self._native.set_cap(self._caps.pop(name), 0, 0)
        for name in limited - self._caps.keys():
            self._caps[name] = next(number for number in count() if number not in self._caps.values())
        for name, number in self._caps.items():
            for resource, held_s in enumerate(self._native.set_cap(number, *meters.rates.get(name, (0, 0)))):
                meters.add_held(name, resource, held_s)
        for group, job in jobs.items():
            self._native.cap_group(group, self._caps.get(job, 0), self._caps.get(users.get(job, ""), 0))
