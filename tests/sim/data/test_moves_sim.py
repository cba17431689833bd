"""Files move between pools in random histories, and all promises hold. `test_planted_data.py` plants mistakes."""

from collections import Counter

import pytest

from sim.data.data_moves import history
from sim.data.data_run import POOLS
from sim.seeds import seed_range


@pytest.mark.in_ci("copies")
@pytest.mark.long
@pytest.mark.parametrize("pool", POOLS)
def test_moves_among_writers_and_faults_keep_all_promises(pool: str) -> None:
    met = sum((history(seed, pool).met for seed in seed_range(2)), Counter())
    print(dict(met))
    assert all(met[what] for what in ("replaced", "LayoutConflict", "power cut")), met
