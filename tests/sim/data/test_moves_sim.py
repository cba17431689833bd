"""Files move between pools in random histories, and all promises hold. `test_planted_data.py` plants mistakes."""

from collections import Counter

import pytest

from sim.data.data_moves import history
from sim.data.data_run import POOLS
from sim.seeds import SEEDS


@pytest.mark.parametrize("pool", POOLS)
def test_moves_among_writers_and_faults_keep_all_promises(pool: str) -> None:
    met = sum((history(seed, pool).met for seed in SEEDS[: max(2, len(SEEDS) // 6)]), Counter())
    print(dict(met))
    assert all(met[what] for what in ("replaced", "LayoutConflict", "power cut")), met
