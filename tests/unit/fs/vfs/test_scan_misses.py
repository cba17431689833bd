"""What the misses pay for."""

import pytest

from shoalfs.fs.vfs.scan_misses import Directory, Rounds


@pytest.mark.parametrize(
    ("page_files", "inline_bytes", "misses"), [(1_024, 0, 32), (1_024, 4_096, 91), (1_024, 20_000, 264), (5, 0, 2)]
)
def test_a_page_is_due_when_the_misses_have_cost_as_much(page_files, inline_bytes, misses):
    directory = Directory(2, 0)
    while not directory.is_due(page_files):
        directory.pay(32, inline_bytes)
    assert directory.misses == misses


def test_a_directory_that_keeps_missing_is_loaded_less_and_less_often():
    directory, loads = Directory(2, 0), 0
    for _ in range(1_000):
        directory.pay(256, 0)
        if directory.is_due(20):
            directory.rewind()
            loads += 1
    assert loads == 8


def test_directories_of_a_large_epoch_are_not_idle_after_a_minute():
    rounds, million_files = Rounds(), 375_000_000
    for minute in (1, 2, 3):
        rounds.advance(5_000 * minute, million_files, 60.0 * minute)
    assert rounds.last_began_s < 0
    rounds.advance(40_000, million_files, 240.0)
    rounds.advance(80_000, million_files, 300.0)
    assert rounds.last_began_s == 240.0
    rounds.advance(80_000, million_files, 360.0)
    assert rounds.last_began_s == 360.0, "the job has ended"
