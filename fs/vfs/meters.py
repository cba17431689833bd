"""Meters: counts a client's load by job, reports it to the leader, and gets the client's share of each limit back.

A Python client or a gateway passes its calls through a :class:`Meter`. In a mount the native extension counts and holds
back (`fs/fuse/job_load.py`). Without a leader the last shares stay.
"""

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import NO_SESSION
from shoalfs.base.job_names import OTHERS, all_of_user, client_of
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages.jobs import BURST_MS, JOBS_REPORTED_MAX, REPORT_LOAD, Load, ReportLoad
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.meters")

BYTES: Final = 0
CHANGES: Final = 1

_LOOK_S: Final = 0.5
_NAP_S: Final = 0.1  # after this time a waiting call sees a new rate
_PREPAID_FILES_MAX: Final = 65_536
_LAST_REPORT_S: Final = 0.25


class Bucket:
    """Calls go on in their order while there is no debt. ``rate`` 0: the limit was removed."""

    def __init__(self, on_held: Callable[[float], None]) -> None:
        self.rate = 0.0
        self._on_held = on_held
        self._balance = 0.0
        self._filled_s = trio.current_time()
        self._turn = trio.StrictFIFOLock()

    def _debt_s(self) -> float:
        before_s, self._filled_s = self._filled_s, trio.current_time()
        self._balance = min(self._balance + (self._filled_s - before_s) * self.rate, self.rate * BURST_MS / 1000)
        return -self._balance / self.rate if self.rate else 0

    async def pay(self, amount: int) -> None:
        async with self._turn:
            self._debt_s()
            self._balance -= amount
            while (debt_s := self._debt_s()) > 1e-6:
                await trio.sleep(min(debt_s, _NAP_S))
                self._on_held(min(debt_s, _NAP_S))


class Meter:
    """The counts of one job since the last report."""

    __slots__ = (
        "_meters",
        "_prepaid",
        "calls",
        "changes",
        "is_muted",
        "job",
        "read_bytes",
        "uid",
        "waited_s",
        "written_bytes",
    )

    def __init__(self, meters: Meters, job: str, uid: int) -> None:
        self._meters, self.job, self.uid = meters, job, uid
        self._prepaid = BoundedDict[int, int](_PREPAID_FILES_MAX)  # bytes by inode
        self.is_muted = False  # its calls are made for other jobs, and count for those
        self.calls = self.changes = self.read_bytes = self.written_bytes = 0
        self.waited_s = 0.0

    @property
    def _limits(self) -> tuple[str, ...]:
        return self.job, all_of_user(self.uid), self._meters.client

    @property
    def limits_changes(self) -> bool:
        return any((name, CHANGES) in self._meters.buckets for name in self._limits)

    @property
    def limits_bytes(self) -> bool:
        return bool(buckets := self._meters.buckets) and any((name, BYTES) in buckets for name in self._limits)

    def note_read(self, ino: int, size_bytes: int, waited_s: float) -> None:
        """Count a call that has read, where there are no limits. Any thread may call this."""
        size_bytes = self.unpaid(ino, size_bytes)
        self.calls += 1
        self.read_bytes += size_bytes
        self.waited_s += waited_s

    async def use(self, *, changes: int = 0, read_bytes: int = 0, written_bytes: int = 0) -> None:
        """Count these, after the wait that the limits demand. The caller must hold nothing that others may need."""
        if (buckets := self._meters.buckets) and not self.is_muted:
            for resource, amount in ((BYTES, read_bytes + written_bytes), (CHANGES, changes)):
                for name in self._limits if amount else ():
                    if (bucket := buckets.get((name, resource))) is not None:
                        await bucket.pay(amount)
        self.changes += changes
        self.read_bytes += read_bytes
        self.written_bytes += written_bytes

    def note_prepaid(self, ino: int, size_bytes: int) -> None:
        """The next reads of the file are counted already, up to this many bytes."""
        self._prepaid[ino] = size_bytes

    def unpaid(self, ino: int, read_bytes: int) -> int:
        """How much of this read is still to be counted."""
        if (left_bytes := self._prepaid.pop(ino, 0) - read_bytes) > 0:
            self._prepaid[ino] = left_bytes
        return max(0, -left_bytes)

    def take(self) -> Load:
        load = Load(self.calls, self.changes, self.read_bytes, self.written_bytes, self.waited_s)
        self.calls = self.changes = self.read_bytes = self.written_bytes = 0
        self.waited_s = 0.0
        return Load() if self.is_muted else load


