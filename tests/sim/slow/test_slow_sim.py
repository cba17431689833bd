"""Slow is not dead: with slow links and dozens of programs, no timer decides what is lost."""

from functools import partial

import pytest

from sim.broken import Broken
from sim.hunt import searches_for
from sim.seeds import seeds
from sim.slow.crowds import outgrow_a_contended_inode, wait_in_a_crowd
from sim.slow.planted_timeouts import MISTAKES
from sim.slow.session_losses import COMMITS, lose_the_session_at_each_wait
from sim.slow.slow_world import SlowWorld, simulate
from sim.world import play

FAULTS = [("long cut", "leader"), (), ("short cut", "reset"), ("evict", "long cut"), ("leader", "short cut")]
"""Those of each seed."""


@pytest.mark.parametrize("seed", seeds(len(FAULTS), quick=0, in_ci=2))
def test_promises_hold_on_slow_links_whatever_breaks(seed):
    counts = simulate(seed, 8.0, FAULTS[seed % len(FAULTS)]).counts
    assert all(counts[kind] for kind in ("set", "get", "append", "add", "futimens", "fsync")), counts


@pytest.mark.parametrize("is_overwritten", [False, True], ids=["alone", "overwritten"])
@pytest.mark.parametrize("commit", [COMMITS[0], *(pytest.param(one, marks=pytest.mark.long) for one in COMMITS[1:])])
def test_session_that_ends_during_a_commit_neither_confirms_nor_overwrites(commit, is_overwritten):
    play(SlowWorld, partial(lose_the_session_at_each_wait, commit, is_overwritten))


@pytest.mark.long
def test_hundreds_of_calls_that_wait_for_a_dead_mount_delay_no_other():
    play(SlowWorld, wait_in_a_crowd)


def test_file_outgrows_its_inode_while_others_overwrite_it():
    play(SlowWorld, outgrow_a_contended_inode)


@searches_for(*(plant for plant, *_ in MISTAKES.values()))
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(name, monkeypatch):
    plant, history, words = MISTAKES[name]
    plant(monkeypatch)
    with pytest.raises(Broken, match=words):
        for seed in range(10):
            history(seed)
