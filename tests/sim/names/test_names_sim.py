"""Directories that one mount writes to alone, in the simulated world: whatever breaks, what all mounts see of names is
what one directory could have done; and planted mistakes are found."""

from collections import Counter

import pytest

from sim.broken import Broken
from sim.hunt import hunt, searches_for
from sim.leases.file_world import CAUSES
from sim.names.directed_names import DIRECTED, WORLDS
from sim.names.name_histories import NameCall, check_names
from sim.names.name_world import NameWorld, OrderedNameWorld
from sim.names.planted_names import MISTAKES
from sim.seeds import seeds
from sim.world import play, simulate

SECONDS = 12.0
PLANTED_SECONDS = 8.0
PLANTED_SEEDS = 60
FOUND_BY = {
    "the_compiled_part_is_not_told_of_names_that_are_there": 4,
    "times_are_told_before_the_commit_that_sets_them": 14,
}


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_names_are_those_of_one_directory_whatever_breaks(seed: int):
    counts = simulate(NameWorld, seed, SECONDS, CAUSES).counts
    assert counts["checked"] > 30, counts
    excused = sum(count for what, count in counts.items() if what.startswith("excused"))
    assert excused <= 2 + counts["make"] / 4, counts


@pytest.mark.release
def test_without_faults_nothing_fails_and_many_creates_are_local():
    counts = sum((simulate(NameWorld, seed, SECONDS, ()).counts for seed in range(1, 4)), Counter())
    told = {
        "made here",
        "made by the native extension",
        "made there",
        "synced",
        "filled",
        "looked at twice",
        "checked",
        "make",
        "exists",
        "remove",
        "absent",
        "see",
    }
    assert set(counts) <= told, counts
    assert counts["made here"] > 6, counts
    assert counts["made by the native extension"] > 3, counts


@pytest.mark.parametrize("seed", seeds(2, quick=1, in_ci=2))
@pytest.mark.long
def test_names_are_those_of_one_directory_where_removals_are_steps(seed: int):
    world = simulate(OrderedNameWorld, seed, SECONDS, ("reset",) if seed % 2 else ())
    assert world.counts["checked"] > 30, world.counts


@pytest.mark.parametrize("seed", seeds(2, quick=1))
@pytest.mark.parametrize("name", DIRECTED)
@pytest.mark.long
def test_a_directed_history_passes_and_finds_its_mistake(name: str, seed: int, monkeypatch: pytest.MonkeyPatch):
    world = WORLDS.get(DIRECTED[name], NameWorld)
    play(world, DIRECTED[name], seed)
    MISTAKES[name](monkeypatch)
    with pytest.raises(Broken):
        play(world, DIRECTED[name], seed)


@searches_for(**MISTAKES)
@pytest.mark.parametrize("name", [name for name in MISTAKES if name not in DIRECTED])
def test_a_planted_mistake_is_found(name: str, monkeypatch: pytest.MonkeyPatch):
    MISTAKES[name](monkeypatch)

    def history(seed: int) -> None:
        simulate(NameWorld, seed, PLANTED_SECONDS, CAUSES if seed % 2 else (), calm_s=1.5)

    hunt(name, history, PLANTED_SEEDS, FOUND_BY.get(name, 0))


# --- the checker -----------------------------------------------------------------------------------------------------


def call(mount, kind, began, ended, ino=None, **more):
    return NameCall(mount, mount, "a", kind, began, ended, ino, **more)


def test_two_that_make_the_same_name_are_found():
    calls = [call(1, "make", 1, 2, 7), call(2, "make", 3, 4, 8)]
    with pytest.raises(Broken):
        check_names(calls)
    assert check_names([*calls, call(3, "remove", 1, 4)]) == 3


def test_a_file_that_is_not_seen_is_found():
    made = call(1, "make", 1, 2, 7)
    with pytest.raises(Broken):
        check_names([made, call(2, "see", 3, 4, None)])
    assert check_names([made, call(2, "see", 1.5, 4, None), call(2, "see", 5, 6, 7)])


def test_create_without_an_answer_may_have_made_what_is_removed():
    lost = call(1, "make", 1, float("inf"))
    assert check_names([lost, call(2, "remove", 5, 6), call(2, "see", 7, 8, None)])
    with pytest.raises(Broken):
        check_names([call(1, "make", 7, float("inf")), call(2, "remove", 5, 6)])
    with pytest.raises(Broken):
        check_names([lost, call(2, "remove", 5, 6), call(2, "remove", 7, 8)])


def test_what_is_lost_with_a_session_is_excused_to_it_alone():
    lost = call(1, "make", 1, 2, 7, excused="session ended")
    assert check_names([lost, call(1, "see", 3, 4, 7), call(2, "see", 5, 6, None)])
    with pytest.raises(Broken):
        check_names([lost, call(2, "see", 3, 4, 7), call(2, "see", 5, 6, None)])


def test_what_nobody_made_is_found():
    with pytest.raises(Broken, match="nobody made"):
        check_names([call(2, "see", 3, 4, 7)])
    assert check_names([call(1, "make", 1, float("inf")), call(2, "see", 3, 4, 7)])
