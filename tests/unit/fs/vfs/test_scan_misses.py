"""Which lookups wait for their directory, and that only hits pay for more of them."""

from shoalfs.base.ids import InodeId
from shoalfs.fs.vfs.scan_misses import CREDIT_FILES_MAX, PAGE_FILES, Rounds, ScanMisses
from shoalfs.mds.messages import Inode


def directory(ino, parent=2):
    return Inode(InodeId(ino), 0o40755, 2, 0, 0, 0, PAGE_FILES, 0, 0, 0, 0, 0, 1, 1, parent=InodeId(parent))


def reading(count):
    """A job has missed one file in each of so many directories."""
    misses = ScanMisses({2: directory(2, 1)}.get, 2, 1.0)
    for ino in range(10, 10 + count):
        misses.directory(ino, 0).all_misses += 1
        misses.tree(directory(ino), 0)
    return misses


def test_a_lookup_waits_in_a_directory_or_tree_that_is_being_read():
    assert reading(1).may_await(directory(10), 0, 1)
    assert not reading(3).may_await(directory(99), 0, 1)
    assert reading(4).may_await(directory(99), 0, 1)
    assert not reading(4).may_await(directory(99, parent=3), 0, 1)
    assert not reading(4).may_await(directory(10), 0, 100), "the job has ended"


def test_reading_one_file_of_each_directory_soon_loads_no_more():
    misses, opens = reading(4), 0
    for ino in range(100, 200):
        opens += misses.may_await(directory(ino), opens, 1)
    assert opens == CREDIT_FILES_MAX // PAGE_FILES
    assert [misses.may_await(directory(ino), opens + 2, 1) for ino in range(3)] == [True, True, False]


def test_a_directory_that_was_loaded_is_not_waited_for_again():
    misses = reading(4)
    misses.find(10).end_pass()
    assert not misses.may_await(directory(10), 0, 1)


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