class Meters:
    """Counts this client's load by job, and keeps it to its share of each limit.

    :meth:`run` must be running. ``rates``: as in Shares. ``held_s``: by limit, for how long it has held calls in all.
    """

    def __init__(self, session: MdsClient, name: str) -> None:
        self._session = session
        self.client = client_of(name)
        self.rates: dict[str, tuple[float, float]] = {}
        self.buckets: dict[tuple[str, int], Bucket] = {}
        self.held_s: dict[str, float] = {}
        self.has_asked = trio.Event()  # the limits were requested at least once
        self._meters: dict[str, Meter] = {}  # the meters of this process, or of the access keys that were used
        self._jobs: dict[str, tuple[int, Load]] = {}
        self._held = defaultdict[str, list[float]](lambda: [0.0, 0.0])
        self._serial = 0
        self._since_s = trio.current_time()
        self._due_s = 0.0

    def of(self, job: str, uid: int) -> Meter:
        return self._meters.get(job) or self._meters.setdefault(job, Meter(self, job, uid))

    def forget(self, has_ended: Callable[[str], bool]) -> None:
        """Drop the meters of jobs that will make no more calls."""
        self._collect()
        self._meters = {job: meter for job, meter in self._meters.items() if not has_ended(job)}

    def add(self, job: str, uid: int, load: Load) -> None:
        if load != Load():
            name = job if job in self._jobs or len(self._jobs) < JOBS_REPORTED_MAX else OTHERS
            known, before = self._jobs.get(name, (uid, Load()))
            self._jobs[name] = uid or known, before.plus(load)  # root prepares the jobs of others

    def add_held(self, limit: str, resource: int, held_s: float) -> None:
        if held_s and limit in self.rates:
            self._held[limit][resource] += held_s
            self.held_s[limit] = self.held_s.get(limit, 0) + held_s

    async def run(self, exchange: Callable[[], None] = lambda: None) -> None:
        """Report the load and fetch the shares, until cancelled.

        An idle client sends one empty report, and then none. ``exchange`` is called regularly and when ``rates``
        change, to apply them and to add what was counted elsewhere.
        """
        was_busy = True
        while True:
            exchange()
            self._collect()
            if not (was_busy or self._jobs or self._held):
                self._since_s = trio.current_time()
            elif trio.current_time() >= self._due_s:
                was_busy, rates = bool(self._jobs or self._held), self.rates
                await self._report()
                if self.rates != rates:
                    exchange()
                self.has_asked.set()
            await next_period(_LOOK_S)

    async def report_last(self) -> None:
        """Send a last report, so that a short program is counted too. Its figures are not worth a longer wait."""
        self._collect()
        if self._jobs:
            with trio.move_on_after(_LAST_REPORT_S):
                await self._report()

    async def ask_limits(self) -> dict[str, tuple[int, int, bool]]:
        """As ``Shares.limits``. Raises ShoalError."""
        shares = (await self._session.read(REPORT_LOAD, ReportLoad(NO_SESSION, 0, self.client, 1, {}, {}))).body
        return shares.limits or {}

    def _collect(self) -> None:
        for meter in self._meters.values():
            self.add(meter.job, meter.uid, meter.take())

    async def _report(self) -> None:
        now_s, held_s = trio.current_time(), {name: (both[BYTES], both[CHANGES]) for name, both in self._held.items()}
        passed_s = max(now_s - self._since_s, _LOOK_S)
        report = ReportLoad(self._session.session, self._serial, self.client, passed_s, self._jobs, held_s)
        self._serial, self._since_s, self._jobs = self._serial + 1, now_s, {}
        self._held.clear()
        try:
            shares = (await self._session.read(REPORT_LOAD, report)).body
        except ShoalError as error:
            log.debug("the leader did not get a report of the load: %s", error)
            self._due_s = now_s
            return
        self._due_s = now_s + shares.pause_s - _LOOK_S / 2
        rates = {
            name: two for name, two in shares.rates.items() if name == self.client or not name.startswith("client:")
        }
        if rates != self.rates:
            self._apply(rates)

    def _apply(self, rates: dict[str, tuple[float, float]]) -> None:
        self.rates, before, self.buckets = rates, self.buckets, {}
        self.held_s = {name: held_s for name, held_s in self.held_s.items() if name in rates}
        for name, both in rates.items():
            for resource, rate in enumerate(both):
                if rate:
                    bucket = before.pop((name, resource), None) or Bucket(partial(self.add_held, name, resource))
                    self.buckets[name, resource], bucket.rate = bucket, rate
        for bucket in before.values():
            bucket.rate = 0
