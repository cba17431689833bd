"""How old a follower's store is."""

from math import inf

from shoalfs.mds.raft.freshness import Freshness


def test_a_follower_that_applies_nothing_ages_although_it_hears_the_leader():
    freshness = Freshness()
    assert freshness.complete_at(5) == -inf
    for now, commit_index in enumerate((5, 5, 6, 7, 7)):
        freshness.heard(commit_index, 5, now)
    assert [freshness.complete_at(applied) for applied in (5, 6, 7)] == [1, 2, 4]


def test_a_follower_that_is_always_a_little_behind_stays_fresh():
    freshness, lag = Freshness(), 3
    for now in range(100):
        freshness.heard(now, now - lag, now)
        assert now < lag or lag <= now - freshness.complete_at(now - lag) <= 2 * lag
