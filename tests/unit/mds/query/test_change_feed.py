"""The change feed is bounded, and tells a reader when it has missed something."""

import pytest

from harness.in_process.metadata import Metadata
from shoalfs.base.errors import BadMessage
from shoalfs.mds import messages as m
from shoalfs.mds.query.change_feed import ChangeFeed
from shoalfs.mds.store import keys

BEGINNING = m.FeedCursor(b"feed")


def test_changes_come_in_pages_until_the_oldest_is_dropped():
    md, feed = Metadata(), ChangeFeed(b"feed", kept_max=1_500)
    for cookie in range(1_500):
        feed.written(keys.listing(1, cookie))
        feed.written(keys.COUNTERS)
    first = md.read(feed.after, BEGINNING)
    feed.written(keys.listing(1, 1_500))
    second = md.read(feed.after, first.cursor)
    assert [name.cookie for name in first.names + second.names] == list(range(1_501))
    assert (first.eof, second.eof, second.has_gap) == (False, True, False)
    for cursor in (BEGINNING, m.FeedCursor(b"other", 5), m.FeedCursor(b"feed", 1_502), m.FeedCursor(b"feed", -1)):
        assert md.read(feed.after, cursor) == m.Changes(second.cursor, has_gap=True)


def test_too_many_reads_are_dropped_without_a_gap():
    feed = ChangeFeed(b"feed", kept_max=2)
    feed.read((5, 6, 7))
    with pytest.raises(BadMessage):
        feed.read((8, 1 << 63))
    assert Metadata().read(feed.after, BEGINNING) == m.Changes(m.FeedCursor(b"feed", 0, 3), reads=(6, 7))
