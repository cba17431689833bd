"""Load by job, and limits. Clients count and hold back their own programs; the leader adds up their reports, and
divides each limit among them. Pure: data only."""

from typing import Annotated, Final

from msgspec import Meta

from shoalfs.base.ids import SessionId
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import CLIENTS, OPERATORS

JOBS_REPORTED_MAX: Final = 128  # by one client
JOBS_MAX: Final = 1_000  # at the leader
LIMITS_MAX: Final = 64
BYTES_PER_S_MIN: Final = 1 << 20  # of a limit: one request may have as many
RATE_MAX: Final = 1 << 50
BURST_MS: Final = 250  # a job that has paused may catch up by this much

_Amount = Annotated[float, Meta(ge=0, le=1e30)]


class Load(Message, frozen=True, gc=False):
    """Amounts of work that programs have caused.

    ``changes``: the calls that cost an entry of the log. ``waited_s``: the time of all calls together.
    """

    calls: _Amount = 0
    changes: _Amount = 0
    read_bytes: _Amount = 0
    written_bytes: _Amount = 0
    waited_s: _Amount = 0

    def plus(self, other: Load, factor: float = 1) -> Load:
        return Load(
            self.calls + factor * other.calls,
            self.changes + factor * other.changes,
            self.read_bytes + factor * other.read_bytes,
            self.written_bytes + factor * other.written_bytes,
            self.waited_s + factor * other.waited_s,
        )


class Limit(Message, frozen=True):
    """A limit on the rates of a job or a user.

    ``name``: see `base/job_names.py`. A rate of 0 is no limit. As the request of SET_LIMIT, None keeps a rate.
    """

    name: str
    bytes_per_s: int | None = None
    changes_per_s: int | None = None


class Limits(Message, frozen=True):
    items: tuple[Limit, ...] = ()


class ReportLoad(Message, frozen=True):
    """What was counted in the last ``passed_s``. ``serial`` is the same only in a retry. ``jobs``: each with a user of
    it. ``held_s``: by limit, for how long its bytes and its changes have held calls back."""

    session: SessionId
    serial: int
    client: Annotated[str, Meta(max_length=300)]
    passed_s: Annotated[float, Meta(ge=1e-3, le=1e9)]
    jobs: Annotated[dict[str, tuple[int, Load]], Meta(max_length=JOBS_REPORTED_MAX + 1)]
    held_s: Annotated[dict[str, tuple[_Amount, _Amount]], Meta(max_length=2 * LIMITS_MAX)]


class Shares(Message, frozen=True):
    """One client's shares of the limits: the reply to its report.

    ``rates``: by limit, the bytes and the changes a second that one client may use. ``pause_s``: between reports.

    ``limits``: only in the reply to a report without a session, which is not counted. For each limit its bytes and its
    changes a second over all clients, and whether it makes calls wait now.
    """

    rates: dict[str, tuple[float, float]]
    pause_s: float
    limits: dict[str, tuple[int, int, bool]] | None = None


class JobStatus(Message, frozen=True):
    """The load of one job. ``total`` counts from when this leader first heard of the job."""

    name: str
    uid: int
    machines: int
    per_s: Load
    total: Load
    is_held_back: bool


class JobListing(Message, frozen=True):
    """All jobs and limits. ``held_back`` names the limits that make calls wait now."""

    jobs: tuple[JobStatus, ...]
    limits: tuple[Limit, ...]
    held_back: tuple[str, ...]


REPORT_LOAD: Final = Method(483, "mds.report_load", ReportLoad, Shares, roles=CLIENTS)
LIST_JOBS: Final = Method(484, "mds.list_jobs", Nothing, JobListing, roles=OPERATORS)
