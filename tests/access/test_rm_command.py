"""`shoal rm`, as a client of the servers and through a mount."""

import contextlib
import json
import os
import re
import subprocess

import pytest

import shoalfs
from harness.cluster import shoal
from harness.users import NOBODY, run_as
from shoalfs.__main__ import main
from shoalfs.cli.commands import rm
from shoalfs.client.removal import Report, remove
from shoalfs.client.sync_client import run_with

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount, and become another user")


def make(top, files=3):
    """Beside it is a directory to which only a symlink leads."""
    (top / "a/b").mkdir(parents=True)
    (top.parent / "outside/kept").mkdir(parents=True)
    (top / "link").symlink_to("../outside")
    for number in range(files):
        (top / "a" / str(number)).write_bytes(b"data")
    return top


def test_tree_goes_and_what_is_open_or_linked_elsewhere_stays(mnt):
    top = make(mnt / "tree", 1_100)
    os.link(top / "a/1", mnt / "second")
    with open(top / "a/0", "rb") as opened:
        done = shoal("rm", top, "--json")
        assert (done.returncode, done.stderr) == (0, "")
        assert (opened.read(), os.fstat(opened.fileno()).st_nlink) == (b"data", 0)
    assert json.loads(done.stdout) == {"files": 1_101, "directories": 3, "failed": 0}
    assert (top.exists(), (mnt / "second").stat().st_nlink, os.listdir(mnt / "outside")) == (False, 1, ["kept"])


def test_snapshot_and_trash_keep_the_files(fresh):
    fresh.up()
    top = make(fresh.point / "tree")
    fresh.run("trash", "retention", "1d", "--state", fresh.state)
    fresh.run("snapshot", "create", top, "before")
    assert "snapshot cannot be changed" in shoal("rm", top / ".snapshots/before/a").stderr
    fresh.run("rm", "shoal://tree/a", "--state", fresh.state)
    assert (os.listdir(top), (top / ".snapshots/before/a/0").read_bytes()) == (["link"], b"data")
    assert len(json.loads(fresh.run("trash", "list", "-o", "json", "--state", fresh.state))) >= 3
    fresh.fsck()


@as_root
def test_mounts_roots_and_targets_of_symlinks_are_spared(cluster, mnt, tmp_path):
    top = make(mnt / "tree")
    refusals = {top: "is mounted there", f"{top}/a/..": "not removed", tmp_path: "not in a", top / "no": "No such"}
    subprocess.run(["mount", "--bind", top / "a", top / "a/b"], check=True)
    try:
        for path, words in (refusals | {top / "a/b": "is mounted there"}).items():
            done = shoal("rm", path)
            assert (bool(done.returncode), words in done.stderr) == (True, True), done.stderr
    finally:
        subprocess.run(["umount", top / "a/b"], check=True)
    cluster.run("rm", f"{top}/link/")
    assert (os.listdir(top), len(os.listdir(top / "a")), os.listdir(mnt / "outside")) == (["a"], 4, ["kept"])


@as_root
@pytest.mark.parametrize("is_direct", [False, True])
def test_user_removes_only_what_it_may_and_a_second_run_the_rest(mnt, monkeypatch, is_direct):
    monkeypatch.setenv("HOME", "/nonexistent")
    assert main(["rm", "--help"]) == 0  # the user may be unable to import from this checkout
    top = make(mnt / "tree")
    for path in (mnt, top, top / "a/0", top / "a/2", top / "a/b", mnt / "outside"):
        os.chown(path, NOBODY, NOBODY)
    (top / "a").chmod(0o1777)

    def has_failed():
        if not is_direct:
            return run_as(lambda: main(["rm", str(top)]))
        report = Report(lambda count: None, print)
        with shoalfs.connect(mnt) as client:
            run_with(client, lambda direct: remove(direct.as_user(NOBODY, NOBODY), "/tree", report))
        return report.failed

    assert has_failed()
    assert (os.listdir(top), os.listdir(top / "a")) == (["a"], ["1"])
    (top / "a").chmod(0o777)
    assert not has_failed()
    assert (os.listdir(mnt), os.listdir(mnt / "outside")) == (["outside"], ["kept"])


