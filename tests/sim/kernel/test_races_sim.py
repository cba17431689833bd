"""However the kernel's threads are scheduled, no program sees old or invented data; and planted races are found."""

import re

import pytest

from sim.broken import Broken
from sim.hunt import hunt, searches_for
from sim.kernel.planted_races import MISTAKES
from sim.kernel.race_world import RACES, Call, check_register, simulate_race
from sim.seeds import seeds

PLANTED_SEEDS = 300


@pytest.mark.parametrize("seed", seeds(6, quick=0, in_ci=3))
@pytest.mark.parametrize("race", RACES)
def test_racing_calls_are_linearizable(race: str, seed: int):
    counts = simulate_race(race, seed, is_ordered=seed % 3 != 2).counts
    assert race == "new_files" or counts["checked"] > 20, counts


@searches_for(*(plant for plant, *_ in MISTAKES.values()))
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_race_is_found(name: str):
    """Their first seeds are those of histories in which each close and change of names waits for the leader."""
    plant, race, symptom, first_seed = MISTAKES[name]
    tried = []

    def history(seed: int) -> None:
        tried.append(seed)
        try:
            simulate_race(race, seed, is_ordered=False)
        except Broken as error:
            if re.search(symptom, str(error)):
                raise

    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        hunt(name, history, PLANTED_SEEDS, first_seed)
    simulate_race(race, tried[-1], is_ordered=False)  # it passes without the mistake


@pytest.mark.long
def test_a_follower_needs_and_gets_the_wait_for_its_last_page():
    """Too few histories have this race for the seeds above."""
    test_a_planted_race_is_found("the_file_grows_while_a_reader_has_the_dropped_last_page")


def test_only_the_writing_mount_may_lag_and_only_during_the_call():
    seen = [Call(0, 1, 6, True, "new"), Call(1, 2, 3, False, "new")]
    check_register("r", [*seen, Call(0, 4, 5, False, None)])
    for wrong in (Call(1, 4, 5, False, None), Call(0, 7, 8, False, None), Call(0, 4, 5, False, "invented")):
        with pytest.raises(Broken, match="is no register"):
            check_register("r", [*seen, wrong])
