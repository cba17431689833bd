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


def seeds(count: int, *, quick: int, in_ci: int = 1) -> list:
    """The same as parameters of a test. `./check` runs the first ``quick`` of them, `./check all` the first ``in_ci``,
    and `./check sim` and `./check release` all. Where a seed chooses a variant, ``count`` must reach each variant."""
    assert quick <= in_ci
    return [
        pytest.param(seed, marks=[pytest.mark.long] * (at >= quick) + [pytest.mark.release] * (at >= in_ci))
        for at, seed in enumerate(seed_range(count))
    ]


def simulated_disk() -> Path:
    """A new directory, in memory if there is such a place."""
    shared = Path("/dev/shm")
    return Path(tempfile.mkdtemp(prefix="raft-", dir=shared if shared.is_dir() else None))
