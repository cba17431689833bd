"""When an inode becomes contended, and when that ends."""

import pytest

from shoalfs.mds.leases import conflicts as module
from shoalfs.mds.leases.conflicts import CHANGES_MAX, READS_MAX, STEPS_PER_CHANGE, Conflicts

INO, A, B = 5, 1, 2


@pytest.fixture
def contended():
    conflicts = Conflicts()
    conflicts.recalled_write(INO, A)
    conflicts.recalled_caches(INO, B, for_lease=True)
    assert not conflicts.is_contended(INO), "one handover is one conflict"
    conflicts.recalled_write(INO, B)
    assert conflicts.is_contended(INO)
    return conflicts


def test_the_reads_of_one_session_end_it_and_those_of_a_crowd_do_not(contended):
    for session in range(4 * READS_MAX):
        contended.read(INO, session)
    for _ in range(3):
        contended.changed(INO, A)
        contended.read(INO, B, READS_MAX - 2)
    assert contended.is_contended(INO)
    contended.read(INO, B)
    assert not contended.is_contended(INO)


@pytest.mark.parametrize(("steps", "stays"), [(STEPS_PER_CHANGE, True), (2 * STEPS_PER_CHANGE, False)])
def test_steps_end_it_if_they_outweigh_the_changes(contended, steps, stays):
    for _ in range(READS_MAX // STEPS_PER_CHANGE):
        contended.changed(INO, A)
        for _ in range(steps):
            contended.stepped(INO, B)
    assert contended.is_contended(INO) == stays


@pytest.mark.parametrize(("writers", "tolerated"), [((A,), READS_MAX), ((A, 3), CHANGES_MAX)])
def test_after_a_reader_has_ended_it_many_conflicts_are_needed(contended, writers, tolerated):
    contended.changed(INO, A)
    for _ in range(READS_MAX):
        contended.stepped(INO, B)
    count = 0
    while not contended.is_contended(INO):
        contended.add(INO, writers[count % len(writers)])
        count += 1
    assert tolerated < count <= tolerated + 3


@pytest.mark.parametrize(("other", "stays"), [("changes", True), ("reads", True), ("polls", False), ("idles", False)])
def test_one_writer_ends_it_unless_another_session_needs_its_changes(contended, other, stays):
    for _ in range(CHANGES_MAX):
        contended.changed(INO, A)
        if other == "changes":
            contended.changed(INO, B)
        elif other != "idles":
            contended.read(INO, B, is_poll=other == "polls")
    assert contended.is_contended(INO) == stays


def test_a_writer_that_renames_each_file_for_a_reader_stays_contended(contended):
    for _ in range(4 * CHANGES_MAX):
        contended.changed(INO, A, 2)
        contended.read(INO, B)
        assert contended.is_contended(INO)


def test_recalls_from_an_idle_session_count_little_but_do_not_go_on_for_ever():
    conflicts, states = Conflicts(), []
    for _ in range(CHANGES_MAX):
        conflicts.recalled_caches(INO, A)
        conflicts.changed(INO, A)
        states.append(conflicts.is_contended(INO))
    assert states == [False] * (CHANGES_MAX - 1) + [True]


def test_a_few_new_files_do_not_take_a_large_directory_from_its_readers():
    conflicts, states = Conflicts(), []
    for _ in range(READS_MAX):
        conflicts.read(INO, B, is_poll=True)
        conflicts.recalled_caches(INO, A, entries=100_000)
        conflicts.changed(INO, A)
        states.append(conflicts.is_contended(INO))
    assert states == [False] * (READS_MAX - 1) + [True]


def test_the_oldest_inode_is_forgotten_at_the_bound(monkeypatch):
    monkeypatch.setattr(module, "INODES_MAX", 2)
    conflicts = Conflicts((calm := []).append)
    for ino in (1, 2, 1, 3):
        conflicts.add(ino, A)
    assert calm == [2]
