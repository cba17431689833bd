"""One way of showing sizes and times, chosen by the unit at the end of a key."""

import pytest

from shoalfs.cli.readable import ago, cell


@pytest.mark.parametrize(
    ("key", "value", "shown"),
    [
        ("used_bytes", 1536, "1.5 KiB"),
        ("bytes", 0, "0 B"),
        ("seen_ms_ago", 640, "0.6 s ago"),
        ("lease_ms", 340, "340 ms"),
        ("finished_ns", 0, "never"),
        ("fill_percent", 12.5, "12.5 %"),
        ("paused", False, "no"),
        ("states", {"up": 2, "down": 1}, "2 up, 1 down"),
        ("rack", "", "-"),
        ("lag", None, "-"),
        ("lag", 0, "0"),
        ("address", "tcp:a:1", "tcp:a:1"),
    ],
)
def test_a_cell_is_shown_by_its_unit(key, value, shown):
    assert cell(key, value) == shown


@pytest.mark.parametrize(("ms", "shown"), [(9_999, "10.0 s ago"), (10_000, "10 s ago"), (864_000_000, "10 days ago")])
def test_how_long_ago(ms, shown):
    assert ago(ms) == shown
