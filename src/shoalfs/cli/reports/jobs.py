"""The load by job, for `shoal top --jobs` and the web page."""

import itertools
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.job_names import OTHERS
from shoalfs.cli.output import Format, console, print_json, print_line, print_table
from shoalfs.cli.readable import cell, user
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import ask_leader
from shoalfs.mds.messages.jobs import LIST_JOBS, JobListing, JobStatus

_OTHER_LINES: Final = 5  # of a screen
_BYTES_PER_CALL: Final = 64 << 10  # that weigh as much in the order
_TITLES: Final = {
    "job": "job",
    "user": "user",
    "machines": "machines",
    "calls_per_s": "calls/s",
    "changes_per_s": "changes/s",
    "read_bytes_per_s": "read/s",
    "written_bytes_per_s": "write/s",
    "waiting": "waiting",
    "held_back": "held back",
}


def as_rows(found: JobListing) -> list[dict[str, Any]]:
    """The busiest first. ``waiting``: seconds of calls in each second. Keys are only ever added."""

    def weight(job: JobStatus) -> tuple[float, str]:
        return -job.per_s.calls - (job.per_s.read_bytes + job.per_s.written_bytes) / _BYTES_PER_CALL, job.name

    return [
        {
            "job": job.name,
            "user": None if job.name == OTHERS else user(job.uid),
            "machines": job.machines,
            "calls_per_s": round(job.per_s.calls),
            "changes_per_s": round(job.per_s.changes),
            "read_bytes_per_s": round(job.per_s.read_bytes),
            "written_bytes_per_s": round(job.per_s.written_bytes),
            "waiting": round(job.per_s.waited_s, 2),
            "held_back": job.is_held_back,
            "calls": round(job.total.calls),
            "changes": round(job.total.changes),
            "read_bytes": round(job.total.read_bytes),
            "written_bytes": round(job.total.written_bytes),
            "waited_ms": round(1000 * job.total.waited_s, 3),
        }
        for job in sorted(found.jobs, key=weight)
    ]


async def run(interval_s: float, count: int | None, output: Format, operator: Operator) -> None:
    """Print ``count`` views. Raises ShoalError if no leader answers at the start."""
    is_live = output is Format.TABLE and sys.stdout.isatty()
    for number in itertools.count() if is_live and count is None else range(count or 1):
        await trio.sleep(interval_s if number else 0)
        try:
            rows, trouble = as_rows(await ask_leader(LIST_JOBS, operator)), ""
        except ShoalError as error:
            if not number:
                raise
            rows, trouble = [], f"no leader answers: {error}"
        if output is Format.JSON:
            print_json({"jobs": rows, "trouble": trouble})
            continue
        if is_live:
            console().clear()
        print_line(f"{time.strftime('%H:%M:%S')}  jobs: {len(rows)}  {trouble}".strip())
        show(rows, max(2, console().height - _OTHER_LINES) if is_live else len(rows))


def show(rows: Sequence[dict[str, Any]], rows_max: int) -> None:
    cells = [[cell(key.removesuffix("_per_s"), row[key]) for key in _TITLES] for row in rows[:rows_max]]
    print_table(tuple(_TITLES.values()), cells)
    if len(rows) > rows_max:
        print_line(f"{len(rows) - rows_max} more: shoal top --jobs | less")
