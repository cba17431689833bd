"""Which histories are run, and where their files are.

SHOAL_SIM_SEEDS=200 runs the histories up to that seed, of every world, and SHOAL_SIM_FIRST=100 begins elsewhere. A
failure prints the line that repeats it.
"""

import os
import tempfile
from pathlib import Path

import pytest


def seed_range(count: int) -> range:
    """``count`` seeds, unless the environment asks for others."""
    first = int(os.environ.get("SHOAL_SIM_FIRST", "0"))
    return range(first, int(os.environ.get("SHOAL_SIM_SEEDS", first + count)))


def seeds(count: int, *, quick: int) -> list:
    """The same as parameters of a test. `./check` runs the first ``quick`` of them, `./check all` the others, too."""
    chosen = seed_range(count)
    return [*chosen[:quick], *(pytest.param(seed, marks=pytest.mark.long) for seed in chosen[quick:])]


def simulated_disk() -> Path:
    """A new directory, in memory if there is such a place."""
    shared = Path("/dev/shm")
    return Path(tempfile.mkdtemp(prefix="raft-", dir=shared if shared.is_dir() else None))
