"""Puts the medians of `peers --json` into the tables of a page. Each table follows a line ``<!-- figures NAME -->``."""

import re
from collections import defaultdict
from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from bench.peers.report import number
from bench.peers.rows import IMAGE_KIB

Cells = dict[str, dict[str, str]]
"""By the text of the first column, then by heading."""

NODES = {"shoalfs": "One metadata node", "shoalfs-3": "Three"}
SYSTEMS = {"shoalfs": "shoalfs", "moosefs": "MooseFS"}
HEADINGS = {
    "shared": ["Workload", "Unit", "shoalfs", "MooseFS", "Ratio", "Three metadata nodes"],
    "conditions": ["Files per second with", *NODES.values(), "Of a plain directory"],
    "leader": ["Measurement", "Unit", *NODES.values()],
    "links": ["Workload", "Unit", "shoalfs", "Share", "MooseFS", "Its share"],
    "scaling": ["MiB/s with so many servers", "1", "2", "4", "8", "16"],
}
HEADINGS |= dict.fromkeys(("slow", "layouts"), HEADINGS["links"])


class Median(NamedTuple):
    title: str
    unit: str
    system: str
    value: float
    links_rate: float | None
    servers: int


def medians(results: list[dict], table: str) -> Iterator[Median]:
    rounds = defaultdict(list)
    for one in results:
        if one["table"] == table and not one["is_preparation"]:
            rounds[one["row"], one["system"]].append(one)
    for first, *others in rounds.values():
        value = median(one["value"] for one in (first, *others))
        yield Median(
            first["title"], first["unit"], first["system"], value, first["links_rate"], first["setup"]["servers"]
        )


def cells(table: str, found: list[Median]) -> Cells:
    rows: Cells = defaultdict(dict)
    values = {(one.title, one.system): one.value for one in found}
    for title, unit, system, value, links_rate, servers in found:
        if table == "scaling":
            to_mib = IMAGE_KIB / 1024 if unit == "files/s" else 1
            rows["the links can carry"][str(servers)] = f"{links_rate * to_mib:.1f}"
            rows[f"{SYSTEMS[system]}: {title}"][str(servers)] = f"{value * to_mib:.1f}"
            continue
        columns = SYSTEMS | {"shoalfs-3": "Three metadata nodes"} if table == "shared" or links_rate else NODES
        rows[title] |= {"Unit": unit, columns[system]: number(value)}
        if links_rate:
            rows[title]["Share" if system == "shoalfs" else "Its share"] = f"{value / links_rate:.2f}"
        elif system == "shoalfs" and table == "conditions":
            rows[title]["Of a plain directory"] = f"{value / values['a plain directory', system]:.2f}"
        elif system == "shoalfs" and (title, "moosefs") in values:
            rows[title]["Ratio"] = f"{value / values[title, 'moosefs']:.2f}"
    return rows


def _parsed(text: str) -> Cells:
    headings, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines()] or [[]]
    return {row[0]: dict(zip(headings[1:], row[1:], strict=True)) for row in rows[1:]}


def updated(page: str, results: list[dict]) -> str:
    """Where links are the limit, a system that was not measured keeps its figures. Other tables are of one run."""

    def table(match: re.Match[str]) -> str:
        name, headings = match[1], HEADINGS[match[1]]
        if not (found := [*medians(results, name)]):
            return match[0]
        rows = _parsed(match[2]) if found[0].links_rate else {}
        for title, row in cells(name, found).items():
            rows[title] = rows.get(title, {}) | row
        lines = [headings, *([title, *(row.get(one, "") for one in headings[1:])] for title, row in rows.items())]
        head, *body = (f"| {' | '.join(line)} |\n".replace("|  ", "| ") for line in lines)
        return f"<!-- figures {name} -->\n\n{head}{'|---' * len(headings)}|\n{''.join(body)}"

    return re.sub(r"<!-- figures (\w+) -->\n\n((?:\|.*\n)*)", table, page)
