"""`shoal trash` with paths inside a mount."""

import json
import os
import shutil

import pytest

from harness.cluster import shoal
from harness.waits import sync
from shoalfs.host import mountinfo


def test_paths_inside_a_mount_are_restored_and_purged(fresh):
    fresh.up()
    state, top = ("--state", fresh.state), fresh.point / "top"
    fresh.run("trash", "retention", "1d", *state)
    top.mkdir()
    for name in "abc":
        (top / name).write_text(name)
        sync(top / name)
        (top / name).unlink()
    top.rmdir()
    sync(fresh.point)
    fresh.run("trash", "purge", top / "c", *state)
    fresh.run("trash", "restore", top / "a", *state)
    fresh.run("trash", "restore", top / "b", "--to", top / "moved", *state)
    assert {path.name: path.read_text() for path in top.iterdir()} == {"a": "a", "moved": "b"}
    assert "has nothing with this path" in shoal("trash", "restore", "/top/c", *state).stderr


def test_path_in_a_mount_of_another_cluster_is_not_taken_for_one_of_the_named_cluster(fresh, mnt):
    fresh.up()
    state = "--state", fresh.state
    fresh.run("trash", "retention", "1d", *state)
    same = fresh.point / mnt.name
    same.write_text("kept")
    sync(same)
    same.unlink()
    sync(fresh.point)
    (node, *_) = mountinfo.mount_of(str(fresh.point), mountinfo.mounts()).mds
    for words in (("purge", "--mds", node), ("restore", "--mds", node), ("purge", *state)):
        assert "another cluster" in shoal("trash", *words, mnt).stderr
    fresh.run("trash", "restore", same, "--mds", node)
    assert same.read_text() == "kept"


def test_purge_refuses_a_path_with_two_meanings(fresh):
    fresh.up()
    state = "--state", fresh.state
    fresh.run("trash", "retention", "1d", *state)
    typed = fresh.point / "f"
    for path in (typed, fresh.point / typed.relative_to("/")):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        sync(path)
        path.unlink()
        sync(path.parent)
    for options in (state, ()):
        assert "and another in the cluster" in shoal("trash", "purge", typed, *options).stderr
    assert len(json.loads(fresh.run("trash", "list", "--json", *state))) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_lost_directory_is_named_as_the_list_shows_it(fresh):
    fresh.up()
    state, top = ("--state", fresh.state), fresh.point / "top"
    fresh.run("trash", "retention", "1d", *state)
    top.mkdir(0o755)
    (top / "result").write_text("kept")
    os.chown(top / "result", 41_000, 41_000)
    shutil.rmtree(top)
    sync(fresh.point)
    fresh.run("trash", "purge", "--all", "--user", "0", *state)
    [row] = json.loads(fresh.run("trash", "list", "--json", *state))
    assert "--to" in shoal("trash", "restore", row["path"], *state).stderr
    fresh.run("trash", "restore", row["path"], "--to", fresh.point / "saved", *state)
    assert (fresh.point / "saved").read_text() == "kept"
