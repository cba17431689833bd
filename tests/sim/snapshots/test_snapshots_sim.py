"""Each snapshot equals a full copy, under random operations, crashes and orders of removal; then nothing is left."""

import pytest

from shoalfs.mds.model import extents
from shoalfs.mds.model.history import coverage, kept_rows, recorder, view
from sim.seeds import seeds
from sim.snapshots import snapshot_world


@pytest.mark.parametrize("seed", seeds(6, quick=1, in_ci=3))
def test_snapshots_equal_full_copies(seed, monkeypatch):
    monkeypatch.setattr(view, "_GAP_KEYS_MIN", seed % 3)
    monkeypatch.setattr(coverage, "_CACHED_MAX", (5, 100_000)[seed % 2])
    assert snapshot_world.run(seed).compared


BUGS = {
    "moves are kept only where covered": (recorder, "gains_place", lambda before, after: False),
    "kept extents are not counted": (extents, "count_kept", lambda *_: None),
    "rows are not handed on": (kept_rows, "relabel", lambda txn, *row: kept_rows.drop(txn, *row[:3], 0)),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_simulation_finds_injected_bug(bug, monkeypatch):
    monkeypatch.setattr(*BUGS[bug])

    def search():
        for seed in range(20):
            snapshot_world.run(seed)

    with pytest.raises(AssertionError):
        search()
