"""JobTable: adds up the load that clients report, and divides each limit among the clients that use it. Pure.

It is only in the leader's memory. After a failover the next reports fill it again, and the totals begin at zero.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from math import inf
from typing import Final, NamedTuple

from shoalfs.base.ids import SessionId
from shoalfs.base.job_names import NAME, OTHERS, all_of_user
from shoalfs.mds.messages.jobs import JOBS_MAX, JobStatus, Limit, Load, ReportLoad, Shares

REPORTS_PER_S: Final = 200  # of all clients together
KEPT_S: Final = 300.0  # an idle job stays that long, so that its last counts are scraped

_PAUSES_VALID: Final = 3  # for which a report counts
_HELD_PART: Final = 0.05  # of the time, from which on a limit counts as holding back
_HUNGRY_PART: Final = 0.5  # from which on a client would use any share
_FEW_CLIENTS: Final = 16  # then the shares are computed for each report
_NOTHING: Final = Load()


class _Job(NamedTuple):
    uid: int
    total: Load
    at_s: float


def level(limit: float, demands: Iterable[float]) -> float:
    """The rate for each client at which all together use the limit. What the modest ones leave goes to the others."""
    ordered = sorted(demands)
    for done, demand in enumerate(ordered[:-1]):
        if demand >= (equal := limit / (len(ordered) - done)):
            return equal
        limit -= demand
    return limit


def _demand(used: float, held_s: float, passed_s: float) -> float:
    return inf if held_s >= _HUNGRY_PART * passed_s else used / (passed_s - held_s)


def _holding(report: ReportLoad) -> set[str]:
    return {name for name, held_s in report.held_s.items() if max(held_s) >= _HELD_PART * report.passed_s}


def _limits_of(report: ReportLoad, job: str) -> tuple[str, ...]:
    """The names of those that would cover it."""
    return job, all_of_user(report.jobs[job][0]), report.client


class JobTable:
    def __init__(self) -> None:
        self._reports = dict[SessionId, tuple[float, ReportLoad]]()  # each with its expiry; the oldest first
        self._jobs: dict[str, _Job] = {}  # the one that was idle longest first
        self._rates: dict[str, tuple[float, float]] = {}
        self._divided: tuple[float, Sequence[Limit]] = -inf, ()  # when, and which

    @property
    def _pause_s(self) -> float:
        return max(1.0, len(self._reports) / REPORTS_PER_S)

    def add(self, report: ReportLoad, now_s: float) -> None:
        _, before = self._reports.pop(report.session, (0, None))
        self._expire(now_s)
        self._reports[report.session] = now_s + _PAUSES_VALID * self._pause_s, report
        for claimed, (uid, load) in report.jobs.items() if before is None or before.serial != report.serial else ():
            name = claimed if claimed in self._jobs or (NAME.fullmatch(claimed) and self._make_room(now_s)) else OTHERS
            job = self._jobs.pop(name, None) or _Job(uid, _NOTHING, now_s)
            self._jobs[name] = _Job(uid or job.uid, job.total.plus(load), now_s)

    def _make_room(self, now_s: float) -> bool:
        if len(self._jobs) >= JOBS_MAX:
            name, job = next(iter(self._jobs.items()))
            if now_s - job.at_s <= _PAUSES_VALID * self._pause_s:
                return False
            del self._jobs[name]
        return True

    def _expire(self, now_s: float) -> None:
        while self._reports and self._reports[session := next(iter(self._reports))][0] < now_s:
            del self._reports[session]
        while self._jobs and self._jobs[name := next(iter(self._jobs))].at_s < now_s - KEPT_S:
            del self._jobs[name]

    def shares(self, limits: Sequence[Limit], now_s: float) -> Shares:
        at_s, divided = self._divided
        if limits != divided or len(self._reports) <= _FEW_CLIENTS or now_s - at_s > self._pause_s / 4:
            self._rates, self._divided = self._divide(limits), (now_s, limits)
        return Shares(self._rates, self._pause_s)

    def _divide(self, limits: Sequence[Limit]) -> dict[str, tuple[float, float]]:
        demands: dict[str, tuple[list[float], list[float]]] = {one.name: ([], []) for one in limits}
        for _, report in self._reports.values() if limits else ():
            covered = [(_limits_of(report, job), load) for job, (_, load) in report.jobs.items()]
            for name in demands.keys() & {report.client, *report.held_s}.union(*(names for names, _ in covered)):
                loads = [load for names, load in covered if name in names]
                used = sum(one.read_bytes + one.written_bytes for one in loads), sum(one.changes for one in loads)
                for found, amount, held_s in zip(demands[name], used, report.held_s.get(name, (0, 0)), strict=True):
                    found.append(_demand(amount, held_s, report.passed_s))
        return {
            one.name: (level(one.bytes_per_s or 0, of_bytes), level(one.changes_per_s or 0, of_changes))
            for one, (of_bytes, of_changes) in zip(limits, demands.values(), strict=True)
        }

    def held_back(self, limits: Sequence[Limit], now_s: float) -> tuple[str, ...]:
        self._expire(now_s)
        holding = {name for _, report in self._reports.values() for name in _holding(report)} if limits else set()
        return tuple(one.name for one in limits if one.name in holding)

    def jobs(self, now_s: float) -> tuple[JobStatus, ...]:
        self._expire(now_s)
        rates, machines, held = defaultdict[str, Load](Load), defaultdict[str, set[str]](set), set[str]()
        for _, report in self._reports.values():
            held |= (holding := _holding(report))
            for claimed, (_, load) in report.jobs.items():
                name = claimed if claimed in self._jobs else OTHERS
                rates[name] = rates[name].plus(load, 1 / report.passed_s)
                machines[name].add(report.client)
                if holding and not holding.isdisjoint(_limits_of(report, claimed)):
                    held.add(name)
        return tuple(
            JobStatus(name, job.uid, len(machines[name]), rates[name], job.total, name in held)
            for name, job in self._jobs.items()
        )
