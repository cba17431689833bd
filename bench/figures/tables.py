"""Puts the medians of `peers --json` into the tables of a page. Each table follows a line ``<!-- figures NAME -->``."""

import re
from collections import defaultdict
from statistics import median
from typing import NamedTuple

from bench.peers.report import number, times_as_fast
from bench.peers.rows import IMAGE_KIB

Cells = dict[str, dict[str, str]]
"""By the text of the first column, then by heading."""

NODES = {"shoalfs": "One metadata node", "shoalfs-3": "Three"}
SYSTEMS = {"shoalfs": "shoalfs", "moosefs": "MooseFS", "shoalfs-3": "Three metadata nodes", "local": "Local ext4"}
PROCESSES = {"mount": "Mount", "chunkserver": "Chunkserver", "mds": "Leader", "program": "Program"}
PARTS = {
    "kernel": "Kernel",
    "cipher": "Cipher",
    "program": "Program",
    "libc": "C library",
    "hash": "Hashes",
    "our C": "Our C",
    "Python": "Our Python",
}
HEADINGS = {
    "node": ["Workload", "Unit", "shoalfs", "MooseFS", "Ratio", "Local ext4"],
    "times": ["For each", *PROCESSES.values()],
    "profile": ["Percent of all CPU time", *PARTS.values()],
    "shared": ["Workload", "Unit", "shoalfs", "MooseFS", "Ratio", "Three metadata nodes"],
    "conditions": ["Files per second with", *NODES.values(), "Of a plain directory"],
    "leader": ["Measurement", "Unit", *NODES.values()],
    "links": ["Workload", "Unit", "shoalfs", "Share", "MooseFS", "Its share"],
    "scaling": ["MiB/s with so many servers", "1", "2", "4", "8", "16"],
}
HEADINGS |= dict.fromkeys(("slow", "delay", "layouts"), HEADINGS["links"])

# The rows of the table `node` that the page shows, in its order, with titles that do not refer to the row before.
NODE = {
    "epoch": "cold shuffled epoch, 110 KiB files",
    "read_many": "the same by `read_many`, 2 processes",
    "loader": "the same by `EpochLoader`, 2 workers",
    "epoch_small": "cold shuffled epoch, 4 KiB files",
    "large": "read a large file, cold",
    "load": "load a checkpoint, cold",
    "random1": "random 4 KiB reads, 1 reader",
    "random4": "random 4 KiB reads, 4 readers",
    "ls": "list a directory, cold",
    "write": "write 110 KiB files",
    "write_small": "write 4 KiB files",
    "create": "create empty files",
    "write_large": "write and sync a large file",
    "save": "write and sync a checkpoint",
    "append": "append 4 KiB and fsync",
    "stat": "stat files that were just written",
    "clone": "`git clone`",
    "untar": "unpack Python's standard library",
    "tree": "read that tree",
    "rm": "`rm -r` of both",
}
TIMED = {
    "epoch": "file of 110 KiB, read",
    "epoch_small": "file of 4 KiB, read",
    "large": "MiB of a large file, read",
    "random1": "random read of 4 KiB",
    "write": "file of 110 KiB, written",
    "save": "MiB of a checkpoint, written",
    "append": "synced append",
}
PROFILED = {
    "large": "reading the large file",
    "load": "loading the checkpoint",
    "save": "writing the checkpoint",
}


class Median(NamedTuple):
    title: str
    unit: str
    system: str
    value: float
    links_rate: float | None
    servers: int


def _medians(results: list[dict]) -> list[Median]:
    rounds = defaultdict(list)
    for one in results:
        rounds[one["row"], one["system"]].append(one)
    return [
        Median(
            turns[0]["title"],
            turns[0]["unit"],
            system,
            median(one["value"] for one in turns),
            turns[0]["links_rate"],
            turns[0]["setup"]["servers"],
        )
        for (_, system), turns in rounds.items()
    ]


def _speeds(table: str, found: list[Median]) -> Cells:
    rows: Cells = defaultdict(dict)
    values = {(one.title, one.system): one.value for one in found}
    for title, unit, system, value, links_rate, servers in found:
        if table == "scaling":
            to_mib = IMAGE_KIB / 1024 if unit == "files/s" else 1
            rows["the links can carry"][str(servers)] = f"{links_rate * to_mib:.1f}"
            rows[f"{SYSTEMS[system]}: {title}"][str(servers)] = f"{value * to_mib:.1f}"
            continue
        columns = NODES if table in ("conditions", "leader") else SYSTEMS
        rows[title] |= {"Unit": unit, columns[system]: number(value)}
        if links_rate:
            rows[title]["Share" if system == "shoalfs" else "Its share"] = f"{value / links_rate:.2f}"
        elif system == "shoalfs" and table == "conditions":
            rows[title]["Of a plain directory"] = f"{value / values['a plain directory', system]:.2f}"
        elif system == "shoalfs" and (title, "moosefs") in values:
            rows[title]["Ratio"] = f"{times_as_fast(unit, value, values[title, 'moosefs']):.2f}"
    return rows


def _times(turns: list[dict]) -> dict[str, str]:
    def us(process: str, kind: str) -> str:
        return f"{median(one['us'][process][kind] for one in turns):,.0f}"

    return {
        heading: us(process, "cpu") + ("" if process == "program" else f" ({us(process, 'python')})")
        for process, heading in PROCESSES.items()
    }


def _percents(turns: list[dict]) -> dict[str, str]:
    return {
        heading: f"{100 * median(one['profile'].get(part, 0) for one in turns):.1f}" for part, heading in PARTS.items()
    }


def _cells(table: str, results: list[dict]) -> Cells:
    """Sampling costs time, so a run with it fills only the table `profile`."""
    results = [one for one in results if bool(one["profile"]) == (table == "profile") and not one["is_preparation"]]
    if table in ("times", "profile"):
        titles, cells = (TIMED, _times) if table == "times" else (PROFILED, _percents)
        own = {key: [one for one in results if (one["row"], one["system"]) == (key, "shoalfs")] for key in titles}
        return {titles[key]: cells(turns) for key, turns in own.items() if turns}
    if table == "node":
        results = [one | {"title": title} for key, title in NODE.items() for one in results if one["row"] == key]
    return _speeds(table, _medians([one for one in results if one["table"] == table]))


def updated(page: str, results: list[dict]) -> str:
    """A table with any result is replaced as a whole, so all its figures are of one run."""

    def table(match: re.Match[str]) -> str:
        name, headings = match[1], HEADINGS[match[1]]
        if not (rows := _cells(name, results)):
            return match[0]
        lines = [headings, *([title, *(row.get(one, "") for one in headings[1:])] for title, row in rows.items())]
        head, *body = (f"| {' | '.join(line)} |\n".replace("|  ", "| ") for line in lines)
        return f"<!-- figures {name} -->\n\n{head}{'|---' * len(headings)}|\n{''.join(body)}"

    return re.sub(r"<!-- figures (\w+) -->\n\n((?:\|.*\n)*)", table, page)
