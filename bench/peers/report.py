"""The results as tables, and as JSON. Of several rounds the tables show the median one."""

import json
import os
import platform

from bench.peers.workloads import Result, Row

Results = dict[str, dict[str, list[Result]]]
"""By row, then by system."""


def value_of(row: Row, result: Result) -> float:
    return result.amount / result.seconds if row.unit else result.seconds


def unit_of(row: Row) -> str:
    return f"{row.unit}/s" if row.unit else "s"


def number(value: float) -> str:
    return f"{value:,.{0 if value >= 20 else 2}f}"


def _median(rounds: list[Result]) -> Result:
    return sorted(rounds, key=lambda result: result.seconds / result.amount)[len(rounds) // 2]


def _aligned(lines: list[list[str]], left: int) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    pattern = "  ".join(f"{{:{'<' if at < left else '>'}{width}}}" for at, width in enumerate(widths))
    return "\n".join(pattern.format(*line).rstrip() for line in lines)


def tables(rows: dict[str, Row], systems: list[str], results: Results) -> str:
    first, *others = systems
    speeds, times = [["", "", "", *systems, *(f"x {name}" for name in others)]], []
    for key, by_system in results.items():
        row, medians = rows[key], {name: _median(rounds) for name, rounds in by_system.items()}
        rates = {name: result.amount / result.seconds for name, result in medians.items()}
        values = [number(value_of(row, medians[name])) if name in medians else "" for name in systems]
        ratios = [f"{rates[first] / rates[name]:.2f}" if {first, name} <= rates.keys() else "" for name in others]
        speeds.append([key, row.title, unit_of(row), *values, *ratios])
        times += [[key, name, _times(result)] for name, result in medians.items()]
        times += [[key, name, _shares(result)] for name, result in medians.items() if result.profile]
    return (
        f"{_aligned(speeds, 3)}\n\n"
        f"x: how many times as fast {first} is.\n\n"
        "Processor time in us for each file, MiB, read, entry, sync or command. In brackets that of the threads which\n"
        "run Python, with their system calls: the time under the interpreter's lock is at most this (see --lock).\n\n"
        f"{_aligned(times, 3)}"
    )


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


def as_json(rows: dict[str, Row], results: Results, settings: dict[str, object]) -> str:
    measured = [
        {"row": key, "title": row.title, "system": name, "value": value_of(row, one), "unit": unit_of(row)}
        | one._asdict()
        for key, row in rows.items()
        for name, rounds in results.get(key, {}).items()
        for one in rounds
    ]
    machine = {"kernel": platform.release(), "cores": len(os.sched_getaffinity(0)), "python": platform.python_version()}
    return json.dumps({"machine": machine, "settings": settings, "results": measured}, indent=1)
