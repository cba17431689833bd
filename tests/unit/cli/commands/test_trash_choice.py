"""Which names a restore takes for one removal, from the records of a real client, for the ways that programs remove."""

import itertools
import os

import pytest

from shoalfs.cli.commands import trash_choice
from shoalfs.cli.commands.trash_choice import Asked, Entry
from shoalfs.fs.vfs import removals
from shoalfs.fs.vfs.removals import Process, Removals
from shoalfs.mds.messages import REPLACEMENT, TrashKind

JOB, OTHER = (Process(number, b"python", False, frozenset({number})) for number in (1, 2))
RM, RM_2, FIND = (Process(n, name, True, frozenset({n})) for n, name in ((3, b"rm"), (4, b"rm"), (5, b"find")))
TREE = ["run", "run/db", "run/sub", "run/sub/data"]


class Tree:
    """Directories, and the trash of what is removed from them. Each call takes a second."""

    def __init__(self):
        self._clock = itertools.count(10**18, 10**9)
        self._removals, self._trash = Removals(self._clock.__next__), []
        self._names = {"": (1, 0, True)}  # the inode, its birth, and whether it is a directory
        self.make("run/", "run/db", "run/sub/", "run/sub/data")

    def make(self, *paths):
        for path in paths:
            self._names[path.rstrip("/")] = (now := next(self._clock)), now, path.endswith("/")

    def list(self, by, directory, *, syncs=False):
        self._removals.listed(self._names[directory][0], by.number, handle=7)
        self._removals.closed(7, was_listing=not syncs)
        return [path for path in self._names if path and os.path.dirname(path) == directory]

    def remove(self, by, *paths):
        for path in paths:
            (ino, born_ns, is_dir), parent = self._names.pop(path), self._names[os.path.dirname(path)][0]
            removal = self._removals.of(parent, by) if isinstance(by, Process) else by
            fields = ino, next(self._clock), parent, (), is_dir, born_ns, removal, TrashKind.INODE
            self._trash.append(Entry(os.fsencode("/" + path), *fields))

    def remove_tree(self, by, top):
        for path in self.list(by, top):
            (self.remove_tree if self._names[path][2] else self.remove)(by, path)
        self.remove(by, top)

    def commit(self, by, directory="run"):
        """As SQLite does."""
        self.make(f"{directory}/journal")
        self.list(by, directory, syncs=True)
        self.remove(by, f"{directory}/journal")

    def entries(self):
        parents = {one.ino: one.parent for one in self._trash}

        def above(ino):
            return (*above(parents[ino]), ino) if ino in parents else ()

        return [one._replace(removed_above=above(one.parent)) for one in self._trash]

    def chosen(self, *ids, takes_all=False, has_since=False):
        found = trash_choice.choose(self.entries(), b"/run", Asked(frozenset(ids), takes_all), has_since=has_since)
        return found and sorted(os.fsdecode(one.path[1:]) for one in found)

    def options(self):
        return [one.options for one in trash_choice.candidates(self.entries())]


@pytest.fixture
def tree():
    return Tree()


@pytest.mark.parametrize("remover", [RM, JOB, OTHER])
def test_journals_and_old_checkpoints_stay_whoever_removes_the_tree(tree, remover):
    tree.list(JOB, "run")
    tree.make("run/step-1/", "run/step-1/weights", "run/step-2")
    tree.remove_tree(JOB, "run/step-1")
    tree.remove(JOB, "run/step-2")
    tree.remove(REPLACEMENT, "run/db")
    tree.make("run/db")
    for directory in ("run", "run/sub"):
        tree.commit(JOB, directory)
    tree.remove_tree(remover, "run")
    assert tree.chosen() == tree.chosen(has_since=True) == TREE
    assert {"run/journal", "run/step-1/weights"} < set(tree.chosen(takes_all=True))


def test_listing_by_another_process_does_not_divide_a_removal(tree):
    tree.list(JOB, "run")
    tree.remove(JOB, "run/db")
    tree.list(OTHER, "run")
    tree.remove_tree(JOB, "run/sub")
    tree.remove(JOB, "run")
    assert tree.chosen() == TREE


def lists_again_after_each_batch(tree):
    tree.list(JOB, "run")
    tree.remove(JOB, "run/db")
    tree.remove_tree(JOB, "run")
    return ["00000001"], True


def is_interrupted_and_repeated(tree):
    tree.list(RM, "run")
    tree.remove(RM, "run/db")
    tree.remove_tree(RM_2, "run")
    return ["rm"], False


def removes_the_files_first(tree):
    tree.remove(RM, "run/db", "run/sub/data")
    tree.remove_tree(FIND, "run")
    return ["00000003", "find"], False


def has_a_helper(tree):
    tree.list(JOB, "run")
    tree.remove(OTHER, "run/db")
    tree.remove_tree(JOB, "run/sub")
    tree.remove(JOB, "run")
    return ["python"], False


def meets_a_running_job(tree):
    tree.list(RM, "run")
    tree.commit(JOB, "run/sub")
    tree.remove_tree(RM, "run/sub")
    tree.remove(RM, "run/db", "run")
    return ["00000003"], False


def knows_the_names_without_a_listing(tree):
    tree.remove(JOB, "run/db", "run/sub/data", "run/sub", "run")
    return ["00000001"], False


def is_of_the_previous_release(tree):
    tree.remove(None, "run/db", "run/sub/data", "run/sub", "run")
    return [], True


@pytest.mark.parametrize(
    "removal",
    [
        lists_again_after_each_batch,
        is_interrupted_and_repeated,
        removes_the_files_first,
        has_a_helper,
        meets_a_running_job,
        knows_the_names_without_a_listing,
        is_of_the_previous_release,
    ],
)
def test_doubt_is_left_to_the_user_who_can_get_the_tree(tree, removal):
    ids, takes_all = removal(tree)
    assert tree.chosen() is None
    assert tree.options()
    assert tree.chosen(*ids, takes_all=takes_all) == TREE


def test_earlier_attempt_is_no_doubt_once_the_tree_has_grown(tree):
    tree.make("run/old.tmp")
    tree.list(FIND, "run")
    tree.remove(FIND, "run/old.tmp")
    tree.make("run/new")
    tree.remove_tree(RM, "run")
    assert tree.chosen() == sorted([*TREE, "run/new"])


@pytest.mark.parametrize("has_since", [False, True])
def test_journal_never_returns_to_a_directory_that_exists(tree, has_since):
    tree.list(JOB, "run")
    tree.commit(JOB)
    assert tree.chosen(has_since=has_since) is None
    tree.remove_tree(RM, "run/sub")
    assert tree.chosen(has_since=has_since) == (None if has_since else TREE[2:])
    tree.commit(JOB)
    assert tree.chosen(has_since=has_since) is None
    assert tree.options() == ["--removal 00000001", "--removal 00000003"]
    assert tree.chosen("rm") == TREE[2:]


def test_trees_of_one_path_by_one_process_are_not_mixed(tree):
    tree.remove_tree(JOB, "run")
    tree.make("run/", "run/second")
    tree.remove_tree(JOB, "run")
    assert tree.chosen() == ["run", "run/second"]


def test_forgotten_listing_is_a_doubt(tree, monkeypatch):
    monkeypatch.setattr(removals, "DIRECTORIES_MAX", 1)
    tree.list(JOB, "run")
    tree.remove_tree(JOB, "run/sub")
    tree.remove(JOB, "run/db", "run")
    assert (tree.chosen(), tree.chosen("00000001")) == (None, TREE)
