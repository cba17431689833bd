"""A mount's process is killed at random points, and its programs notice nothing."""

import pytest

from sim.hunt import hunt, searches_for
from sim.seeds import seeds
from sim.takeovers import planted_takeovers
from sim.takeovers.takeover_world import simulate

FOUND_BY = {
    planted_takeovers.a_close_that_is_committed_in_part_leaves_the_queue: 2,
    planted_takeovers.a_close_is_recorded_only_with_the_next_call: 4,
    planted_takeovers.an_append_that_was_put_off_counts_as_done: 50,
    planted_takeovers.an_open_file_is_reported_only_after_its_removal: 31,
    planted_takeovers.stores_end_at_the_size_of_the_open: 8,
}


@pytest.mark.parametrize("seed", seeds(12, quick=0, in_ci=0))
def test_takeovers_lose_nothing(seed):
    assert simulate(seed).counts["sent again"]


@pytest.mark.long
@pytest.mark.parametrize("seed", sorted(set(FOUND_BY.values())))
def test_histories_that_find_the_planted_bugs_pass_without_them(seed):
    simulate(seed)


@searches_for(*FOUND_BY)
@pytest.mark.parametrize("plant", FOUND_BY, ids=lambda plant: plant.__name__)
def test_planted_bug_is_found(plant, monkeypatch):
    plant(monkeypatch)
    hunt(plant.__name__, simulate, 100, FOUND_BY[plant])