def test_several_paths_as_for_rm(cluster, mnt):
    one, two = make(mnt / "one/tree"), make(mnt / "two/tree")
    (mnt / "file").touch()
    url = f"shoal://{two.relative_to(cluster.point)}"
    arguments = one / "a", one, one, mnt / "gone", url, mnt / "file", "--state", cluster.state
    dry = shoal("rm", "--dry-run", *arguments)
    assert (dry.returncode, dry.stderr.splitlines()[0]) == (1, f"would fail: {mnt}/gone: No such file or directory")
    assert f"{url}: 4 files and 3 directories" in dry.stdout.splitlines()
    for refused in "", f"/{two.relative_to(cluster.point)}", "shoal://", f"{url}/.":
        assert shoal("rm", "-rf", *arguments, refused).returncode == 2
    for options, expected in (["-nf"], (9, 6, 0)), (["-rf"], (9, 6, 0)), (["-f"], (0, 0, 0)):
        assert tuple(json.loads(cluster.run("rm", *options, *arguments, "--json")).values()) == expected
    assert [os.listdir(mnt / name) for name in sorted(os.listdir(mnt))] == [["outside"]] * 2
    assert (shoal("rm").returncode, shoal("rm", "-f").returncode) == (2, 0)


@as_root
@pytest.mark.parametrize("is_direct", [False, True])
def test_only_causes_are_reported_and_a_dry_run_foresees_them(mnt, monkeypatch, is_direct):
    monkeypatch.setenv("HOME", "/nonexistent")
    for name, mode in ("unread", 0o333), ("unwritten", 0o755), ("sticky", 0o1777), ("open", 0o777):
        (mnt / "tree/in" / name).mkdir(parents=True)
        (mnt / "tree/in" / name / "f").touch()
        (mnt / "tree/in" / name).chmod(mode)
    for path in mnt, mnt / "tree", mnt / "tree/in":
        path.chmod(0o777)

    def attempt(is_dry):
        failures = {}
        report = Report(lambda count: None, failures.__setitem__, is_dry)
        with shoalfs.connect(mnt) as client:
            run_with(client, lambda one: remove(one.as_user(NOBODY, NOBODY) if is_direct else one, "/tree", report))
        return report.files, report.directories, {os.fsdecode(path): text for path, text in failures.items()}

    dry, done = (attempt(dry) if is_direct else run_as(lambda dry=dry: attempt(dry)) for dry in (True, False))
    causes = {
        "in/unread": "it cannot be listed: Permission denied",
        "in/unwritten/f": "Permission denied: removing it needs write access to its directory",
        "in/sticky/f": "Operation not permitted",
    }
    assert tuple(dry) == tuple(done) == (1, 1, causes)
    assert sorted(os.listdir(mnt / "tree/in")) == ["sticky", "unread", "unwritten"]


def test_interruption_prints_what_was_removed(mnt, monkeypatch, capfd):
    top = make(mnt / "tree", 600)

    def advance(meter, count):
        if count > 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(rm.Meter, "advance", advance)
    assert main(["rm", str(top)]) == 130
    counted = re.search(r"at least (\d+) files", capfd.readouterr().err)
    assert 1 < int(counted[1]) <= 601 - len(os.listdir(top / "a")) + ("b" in os.listdir(top / "a")) < 601


def test_tree_that_took_the_path_of_the_working_directory_is_spared(mnt, monkeypatch):
    make(mnt / "run/tree")
    monkeypatch.chdir(mnt / "run")
    with shoalfs.connect(mnt) as elsewhere:
        elsewhere.rename("/run", "/run.old")
        elsewhere.makedirs("/run/tree/new")
    main(["rm", "tree"])
    assert os.listdir(mnt / "run/tree") == ["new"]


@as_root
def test_user_who_works_through_the_mount_spares_other_filesystems(mnt, monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")
    top = make(mnt / "tree")
    (mnt / "outside").chmod(0o777)

    def attempt():
        with shoalfs.connect(mnt) as client, pytest.raises(OSError, match="is mounted there"):
            run_with(client, lambda mounted: remove(mounted, "/tree", Report(lambda count: None, print)))

    subprocess.run(["mount", "--bind", mnt / "outside", top / "a/b"], check=True)
    try:
        run_as(attempt)
    finally:
        subprocess.run(["umount", top / "a/b"], check=True)
    assert os.listdir(mnt / "outside") == ["kept"]


@as_root
def test_user_who_works_through_the_mount_is_not_led_to_a_file_of_this_machine(mnt, monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")
    local, inside = mnt / "local", mnt / mnt.relative_to("/") / "local"
    for directory in local, inside:
        (directory / "tree").mkdir(parents=True)
        directory.chmod(0o777)
    (mnt / "link").symlink_to(local)

    def attempt():
        with shoalfs.connect(mnt) as client, contextlib.suppress(OSError):
            run_with(client, lambda mounted: remove(mounted, "/link/tree", Report(lambda count: None, print)))

    run_as(attempt)
    assert os.listdir(local) == ["tree"]
