"""Who holds whom up: sums by pair, bounded in number and in age."""

from shoalfs.mds.locks.holdups import PAIRS_MAX, Holdups
from shoalfs.mds.messages.insight import HOLDUPS_KEPT_MS, Holdup


def test_wait_is_blamed_on_the_last_holder_and_forgotten_later():
    now_ms, holders = 0, [2, 3]
    holdups = Holdups(lambda: now_ms)
    wait = holdups.begin(1, holders, "cache", 7)
    holders.remove(2)
    now_ms = 40
    assert holdups.recent() == [Holdup(1, 3, "cache", 7, 1, 40, is_waiting=True)]
    holdups.end(wait, 3)
    with holdups.waiting(1, 3, "cache", 8):
        now_ms = 50
    assert holdups.recent() == [Holdup(1, 3, "cache", 8, 2, 50, is_waiting=False)]
    now_ms += HOLDUPS_KEPT_MS
    assert holdups.recent() == []


def test_only_the_latest_pairs_are_kept():
    holdups = Holdups(lambda: 0)
    for waiter in range(2 * PAIRS_MAX):
        holdups.end(holdups.begin(waiter, (1,), "lock", 7), 1)
    assert [one.waiter for one in holdups.recent()] == list(range(PAIRS_MAX, 2 * PAIRS_MAX))
