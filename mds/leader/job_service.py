"""The leader's part in load by job and in limits: it takes the clients' reports, and shows their sums."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from msgspec.structs import replace

from shoalfs.base.method import Nothing
from shoalfs.base.metrics.families import Family, counter, gauge
from shoalfs.mds.leader.background_plan import Readable
from shoalfs.mds.leader.job_table import JobTable
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.jobs import LIST_JOBS, REPORT_LOAD, JobListing, ReportLoad, Shares
from shoalfs.mds.model.access import job_users
from shoalfs.mds.ops.quota.set_limit import load_limits
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.rpc.service import Call, Service

_COUNTERS: Final = {
    "calls": ("job_calls", "Calls of a job that reached a mount, a Python client or an S3 gateway."),
    "changes": ("job_changes", "Those of them that change names or attributes, or commit written bytes."),
    "read_bytes": ("job_read_bytes", "Bytes that they have read."),
    "written_bytes": ("job_written_bytes", "Bytes that they have written."),
    "waited_s": ("job_wait_seconds", "Their durations together."),
}


class JobService:
    """Adds up the load that clients report for each job, and divides the limits among them.

    ``lead`` returns when this node may answer. ``counters`` are those of the metadata service.
    """

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        lead: Callable[[], Awaitable[None]],
        now_ms: Callable[[], int],
        counters: Counter[str],
    ) -> None:
        self._store = store
        self._state = state
        self._lead = lead
        self._counters = counters
        self._now_s: Callable[[], float] = lambda: now_ms() / 1000
        self._table = JobTable()

    def install(self, service: Service) -> None:
        service.add(REPORT_LOAD, self._report)
        service.add(LIST_JOBS, self._list)

    async def _report(self, call: Call, request: ReportLoad, payload: memoryview) -> Shares:
        """A report is no sign of life, and the client learns of the end of its session from other requests."""
        await self._lead()
        self._counters["reads"] += 1
        self._counters["periodic"] += 1
        with self._store.read() as txn:
            limits, ranges = load_limits(txn), job_users.ranges_of(txn, call.connection.client_name)
        sessions = self._state.sessions
        if sessions.accepts(request.session) and sessions.belongs(request.session, call.connection.proved):
            self._table.add(job_users.stored_report(ranges, request) if ranges else request, self._now_s())
        shares = self._table.shares(limits, self._now_s())
        if not request.session:
            held = self._table.held_back(limits, self._now_s())
            whole = {one.name: (one.bytes_per_s or 0, one.changes_per_s or 0, one.name in held) for one in limits}
            shares = replace(shares, limits=whole)
        return job_users.shown_shares(ranges, shares) if ranges else shares

    async def _list(self, call: Call, request: Nothing, payload: memoryview) -> JobListing:
        await self._lead()
        return self._listing()

    def _listing(self) -> JobListing:
        with self._store.read() as txn:
            return JobListing(self._table.jobs(self._now_s()), load_limits(txn), self.held_back(txn))

    def held_back(self, txn: ReadTxn) -> tuple[str, ...]:
        return self._table.held_back(load_limits(txn), self._now_s())

    def metrics(self) -> Iterator[Family]:
        """The label is not `job`, which Prometheus sets itself."""
        found = self._listing()
        for field, (name, text) in _COUNTERS.items():
            yield counter(name, text, {job.name: getattr(job.total, field) for job in found.jobs}, "name")
        holding = {one.name: one.name in found.held_back for one in found.limits}
        yield gauge("limit_holding", "1 if this limit makes calls wait.", holding, "name")
