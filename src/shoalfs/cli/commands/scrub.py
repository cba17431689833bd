"""`shoal scrub`: verifies every copy of every chunk now, and shows the progress."""

import time
from typing import Any, Final

import typer

from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.host.connection import Reach, call
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.mds.messages import NOW, MdsStatus, Op, ScrubReport, Upkeep
from shoalfs.process.progress import say

_COLUMNS: Final = {
    "target": "target",
    "node": "node",
    "state": "state",
    "chunks": "chunks",
    "bytes": "read",
    "done_percent": "done",
    "bytes_per_s": "rate",
    "eta_s": "time left",
    "damaged": "damaged",
    "finished_ns": "last finished",
}

app = typer.Typer(rich_markup_mode=None)


@app.command()
def start(cluster: ClusterOptions) -> None:
    """Start a new scrub of all chunks on every target, in all filesystems unless --filesystem names one. Damaged chunks
    are replaced from good copies."""

    def begin(reach: Reach, name: str) -> None:
        call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, Upkeep(scrub_requested_ns=NOW)))
        say(f"{safeguards.prefix(name)}scrub started on all targets: see `shoal scrub status`")

    safeguards.for_each(cluster, begin)


@app.command()
def status(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """Show each target's scrub: its progress, the time left, when it last finished, and the number of damaged
    chunks."""
    print_rows(output, describe(call(cluster.locate(), ask_status)), _COLUMNS)


def describe(found: MdsStatus) -> list[dict[str, Any]]:
    """One row for each target that has sent a report. ``state``: "asked for" until the target begins the requested
    pass, then "running" or "idle"."""
    nodes = {target.id: target.node for target in found.map.targets}
    held = {usage.target: usage.chunks for usage in found.usage}
    asked_ns = found.upkeep.scrub_requested_ns or 0
    rows = []
    for scrub in found.scrubs:
        report = scrub.report
        waiting = report.requested_ns != asked_ns
        rows.append(
            {
                "target": scrub.target,
                "node": nodes[scrub.target],
                "state": "asked for" if waiting else "running" if report.began_ns else "idle",
                "chunks": report.chunks,
                "bytes": report.bytes,
                "damaged": report.damaged,
                "began_ns": report.began_ns,
                "finished_ns": report.finished_ns,
                **_pace(report, held.get(scrub.target, 0)),
            }
        )
    return rows


def _pace(report: ScrubReport, chunks: int) -> dict[str, int | None]:
    """The progress of a running scrub of this many chunks, at its mean rate so far."""
    passed_s = (time.time_ns() - report.began_ns) / 1e9
    if not report.began_ns or not report.chunks or passed_s <= 0:
        return dict.fromkeys(("done_percent", "bytes_per_s", "eta_s"))
    share = report.chunks / max(chunks, report.chunks)
    return {
        "done_percent": int(100 * share),
        "bytes_per_s": round(report.bytes / passed_s),
        "eta_s": round(passed_s * (1 - share) / share),
    }
