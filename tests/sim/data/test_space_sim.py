"""Nobody's data pays for another's space, in random histories of a small pool."""

import pytest

from sim.data.planted_space import FOUND_BY
from sim.data.space_world import history
from sim.hunt import hunt, searches_for
from sim.seeds import seeds

SEEDS = 100


@pytest.mark.parametrize("seed", seeds(SEEDS, quick=2, in_ci=2))
def test_pool_gives_up_only_what_it_may(seed):
    history(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", sorted(set(FOUND_BY.values())))
def test_histories_that_find_the_planted_bugs_pass_without_them(seed):
    history(seed)


@searches_for(*FOUND_BY)
@pytest.mark.parametrize("plant", FOUND_BY, ids=lambda plant: plant.__name__)
def test_planted_bug_is_found(plant, monkeypatch):
    plant(monkeypatch)
    hunt(plant.__name__, history, SEEDS, FOUND_BY[plant])
