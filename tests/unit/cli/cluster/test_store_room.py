"""`cluster init` says how many files the disk of the metadata can hold."""

import pytest

from shoalfs.cli.cluster import store_room
from shoalfs.process.config import MdsTable

GIB = 1 << 30


@pytest.mark.parametrize(
    ("free_bytes", "words"),
    [
        (20 * GIB, "/meta has room for 19.5 GiB: about 29,000,000 files, but only 990,000 of 20.0 KiB"),
        (4_000 * GIB, "has room for 922 GiB: about 1,400,000,000 files, but only 47,000,000 of"),
        (GIB // 4, "has room for 0 B: about 0 files"),
    ],
)
def test_room_is_that_of_the_disk_or_the_limit(monkeypatch, free_bytes, words):
    monkeypatch.setattr(store_room, "disk_usage", lambda _: (8_000 * GIB, 0, free_bytes))
    assert words in store_room.describe(MdsTable(data_dir="/meta"))
