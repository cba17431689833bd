"""The results as tables, and as JSON. Of several rounds the tables show the median one."""

import json
import os
import platform
from datetime import date

from bench.peers.measuring import Result
from bench.peers.rows import Row

Results = dict[str, dict[str, list[Result]]]
"""By row, then by system."""


def value_of(row: Row, result: Result) -> float:
    if row.shows == "leader":
        return result.us.get("leader", result.us["mds"])["cpu"]
    if row.shows == "p99":
        return result.p99_ms
    return result.amount / result.seconds if row.unit else result.seconds


def unit_of(row: Row) -> str:
    return {"leader": "us", "p99": "ms"}.get(row.shows, f"{row.unit}/s" if row.unit else "s")


def number(value: float) -> str:
    return f"{value:,.{0 if value >= 20 else 2}f}"


def times_as_fast(unit: str, ours: float, theirs: float) -> float:
    return ours / theirs if unit.endswith("/s") else theirs / ours


def progress(row: Row, result: Result) -> str:
    value = value_of(row, result)
    more = f", {value / row.links_rate:.2f} of the links" if row.links_rate else ""
    more += f", at {result.amount / result.seconds:,.0f} files/s" if row.shows == "leader" else ""
    more += f", of {result.amount} calls" if row.shows == "p99" else ""
    return f"{number(value)} {unit_of(row)}{more}"


def _median(row: Row, rounds: list[Result]) -> Result:
    """Of two the worse."""
    return sorted(rounds, key=lambda one: times_as_fast(unit_of(row), 1, value_of(row, one)))[len(rounds) // 2]


def _aligned(lines: list[list[str]], left: int) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    pattern = "  ".join(f"{{:{'<' if at < left else '>'}{width}}}" for at, width in enumerate(widths))
    return "\n".join(pattern.format(*line).rstrip() for line in lines)


def tables(rows: dict[str, Row], systems: list[str], results: Results) -> str:
    first, *others = systems
    speeds, times = [["", "", "", *systems, *(f"x {name}" for name in others)]], []
    for key, by_system in results.items():
        row, unit = rows[key], unit_of(rows[key])
        medians = {name: _median(row, rounds) for name, rounds in by_system.items()}
        values = {name: value_of(row, result) for name, result in medians.items()}
        cells = [_cell(row, values[name]) if name in values else "" for name in systems]
        ratios = [
            f"{times_as_fast(unit, values[first], values[name]):.2f}" if {first, name} <= values.keys() else ""
            for name in others
        ]
        speeds.append([key, row.title, unit, *cells, *ratios])
        times += [[key, name, _times(result)] for name, result in medians.items()]
        times += [[key, name, _shares(result)] for name, result in medians.items() if result.profile]
        times += [[key, name, _servers(result)] for name, result in medians.items() if row.links_rate]
    return (
        f"{_aligned(speeds, 3)}\n\n"
        f"x: how many times as fast {first} is. In brackets: the share of what the servers' links can carry.\n\n"
        "Processor time in us for each file, MiB, read, entry, sync or command. In brackets that of the threads which\n"
        "run Python, with their system calls: the time under the interpreter's lock is at most this (see --lock).\n\n"
        f"{_aligned(times, 3)}"
    )


def _cell(row: Row, value: float) -> str:
    return number(value) + (f" ({value / row.links_rate:.2f})" if row.links_rate else "")


def _times(result: Result) -> str:
    return ", ".join(
        f"{process} {us['cpu']:,.0f}"
        + (f" ({us['python']:,.0f})" if "python" in us else "")
        + (f" lock {us['lock']:,.0f}" if "lock" in us else "")
        for process, us in result.us.items()
        if round(us["cpu"])
    )


def _shares(result: Result) -> str:
    return "in percent: " + ", ".join(f"{part} {100 * share:.0f}" for part, share in result.profile.items())


def _servers(result: Result) -> str:
    return "MiB by server: " + ", ".join(f"{mib:.0f}" for mib in result.server_mib)


def as_json(rows: dict[str, Row], results: Results, settings: dict[str, object]) -> str:
    measured = [
        {"row": key, "table": row.table, "title": row.title, "system": name}
        | {"value": value_of(row, one), "unit": unit_of(row), "links_rate": row.links_rate}
        | {"setup": row.setup._asdict(), "is_preparation": row.is_preparation}
        | one._asdict()
        for key, row in rows.items()
        for name, rounds in results.get(key, {}).items()
        for one in rounds
    ]
    machine = {"kernel": platform.release(), "cores": len(os.sched_getaffinity(0)), "python": platform.python_version()}
    run = {"date": date.today().isoformat(), "machine": machine, "settings": settings}
    return json.dumps(run | {"results": measured}, indent=1)
