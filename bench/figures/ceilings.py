"""Derives the ceilings of docs/reference/scale.md from the table of CPU times in performance.md.

Not for the leader, nor for reading large files: those threads are nearly idle there, so timers make much of their time.
"""

import re
from typing import NamedTuple

from bench.figures.tables import FAILED, NOT_MEASURED, TIMED, marked, two_digits

HEAD = "| Job | One mount | One chunkserver |\n|---|---|---|"


class Unit(NamedTuple):
    name: str
    items: int  # rows of the source that make one: MiB or files
    of_accelerator: float  # what one needs; scale.md has the sources


GIB, FILES = Unit("GiB/s", 1024, 10 / 60), Unit("files/s", 1, 400 / 0.224)
JOBS = {
    "save": ("writing a checkpoint", GIB),
    "epoch": ("an epoch of 110 KiB files, on one mount", FILES),
    "write": ("writing 110 KiB files", FILES),
}


def _block(name: str) -> re.Pattern[str]:
    return re.compile(rf"<!-- figures {name} -->\n.*?<!-- end -->", re.DOTALL)


def _ceiling(cell: str, unit: Unit) -> str:
    """Return the highest rate that a cell's processor time allows.

    The cell has the microseconds of all threads, and in brackets those of Python's.
    """
    if (found := re.search(r"\(([\d,.]+)", cell)) is None:
        return FAILED
    if not (thread_us := float(found[1].replace(",", ""))):
        return "none"
    rate = 1e6 / thread_us / unit.items
    return f"{two_digits(rate)} {unit.name} ({two_digits(rate / unit.of_accelerator)})"


def updated(scale: str, performance: str) -> str:
    """The page ``scale``, with the ceilings that follow from the page ``performance``."""
    lines = (line.strip("| ").split(" | ") for line in _block("times").search(performance)[0].splitlines())
    times = {title: cells for title, *cells in lines}
    rows = [
        f"| {job} | {' | '.join(_ceiling(cell, unit) for cell in times[TIMED[key]][:2])} |"
        for key, (job, unit) in JOBS.items()
        if TIMED[key] in times
    ]
    return _block("ceilings").sub(
        lambda _: marked("ceilings", "\n".join([HEAD, *rows]) if rows else NOT_MEASURED), scale
    )
