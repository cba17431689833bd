"""`shoal sync` into a cluster, out of it, and between two."""

import json
import os
import shutil

import pytest

from harness.cluster import shoal
from harness.users import NOBODY, run_as
from harness.workloads.varied_tree import kept, make
from shoalfs.__main__ import main


def changes(*arguments):
    done = shoal("sync", *arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    return tuple(json.loads(done.stdout)[key] for key in ("copied", "updated", "deleted"))


@pytest.mark.essential
def test_tree_goes_in_and_out_and_only_differences_are_copied(cluster, mnt, tmp_path):
    source = make(tmp_path / "source")
    (source / os.fsdecode(b"\xff\n")).touch()
    arguments = (source, f"shoal://{mnt.name}/copy", "--state", cluster.state, "--delete", "--owners", "--verify")
    assert changes(*arguments) == (10, 0, 0)
    assert kept(mnt / "copy") == kept(source)
    (source / "linked").write_bytes(b"other")
    (source / "hole").chmod(0o4700)
    (source / "none").unlink()
    os.truncate(source / "large", 3_000_000)
    assert changes(*arguments) == (3, 1, 1)
    assert changes(mnt / "copy", tmp_path / "back", "--owners") == (9, 0, 0)
    assert kept(tmp_path / "back") == kept(source)
    assert "the source is in it" in shoal("sync", mnt / "copy/a", *arguments[1:]).stderr


def test_tree_goes_to_another_cluster_and_stops_at_its_quotas(mnt, fresh, tmp_path):
    fresh.up()
    assert changes(make(mnt), "shoal://copy", "--state", fresh.state) == (9, 0, 0)
    assert kept(fresh.point / "copy") == kept(mnt)
    for number in range(10):
        (tmp_path / str(number)).write_bytes(b"x" * 50_000)
    (fresh.point / "small").mkdir()
    for account in (["/small"], ["--user", os.getuid()]):
        used = json.loads(fresh.run("quota", "get", *account, "--state", fresh.state, "-o", "json"))["used_bytes"]
        before = len(os.listdir(fresh.point / "small"))
        fresh.run("quota", "set", *account, "--size", used + 120_000, "--state", fresh.state)
        done = shoal("sync", tmp_path, fresh.point / "small")
        assert (done.returncode, "quota" in done.stderr) == (1, True)
        assert [path.stat().st_size for path in (fresh.point / "small").iterdir()] == [50_000] * (before + 2)
        fresh.run("quota", "remove", *account, "--state", fresh.state)
    fresh.fsck()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_ordinary_user_syncs_and_publishes_through_the_mount(mnt, monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")
    os.chown(mnt, NOBODY, NOBODY)
    for command in ("sync", "publish"):
        assert main([command, "--help"]) == 0  # the user may be unable to import from this checkout

    def work():
        arguments = ["sync", str(make(mnt / "source")), str(mnt / "copy"), "--delete"]
        codes = [main(arguments)]
        (mnt / "source/a/b").chmod(0o700)
        shutil.move(mnt / "source/a/b", mnt / "source/a/moved")
        (mnt / "source/a/moved").chmod(0o500)
        for name in ("v0", "v1"):
            codes += [main(arguments), main(["publish", str(mnt / "copy"), str(mnt / name), "--keep", "1"])]
        return codes

    assert run_as(work) == [0] * 5
    assert sorted(os.listdir(mnt)) == [".publish-lock", "latest", "source", "v1"]
    assert kept(mnt / "v1") == kept(mnt / "source")
