"""Recalls and waits by inode: sums over a time, in bounded memory."""

from shoalfs.mds.locks.contention import CANDIDATES_MAX, PERIOD_MS, Contention
from shoalfs.mds.locks.holdups import Holdups
from shoalfs.mds.messages.insight import CONTENDED_LISTED_MAX, HOLDUPS_KEPT_MS, Contended


def test_counts_are_of_the_time_and_inodes_asked_for_and_expire():
    now_ms = 0
    contention = Contention(lambda: now_ms)
    contention.recalled(7, 3)
    with Holdups(lambda: now_ms, contention.waited).waiting(1, 2, "cache", 7):
        now_ms += 40
    now_ms += 3 * PERIOD_MS
    contention.recalled(8)
    contention.waited(7, 2)
    contention.waited(0, 99)
    assert contention.recent() == [Contended(7, 3, 2, 42), Contended(8, 1, 0, 0)]
    assert contention.recent(PERIOD_MS, {7, 9}) == [Contended(7, 0, 1, 2)]
    now_ms += HOLDUPS_KEPT_MS + PERIOD_MS
    assert contention.recent(2**62) == []


def test_stream_of_other_files_neither_grows_the_table_nor_displaces_a_hot_directory():
    now_ms = 0
    contention = Contention(lambda: now_ms)
    for ino in range(10, 100_010):
        now_ms = ino * 4
        contention.recalled(ino)
        if ino % 50 == 0:
            contention.waited(5, 1)
    kept = sum(len(tallies) for _, tallies in contention._periods)
    assert kept <= CANDIDATES_MAX + HOLDUPS_KEPT_MS // PERIOD_MS * CONTENDED_LISTED_MAX
    first, *others = contention.recent()
    assert (first.ino, len(others)) == (5, CONTENDED_LISTED_MAX - 1)
    assert first.waits >= HOLDUPS_KEPT_MS // 200
