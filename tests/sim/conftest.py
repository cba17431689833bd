"""The simulated disks of a test."""

import gc
import shutil
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import pytest

from sim.raft.bounds import small_bounds
from sim.seeds import simulated_disk


@pytest.fixture(autouse=True)
def seldom_collections() -> Iterator[None]:
    """A history makes millions of objects that live for a moment."""
    before = gc.get_threshold()
    gc.set_threshold(100_000, 5, 5)
    yield
    gc.set_threshold(*before)


@pytest.fixture
def directory() -> Iterator[Path]:
    path = simulated_disk()
    with small_bounds():
        yield path
    shutil.rmtree(path)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """How many histories it took to find the planted bugs."""
    counts = [
        value
        for report in terminalreporter.getreports("passed")
        for name, value in report.user_properties
        if name == "histories"
    ]
    if counts:
        terminalreporter.write_line(
            f"{len(counts)} planted bugs found: after {median(counts):g} histories in the median, {max(counts)} at most"
        )
