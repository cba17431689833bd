"""Members come and go while everything else goes wrong: the promises of test_raft_sim hold, and nobody is needed
twice."""

from pathlib import Path

import pytest

from sim.raft.members_run import KINDS, history
from sim.seeds import seeds


@pytest.mark.long
@pytest.mark.parametrize("kinds", KINDS)
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_members_come_and_go(seed: int, kinds: str, directory: Path) -> None:
    world, _ = history(seed, directory, KINDS[kinds])
    assert len(world.acknowledged) > 20, "the group hardly ever worked"


@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_from_one_node(seed: int, directory: Path) -> None:
    world, administrator = history(seed, directory, KINDS["calm"], size=1)
    assert administrator.joins >= 1
    assert len(world.promises.members) >= 2


@pytest.mark.long
def test_much_happens(directory: Path) -> None:
    """The histories above are not idle."""
    done = [history(seed, directory / str(seed), KINDS["network"])[1] for seed in range(3)]
    assert sum(each.joins for each in done) >= 2
    assert sum(each.leaves for each in done) >= 2
    assert sum(each.transfers for each in done) >= 2
