"""Claims, looks and byte ranges in the simulated world: whatever breaks, the mounts show one directory and one file."""

import pytest

from sim.broken import Broken
from sim.leases.file_world import CAUSES
from sim.seeds import seeds
from sim.shared.planted_sharing import MISTAKES
from sim.shared.shared_worlds import OrderedSharedNameWorld, SharedFileWorld, SharedNameWorld, SharedStepWorld
from sim.world import play, simulate


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_a_shared_directory_is_one_directory_whatever_breaks(seed):
    counts = simulate(SharedNameWorld, seed, 6.0, CAUSES, calm_s=2.0).counts
    assert counts["checked"] > 30, counts


@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_without_faults_its_size_is_exact_and_most_files_are_claimed(seed):
    counts = simulate(SharedNameWorld, seed, 3.0, ()).counts
    assert counts["made here"] > counts["made there"], counts
    assert min(counts[what] for what in ("claimed", "counted", "renamed under a claim", "exists")) > 0, counts
    assert not [what for what in counts if what.startswith("excused") or what.endswith("Error")], counts


@pytest.mark.parametrize("seed", seeds(2, quick=0, in_ci=1))
def test_a_name_has_one_winner_and_the_size_is_exact_while_removals_are_steps(seed):
    counts = simulate(OrderedSharedNameWorld, seed, 3.0, ()).counts
    assert min(counts[what] for what in ("claimed", "counted", "remove", "exists")) > 0, counts
    assert not [what for what in counts if what.startswith("excused") or what.endswith("Error")], counts


@pytest.mark.parametrize("seed", seeds(3, quick=0, in_ci=2))
def test_three_writers_in_one_directory_have_the_trees_of_their_calls_whatever_breaks(seed):
    counts = simulate(SharedStepWorld, seed, 8.0, CAUSES, calm_s=2.0).counts
    assert counts["calls"] > 10, counts


@pytest.mark.long
def test_without_faults_each_kind_of_call_is_a_step_under_a_claim():
    counts = simulate(SharedStepWorld, 1, 5.0, ()).counts
    assert all(counts[f"{call} under a claim"] for call in ("mkdir", "symlink", "create", "link", "remove", "rename"))
    assert not [what for what in +counts if what.startswith("excused") or what.endswith("Error")], counts


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_bytes_of_a_shared_file_are_registers_whatever_breaks(seed):
    counts = simulate(SharedFileWorld, seed, 8.0, CAUSES).counts
    assert counts["under a range"], counts


@pytest.mark.long
@pytest.mark.parametrize("name", MISTAKES)
def test_a_directed_history_passes_and_finds_its_mistake(name, monkeypatch):
    world, history, plant = MISTAKES[name]
    play(world, history)
    plant(monkeypatch)
    with pytest.raises(Broken):
        play(world, history)
