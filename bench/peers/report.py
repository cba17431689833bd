"""The results as tables, and as JSON. Of several rounds the tables show the median one."""

import json
import os
import platform
from datetime import date
from statistics import median

from bench.peers.measuring import Result
from bench.peers.rows import Row

from shoalfs.base.machine_processors import processor_name
from shoalfs.version import __version__

Results = dict[str, dict[str, list[Result]]]
"""By row, then by system."""
Failures = dict[tuple[str, str], str]
"""Why a row has no result, by row and system."""


def value_of(row: Row, result: Result) -> float:
    if row.is_reported:
        return result.amount
    return result.amount / result.seconds if row.unit else result.seconds


def unit_of(row: Row) -> str:
    if row.is_reported:
        return row.unit
    return f"{row.unit}/s" if row.unit else "s"


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}"


def times_as_fast(unit: str, ours: float, theirs: float) -> float:
    return theirs / ours if unit in ("s", "us") else ours / theirs


def variation(values: list[float]) -> float:
    """How far the farthest of some turns is from their median, as a share of it."""
    middle = median(values)
    return max(abs(value / middle - 1) for value in values) if middle else 0


def progress(row: Row, result: Result) -> str:
    return f"{_cell(row, value_of(row, result))} {unit_of(row)}"


def _median(row: Row, rounds: list[Result]) -> Result:
    """The median round; of two, the worse."""
    return sorted(rounds, key=lambda one: times_as_fast(unit_of(row), 1, value_of(row, one)))[len(rounds) // 2]


def _aligned(lines: list[list[str]], left: int) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    pattern = "  ".join(f"{{:{'<' if at < left else '>'}{width}}}" for at, width in enumerate(widths))
    return "\n".join(pattern.format(*line).rstrip() for line in lines)


def tables(rows: dict[str, Row], systems: list[str], results: Results, failures: Failures) -> str:
    first, *others = systems
    speeds, times = [["", "", "", *systems, *(f"x {name}" for name in others)]], []
    for key, by_system in results.items():
        row, unit = rows[key], unit_of(rows[key])
        medians = {name: _median(row, rounds) for name, rounds in by_system.items()}
        values = {name: value_of(row, result) for name, result in medians.items()}
        cells = [
            _cell(row, values[name]) if name in values else "failed" * ((key, name) in failures) for name in systems
        ]
        ratios = [
            f"{times_as_fast(unit, values[first], values[name]):.2f}" if {first, name} <= values.keys() else ""
            for name in others
        ]
        speeds.append([key, f"{row.title} {row.variant}", unit, *cells, *ratios])
        times += [[key, name, _times(result)] for name, result in medians.items()]
    return (
        f"{_aligned(speeds, 3)}\n\n"
        f"x: how many times as fast {first} is. In brackets: the share of what the servers' links can carry.\n\n"
        "Processor time in us for each file, MiB, read, entry, call or program. In brackets that of the threads which\n"
        "run Python, with their system calls. The leader is the busiest metadata node.\n\n"
        f"{_aligned(times, 3)}"
    )


def _cell(row: Row, value: float) -> str:
    return number(value) + (f" ({value / row.links_rate:.2f})" if row.links_rate else "")


def _times(result: Result) -> str:
    return ", ".join(
        f"{process} {us['cpu']:,.0f}" + (f" ({us['python']:,.0f})" if "python" in us else "")
        for process, us in result.us.items()
        if round(us["cpu"])
    )


def as_json(
    rows: dict[str, Row], results: Results, failures: Failures, settings: dict[str, object], peers: dict[str, str]
) -> str:
    """Return all results as JSON, with the machine and the settings. ``peers`` has each system's name and version."""

    def about(key: str, name: str) -> dict[str, object]:
        row = rows[key]
        found = {"row": key, "system": name, "unit": unit_of(row), "setup": row.setup._asdict()}
        return found | {
            field: getattr(row, field) for field in ("table", "title", "variant", "mounts", "links_rate", "is_input")
        }

    found = []
    for key, row in rows.items():
        for name, rounds in results[key].items():
            found += [about(key, name) | {"value": value_of(row, one)} | one._asdict() for one in rounds]
        found += [about(key, name) | {"failed": why} for (failed, name), why in failures.items() if failed == key]
    run = {"date": date.today().isoformat(), "machine": machine(), "peers": peers, "settings": settings}
    return json.dumps(run | {"results": found}, indent=1)


def machine() -> dict[str, object]:
    return {
        "shoalfs": __version__,
        "processor": processor_name(),
        "cores": len(os.sched_getaffinity(0)),
        "kernel": ".".join(platform.release().split(".")[:2]),
        "python": platform.python_version(),
    }
