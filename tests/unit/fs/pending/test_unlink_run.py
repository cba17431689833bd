"""Unlinks that enter the list together. Faults: tests/sim/names/step_world.py."""

import os

import pytest

from shoalfs.fs.pending.ownership.predictions import RemovedTrees
from shoalfs.fs.pending.queue import change_queue
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_directory_leases import changes, listed
from unit.fs.pending.test_file_steps import mount, taken  # noqa: F401
from unit.fs.pending.test_local_names import cluster, sync  # noqa: F401
from unit.fs.pending.test_write_leases import counted


def in_one_run(client, directory, *names):
    """Those that it has taken."""
    run = client.vfs.begin_unlinks(ROOT, directory)
    gone = [name for name in names if run.unlink(name)]
    client.vfs.files.forget_removed(*run.end())
    return gone


async def test_run_over_several_batches_is_seen_alike_here_and_elsewhere(cluster, mount, monkeypatch):  # noqa: F811
    one, top = mount
    names = [b"a", b"b", b"c", b"d", b"e"]
    for name in names:
        taken(one, top, name)
    monkeypatch.setattr(m, "STEPS_TOGETHER_MAX", 2)
    assert in_one_run(one, top, *names, b"a", b"missing") == names
    assert [await one.vfs.lookup_or_none(ROOT, top, name) for name in names] == [None] * len(names)
    here = await one.vfs.attributes.getattr(top)
    async with cluster.client() as two:
        there = await two.vfs.attributes.getattr(top)
        assert set(await listed(two, top)).isdisjoint(names)
    assert (here.size_bytes, here.mtime_ns, here.ctime_ns) == (there.size_bytes, there.mtime_ns, there.ctime_ns)
    assert not one.queue.inodes


async def test_run_takes_only_the_last_name_of_a_closed_and_leased_file(cluster, mount):  # noqa: F811
    one, top = mount
    inos = {name: taken(one, top, name) for name in (b"plain", b"open", b"open in C", b"linked", b"recalled")}
    await sync(one)
    async with cluster.client() as two:
        await two.vfs.attributes.getattr(inos[b"recalled"])
        await one.vfs.files.open(ROOT, inos[b"open"], os.O_RDONLY)
        one.vfs.files.native.missed(inos[b"open in C"])
        assert one.compiled.open(inos[b"open in C"])
        await one.vfs.link(ROOT, inos[b"linked"], top, b"second")
        await one.vfs.mkdir(ROOT, top, b"directory", 0o755)
        await one.vfs.create(ROOT, top, b"pending", 0o644, os.O_WRONLY)
        assert in_one_run(one, top, *inos, b"directory", b"pending") == [b"plain"]


async def test_extension_answers_nothing_of_a_removed_file_before_the_run_ends(mount):  # noqa: F811
    one, top = mount
    ino = taken(one, top, b"f")
    await sync(one)
    one.vfs.files.native.missed(ino)
    assert one.compiled.stat(ino)
    run = one.vfs.begin_unlinks(ROOT, top)
    assert run.unlink(b"f")
    assert (one.compiled.stat(ino), one.compiled.open(ino)) == (None, None)
    assert run.end() == [ino]


async def test_full_list_ends_the_run_and_the_next_unlink_waits_for_room(mount, monkeypatch):  # noqa: F811
    one, top = mount
    for name in (b"a", b"b"):
        taken(one, top, name)
    monkeypatch.setattr(change_queue, "STEPS_MAX", 3)
    assert in_one_run(one, top, b"a", b"b") == [b"a"]
    sent = counted(one)
    await one.vfs.unlink(ROOT, top, b"b")
    assert (changes(sent), one.queue.steps) == ([m.Op.STEPS], 1)


async def test_lease_that_a_close_has_ended_is_requested_again(mount):  # noqa: F811
    one, top = mount
    taken(one, top, b"f")
    await sync(one)
    await one.read_file(b"f", top)
    one.directories.changes_per_s = lambda: 100.0
    sent = counted(one)
    await one.vfs.unlink(ROOT, top, b"f")
    assert (sent.count("mds.lease_free"), changes(sent)) == (1, [])


@pytest.mark.parametrize(("later_s", "expected"), [(0.1, [13]), (5.0, [])])
def test_only_the_tree_of_a_removed_directory_is_predicted(later_s, expected):
    trees = RemovedTrees()
    for directory, parent in ((10, 1), (11, 10), (20, 1), (12, 10), (21, 20)):
        assert not trees.listed(directory, parent, 0.0)
    assert not list(trees.take())
    assert trees.removed(11, 0.0)
    assert list(trees.take()) == [10, 12]
    assert not trees.listed(22, 21, later_s)
    assert trees.listed(13, 12, later_s) == bool(expected)
    assert list(trees.take()) == expected
