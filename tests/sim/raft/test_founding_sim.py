"""A group begins once, by all who are to begin it; and what was restored never meets its past."""

from pathlib import Path

import pytest

from sim.raft import founding
from sim.seeds import seeds


@pytest.mark.parametrize("seed", seeds(6, quick=1, in_ci=2))
def test_founders_that_lose_disks_before_meeting_form_one_group(seed: int, directory: Path) -> None:
    founding.before_they_met(seed, directory)


@pytest.mark.parametrize("seed", seeds(6, quick=1, in_ci=2))
def test_nothing_is_founded_beside_a_node_that_has_data(seed: int, directory: Path) -> None:
    founding.beside_data(seed, directory)


@pytest.mark.parametrize("seed", seeds(6, quick=1, in_ci=2))
def test_a_restored_group_does_not_meet_its_past(seed: int, directory: Path) -> None:
    founding.restored(seed, directory)


@pytest.mark.parametrize("seed", seeds(6, quick=1, in_ci=2))
def test_node_that_lost_its_disk_does_not_stay_beside_its_group(seed: int, directory: Path) -> None:
    founding.anew_beside(seed, directory)
