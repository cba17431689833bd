"""Copies a few rows of docs/reference/performance.md into the README: some that shoalfs wins, some that it loses."""

import re
from typing import NamedTuple

from bench.figures.tables import NOT_MEASURED, marked

SYSTEMS = ("shoalfs", "MooseFS", "CephFS")


class Headline(NamedTuple):
    """One row of the README's table. ``row``: how the first cell of its line begins in that table of the pages.
    ``unless``: it is left out if this other table has figures."""

    title: str
    table: str
    row: str
    unless: str = ""


HEADLINES = (
    Headline("reading jobs that are drawn at random, MiB/s", "reads", "a mount"),
    Headline("read a cold epoch of 110 KiB files, files/s", "node", "cold epoch", unless="reads"),
    Headline("write a data set of 110 KiB files, files/s", "node", "write"),
    Headline("load a checkpoint, MiB/s", "node", "load", unless="checkpoints"),
    Headline("save a checkpoint, MiB/s", "node", "save", unless="checkpoints"),
    Headline("load checkpoints with five libraries, MiB/s", "checkpoints", "**load"),
    Headline("save them, MiB/s", "checkpoints", "**save"),
    Headline("ranks on four machines save small checkpoints, shards/s", "ranks", "save small checkpoints"),
    Headline("append to a file and fsync, calls/s", "calls", "append and fsync"),
    Headline("create a file here and read it there, calls/s", "calls", "create here"),
    Headline("append on two machines in turn, calls/s", "calls", "append on two"),
)


def _block(name: str) -> re.Pattern[str]:
    return re.compile(rf"<!-- figures {name} -->\n.*?<!-- end -->", re.DOTALL)


def _machine(block: str) -> str:
    found = re.search(r"<sub>(shoalfs [\d.]+\d).* turns?\. (.*)</sub>", block)
    return f"{found[1]} on {found[2]}"


def _line(block: str, headline: Headline, mark: str) -> str:
    head, *rows = (
        [cell.strip() for cell in line.split("|")[1:-1]] for line in block.splitlines() if line.startswith("| ")
    )
    cells = dict(zip(head, next(row for row in rows if row[0].startswith(headline.row)), strict=True))
    medians = (cells.get(system, "").partition("±")[0] for system in SYSTEMS)
    return f"| {' | '.join([headline.title + mark, *medians])} |"


def updated(readme: str, performance: str) -> str:
    """Return the README with the medians of the pages ``performance``, and the machines that they are of."""
    blocks = {one.table: _block(one.table).search(performance)[0] for one in HEADLINES}
    blocks = {table: block for table, block in blocks.items() if NOT_MEASURED not in block}
    lines = [f"| Higher is better | {' | '.join(SYSTEMS)} |", "|---" * (1 + len(SYSTEMS)) + "|"]
    marks = {machine: "†" * at for at, machine in enumerate(dict.fromkeys(map(_machine, blocks.values())))}
    shown = [one for one in HEADLINES if one.table in blocks and one.unless not in blocks]
    lines += [_line(blocks[one.table], one, marks[_machine(blocks[one.table])]) for one in shown]
    caption = " ".join(mark + machine for machine, mark in marks.items())
    return _block("headlines").sub(
        lambda _: marked("headlines", "\n".join([*lines, "", f"<sub>{caption}</sub>"])), readme
    )
