"""What only several polls show: the last hour, when a pool will be full, and how far copying has come."""

import statistics
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from shoalfs.cli.readable import duration, size
from shoalfs.cli.reports.diagnosis import groups_by_target
from shoalfs.mds.messages import CHUNKSERVER, MDS, MdsStatus, RepairStatus

KEPT_S: Final = 3_600
FORECAST_AFTER_S: Final = 60


class Point(NamedTuple):
    """The cluster's rates and delays at one moment; None for one that was not known then."""

    at_s: float
    read_bytes_per_s: float | None = None
    written_bytes_per_s: float | None = None
    metadata_per_s: float | None = None
    data_per_s: float | None = None
    metadata_ms: float | None = None
    data_ms: float | None = None

    @classmethod
    def of(cls, at_s: float, servers: Sequence[Mapping[str, Any]], clients: Sequence[Mapping[str, Any]]) -> Point:
        """Metadata requests are those of clients, without heartbeats and Raft."""
        known = [row for row in servers if not row["trouble"]]
        data = [row for row in known if row["role"] == CHUNKSERVER]
        if not any(row["role"] == MDS for row in known):
            return cls(at_s)
        return cls(
            at_s,
            max(sum(row["sent_bytes_per_s"] for row in data), sum(row["read_bytes_per_s"] for row in clients)),
            sum(row["received_bytes_per_s"] for row in data)
            + sum(row["metadata_written_bytes_per_s"] for row in clients),
            round(sum(row["metadata_requests_per_s"] for row in clients), 1),
            round(sum(row["requests_per_s"] for row in data), 1),
            _mean_ms(clients, "metadata_"),
            _mean_ms(data, ""),
        )


def _mean_ms(rows: Sequence[Mapping[str, Any]], prefix: str) -> float | None:
    weights = [row[f"{prefix}requests_per_s"] for row in rows]
    latencies = [row[f"{prefix}latency_ms"] or 0 for row in rows]
    return round(statistics.fmean(latencies, weights), 2) if any(weights) else None


class History:
    def __init__(self) -> None:
        self._points = deque[tuple[Point, Mapping[int, int]]]()

    def add(self, point: Point, used_bytes: Mapping[int, int]) -> None:
        """Append a point with the used bytes of each pool, and drop the points that are too old."""
        while self._points and self._points[-1][0].at_s >= point.at_s:  # the clock was set back
            self._points.pop()
        self._points.append((point, used_bytes))
        while self._points[0][0].at_s < point.at_s - KEPT_S:
            self._points.popleft()

    def columns(self) -> dict[str, list[float | None]]:
        return {name: [point[at] for point, _ in self._points] for at, name in enumerate(Point._fields)}

    def forecast(self, pool: int, free_bytes: int) -> dict[str, int | None]:
        """Predict a pool's growth, and when it is full, by a straight line through the last hour."""
        known = {point.at_s: used[pool] for point, used in self._points if pool in used}
        if not known or max(known) - min(known) < FORECAST_AFTER_S:
            return {"growth_bytes_per_s": None, "full_in_s": None}
        growth = round(statistics.linear_regression(list(known), list(known.values())).slope)
        return {"growth_bytes_per_s": growth, "full_in_s": max(0, free_bytes) // growth if growth > 0 else None}


class Task(NamedTuple):
    title: str
    percent: int
    detail: str


class Tasks:
    """The leader knows what is left to do. Progress is counted from the first poll that saw the work."""

    def __init__(self) -> None:
        self._copied_before: int | None = None
        self._groups_at_first: dict[int, int] = {}  # of targets that are draining or out

    def update(self, status: MdsStatus) -> list[Task]:
        return [*self._copying(status.repair), *_countdown(status), *self._drains(status)]

    def _copying(self, repair: RepairStatus) -> Iterator[Task]:
        is_copying = repair.missing_chunks or repair.groups_moving
        if not is_copying or self._copied_before is None or repair.copied_bytes < self._copied_before:
            self._copied_before = repair.copied_bytes  # a new leader counts from zero
        if not is_copying:
            return
        done_bytes, left_bytes = (
            repair.copied_bytes - self._copied_before,
            repair.missing_bytes + repair.uncompared_bytes,
        )
        eta = "no estimate yet" if repair.eta_s is None else f"about {duration(1000 * repair.eta_s)} left"
        detail = f"{size(left_bytes)} to copy at {size(repair.bytes_per_s)}/s, {eta}"
        yield Task(
            "Repairing missing copies" if repair.missing_chunks > repair.moving_chunks else "Moving data between disks",
            100 * done_bytes // max(1, done_bytes + left_bytes),
            detail if left_bytes else f"comparing the disks of {repair.groups_moving} placement groups",
        )

    def _drains(self, status: MdsStatus) -> Iterator[Task]:
        held = groups_by_target(status.map)
        leaving = [target for target in status.map.targets if target.leaves and held[target.id]]
        first = self._groups_at_first = {t.id: max(held[t.id], self._groups_at_first.get(t.id, 0)) for t in leaving}
        for target in leaving:
            left = held[target.id]
            percent = 100 - 100 * left // first[target.id]
            yield Task(f"Draining target {target.id} on {target.node}", percent, f"{left} placement groups left")


def _countdown(status: MdsStatus) -> Iterator[Task]:
    if awaited := [absence for absence in status.absences if not absence.kept]:
        next_ = min(awaited, key=lambda absence: absence.replaced_in_ms)
        yield Task(
            f"Waiting for {f'{len(awaited)} targets' if awaited[1:] else f'target {next_.target}'} to return",
            100 * next_.away_ms // max(1, next_.away_ms + next_.replaced_in_ms),
            f"otherwise the repair begins in {duration(next_.replaced_in_ms)}",
        )
