"""Two mounts store to the same pages of mapped files, also in a full pool and on older kernels."""

import pytest

from sim.hunt import hunt, searches_for
from sim.mapped import planted_pages
from sim.mapped.mapped_world import simulate
from sim.seeds import seeds

RARE_SEED = 10
FOUND_BY = {
    planted_pages.a_recall_passes_pages_that_wait_for_room: 0,
    planted_pages.garbage_is_deleted_although_records_need_it: 0,
    planted_pages.a_copy_of_garbage_counts_as_current: 1,
    planted_pages.records_go_while_a_write_waits_in_the_kernel: RARE_SEED,
}
"""CI runs these seeds."""


@pytest.mark.parametrize("seed", seeds(10, quick=0, in_ci=3))
def test_synced_rows_stay(seed):
    world = simulate(seed)
    assert all(world.counts[kind] for kind in ("rounds", "compactions")), world.counts
    assert bool(world.counts["deleted early"]) == world.is_full


@pytest.mark.long
def test_synced_rows_stay_when_pages_are_dropped_before_their_writes():
    assert simulate(RARE_SEED).counts["dropped before its WRITE"]


@searches_for(*FOUND_BY)
@pytest.mark.parametrize("plant", FOUND_BY, ids=lambda plant: plant.__name__)
def test_a_planted_mistake_is_found(plant, monkeypatch):
    plant(monkeypatch)
    hunt(plant.__name__, simulate, 100, FOUND_BY[plant])
