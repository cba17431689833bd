"""Each snapshot equals a full copy, under random operations, crashes and orders of removal; then nothing is left."""

import re

import pytest

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.model import extents
from shoalfs.mds.model.history import coverage, kept_rows, recorder, tracking, view
from shoalfs.mds.ops.history import index_names
from shoalfs.mds.query import differences
from sim.broken import Broken
from sim.hunt import replacing, searches_for
from sim.seeds import seeds
from sim.snapshots import mirror_world, snapshot_world


@pytest.mark.parametrize("seed", seeds(6, quick=1, in_ci=3))
def test_snapshots_equal_full_copies(seed, monkeypatch):
    monkeypatch.setattr(view, "_GAP_KEYS_MIN", seed % 3)
    monkeypatch.setattr(coverage, "_CACHED_MAX", (5, 100_000)[seed % 2])
    assert snapshot_world.run(seed).compared


@pytest.mark.parametrize("seed", seeds(12, quick=1, in_ci=4))
def test_differences_equal_those_of_full_copies(seed, monkeypatch):
    monkeypatch.setattr(differences, "_STEP_ITEMS", (1, 3, 128)[seed % 3])
    monkeypatch.setattr(differences, "_EXTENTS_MAX", (1_024, 1_024, 1_024, 1)[seed % 4])
    monkeypatch.setattr(index_names, "INDEXED_TOGETHER_MAX", (2, 500)[seed % 2])
    monkeypatch.setattr(coverage, "_CACHED_MAX", (5, 100_000)[seed // 2 % 2])
    assert mirror_world.run(seed).items


BUGS = {
    "moves are kept only where covered": (recorder, "gains_place", lambda before, after: False, "the nodes differ"),
    "kept extents are not counted": (extents, "count_kept", lambda *_: None, "wrong-chunk-count"),
    "rows are not handed on": (kept_rows, "relabel", lambda txn, *row: kept_rows.drop(txn, *row[:3], 0), "has changed"),
}
"""Each with what it replaces, and the checker's words."""


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_simulation_finds_injected_bug(bug, monkeypatch):
    *patch, words = BUGS[bug]
    monkeypatch.setattr(*patch)
    for seed in range(20):
        try:
            snapshot_world.run(seed)
        except Broken as verdict:
            if re.search(words, str(verdict)):
                return
    pytest.fail(f"no history has ended with {words!r}")


def without_marks(table):
    real = tracking.mark

    def mark(txn, history, key, mask):
        if chr(key[0]) != table:
            real(txn, history, key, mask)

    return replacing(tracking, "mark", mark)


FORGOTTEN = {f"no marks for rows {table}": without_marks(table) for table in "IEX"}


@searches_for(**FORGOTTEN)
@pytest.mark.parametrize("name", FORGOTTEN)
def test_simulation_finds_missing_marks(name, monkeypatch):
    FORGOTTEN[name](monkeypatch)
    with pytest.raises((Broken, DamagedRecord), match=r"wrong|has no name"):
        list(map(mirror_world.run, range(20)))
