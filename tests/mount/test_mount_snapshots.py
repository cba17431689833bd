"""Snapshots through mounts and commands, as operators and users meet them."""

import errno
import json
import os
import random
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import Cluster, shoal
from harness.commands import run_command
from harness.daemons.stored import describe
from harness.users import NOBODY, run_as
from harness.waits import wait_until
from shoalfs.cli.commands.snapshots.operating import ask, find
from shoalfs.host import snapshot_attribute
from shoalfs.host.connection import ClusterChoice

LARGE = random.Random(1).randbytes(5_000_000)
ACL = bytes.fromhex("0200000001000600ffffffff02000400e803000004000400ffffffff10000400ffffffff20000000ffffffff")


def fill(top: Path) -> None:
    (top / "sub/deep").mkdir(parents=True)
    (top / "small").write_bytes(b"first")
    (top / "sub/large").write_bytes(LARGE)
    (top / "sub/deep/medium").write_bytes(LARGE[:100_000])
    (top / "link").symlink_to("small")
    os.link(top / "sub/deep/medium", top / "sub/again")
    os.setxattr(top / "small", "user.note", b"kept")
    os.setxattr(top / "sub/large", "system.posix_acl_access", ACL)
    os.chown(top / "small", 1234, 5678)


def spoil(top: Path) -> None:
    (top / "small").write_bytes(b"second")
    os.removexattr(top / "small", "user.note")
    with open(top / "sub/large", "r+b") as file:
        file.write(b"x" * 4_500_000)
    shutil.rmtree(top / "sub/deep")
    (top / "link").unlink()
    (top / "new").write_bytes(b"new")


@pytest.fixture
def take(cluster: Cluster, mnt: Path):
    """Takes a snapshot, and returns its name. All are removed afterwards."""
    names = []

    def take(directory: Path = mnt) -> str:
        names.append(f"{mnt.name}-{len(names)}")
        cluster.run("snapshot", "create", directory, names[-1])
        return names[-1]

    yield take
    cluster.fsck()
    listed = json.loads(cluster.run("snapshot", "list", "--json", "--state", cluster.state))["snapshots"]
    if listed:
        cluster.run("snapshot", "remove", *(row["name"] for row in listed), "--state", cluster.state)


def fails(number: int):
    return pytest.raises(OSError, check=lambda error: error.errno == number)


@pytest.mark.essential
def test_snapshot_keeps_tree_and_restore_brings_it_back(cluster: Cluster, mnt: Path, there: Path, take):
    fill(mnt)
    before = describe(mnt)
    assert not (there / ".snapshots").exists()
    assert os.listdir(there)
    name = take()
    spoil(mnt)
    assert ".snapshots" not in os.listdir(there)
    assert os.listdir(there / ".snapshots") == [name]
    assert describe(there / ".snapshots" / name) == before
    assert (mnt / "sub/.snapshots" / name / "large").read_bytes() == LARGE
    assert cluster.run("snapshot", "diff", mnt, name).split("\n")[:-1] == [
        "removed    link", "added      new", "modified   small", "removed    sub/deep/", "modified   sub/large",
    ]  # fmt: skip
    assert "--replace" in shoal("snapshot", "restore", mnt, name).stderr
    cluster.run("snapshot", "restore", mnt, name, "--delete")
    assert describe(there) == before
    assert (
        json.loads(cluster.run("info", mnt / "sub/large", "--json"))["extents"]
        == (json.loads(cluster.run("info", mnt / ".snapshots" / name / "sub/large", "--json"))["extents"])
    )
    cluster.run("snapshot", "remove", name, "--state", cluster.state)
    assert not (there / ".snapshots" / name).exists()


def test_snapshot_has_writes_that_other_mounts_keep(mnt: Path, there: Path, take):
    (there / "log").write_bytes(b"one ")
    (there / "a/b/c").mkdir(parents=True)
    with open(there / "log", "ab", 0) as log, open(there / "a/b/c/open", "wb", 0) as new:
        for number in range(50):
            (there / f"a/b/{number}").write_bytes(b"%d" % number)
        log.write(b"two")
        new.write(LARGE[:300_000])
        name = take()
        log.write(b" three")
        new.write(b"later")
    old = mnt / ".snapshots" / name
    assert (old / "log").read_bytes() == b"one two"
    assert (old / "a/b/c/open").read_bytes() == LARGE[:300_000]
    assert [(old / f"a/b/{number}").read_bytes() for number in range(50)] == [b"%d" % number for number in range(50)]


def test_snapshot_has_writes_to_shared_directories_and_files(mnt: Path, there: Path, take):
    (mnt / "one").write_bytes(bytes(50_000))
    with open(mnt / "one", "r+b", 0) as here, open(there / "one", "r+b", 0) as other:
        for number in range(100):
            ((mnt, there)[number % 2] / str(number)).write_bytes(b"%d" % number)
            os.pwrite((here, other)[number % 2].fileno(), bytes([number]), number)
        old = mnt / ".snapshots" / take()
    assert (old / "one").read_bytes()[:100] == bytes(range(100))
    assert [(old / str(number)).read_bytes() for number in range(100)] == [b"%d" % number for number in range(100)]


def test_snapshot_refuses_changes_and_leaves_scratch_out(cluster: Cluster, mnt: Path, take):
    fill(mnt)
    cluster.run("scratch", "set", mnt / "sub")
    old = mnt / ".snapshots" / take()
    assert os.listdir(old / "sub") == []
    assert (old / "small").read_bytes() == b"first"
    for change in (
        lambda: (old / "small").write_bytes(b"x"),
        lambda: os.close(os.open(old / "small", os.O_WRONLY)),
        lambda: os.truncate(old / "small", 0),
        lambda: (old / "small").chmod(0o600),
        lambda: (old / "small").unlink(),
        lambda: (old / "small").rename(mnt / "moved"),
        lambda: os.setxattr(old / "small", "user.note", b"other"),
        lambda: (old / "new").touch(),
        lambda: (old / "new").mkdir(),
        lambda: (old.parent / "new").mkdir(),
        old.rmdir,
    ):
        with fails(errno.EROFS):
            change()
    with fails(errno.EXDEV):
        os.link(old / "small", mnt / "linked")
    for arguments, words in (
        (("create", mnt, old.name), "exists"),
        (("create", mnt, "a/b"), "letters"),
        (("create", mnt / "sub", "x"), "scratch"),
        (("create", mnt / "small", "x"), "not a directory"),
        (("create", mnt / "missing", "x"), "missing x: No such file"),
        (("create", old, "x"), "in a snapshot"),
        (("remove", "unknown", "--state", cluster.state), "no such snapshot"),
        (("restore", mnt / "never", old.name), "not in snapshot"),
    ):
        done = shoal("snapshot", *arguments)
        assert done.returncode != 0
        assert words in done.stderr


def test_user_reads_only_what_permissions_gave(mnt: Path, take):
    (mnt / "closed/inner").mkdir(parents=True)
    (mnt / "closed").chmod(0o700)
    for name, mode in (("public", 0o644), ("secret", 0o600), ("closed/inner/file", 0o644)):
        (mnt / name).write_bytes(b"old")
        (mnt / name).chmod(mode)
    name = take()
    (mnt / "closed/inner").rename(mnt / "inner")
    assert run_as((mnt / ".snapshots" / name / "public").read_text) == "old"
    root = Path(mnt.parent, ".snapshots/.all", name)
    assert (root / "public").exists()
    for path in (
        mnt / ".snapshots" / name / "secret",
        mnt / ".snapshots" / name / "closed/inner/file",
        root / "public",
    ):
        with pytest.raises(PermissionError):
            run_as(path.read_text, NOBODY)
    assert not (mnt / "inner/.snapshots").exists()


def test_versions_are_listed_and_one_is_restored(cluster: Cluster, mnt: Path, take):
    (mnt / "d").mkdir()
    (mnt / "d/file").write_bytes(LARGE)
    _, second = take(), take(mnt / "d")
    (mnt / "d/file").write_bytes(b"short")
    third = take()
    rows = json.loads(cluster.run("snapshot", "versions", mnt / "d/file", "--json"))
    assert [(row["snapshot"], row["size_bytes"]) for row in rows] == [(second, len(LARGE)), (third, 5)]
    assert Path(rows[0]["path"]).read_bytes() == LARGE
    cluster.run("snapshot", "restore", mnt / "d/file", second, "--to", mnt / "old")
    shutil.rmtree(mnt / "d")
    cluster.run("snapshot", "restore", f"shoal://{mnt.name}/d/file", third, "--state", cluster.state)
    assert ((mnt / "old").read_bytes(), (mnt / "d/file").read_bytes()) == (LARGE, b"short")
    assert (sorted(os.listdir(mnt)), os.listdir(mnt / "d")) == (["d", "old"], ["file"])
    assert shoal("snapshot", "versions", mnt / "old").returncode == 1


def test_snapshot_is_mounted_and_is_a_source(cluster: Cluster, mnt: Path, tmp_path: Path, take):
    fill(mnt)
    before, name = describe(mnt), take()
    spoil(mnt)
    point = cluster.mount("old", f"snapshot={name}")
    assert describe(point) == before
    assert os.statvfs(point).f_flag & os.ST_RDONLY
    cluster.umount("old")
    for client in (shoalfs.connect(state=str(cluster.state), snapshot=name), shoalfs.connect(mnt, snapshot=name)):
        with client:
            assert client.read_many(["small", "sub/large"]) == [b"first", LARGE]
            with fails(errno.EROFS):
                client.write("small", b"x")
    cluster.run("sync", mnt / ".snapshots" / name, tmp_path / "copy", "--owners")
    assert (tmp_path / "copy/sub/large").read_bytes() == LARGE
    cluster.run("sync", mnt / ".snapshots" / name / "sub", mnt / "sub")
    assert (mnt / "sub/large").read_bytes() == LARGE
    version, state = f"/{mnt.name}/set:v1", ("--state", cluster.state)
    cluster.run("dataset", "create", version, mnt / ".snapshots" / name, *state)
    cluster.run("dataset", "export", version, tmp_path / "exported", *state)
    assert (tmp_path / "exported/small").read_bytes() == b"first"


def test_one_directory_is_read_by_two_ways_at_once(mnt: Path, take):
    """With one inode number for both, the kernel would move the directory between its names."""
    fill(mnt)
    name = take()
    script = "import os, sys\nfor _ in range(300): assert open(sys.argv[1], 'rb').read(1)"
    ways = (mnt / ".snapshots" / name / "sub/deep/medium", mnt / "sub/.snapshots" / name / "deep/medium")
    readers = [subprocess.Popen([sys.executable, "-c", script, way]) for way in ways]
    assert [reader.wait() for reader in readers] == [0, 0]


def test_schedule_keeps_the_last_and_reports_a_miss(cluster: Cluster, mnt: Path, take):
    def listed() -> list[str]:
        return sorted(os.listdir(mnt / "d/.snapshots")) if (mnt / "d/.snapshots").exists() else []

    (mnt / "d").mkdir()
    cluster.run("snapshot", "schedule", "set", mnt / "d", "--every", "1s", "--keep", 2)
    try:
        wait_until(lambda: bool(listed()), "the first snapshot")
        first = listed()[0]
        wait_until(lambda: first not in (now := listed()) and len(now) == 2, "the first has expired")
        fewer = shoal("snapshot", "schedule", "set", mnt / "d", "--every", "1s", "--keep", 1)
        assert (fewer.returncode, "snapshots at once" in fewer.stderr) == (2, True), fewer.stderr
        (mnt / "d").rmdir()
        wait_until(lambda: cluster.status()["snapshots"]["missed_schedules"] == 1, "the schedule is missed")
        status = cluster.status()
        assert (status["health"], status["snapshots"]["count"]) == ("degraded", 2)
        assert "the directory was removed" in status["reasons"][0]
    finally:
        cluster.run("snapshot", "schedule", "remove", "d-every-1s", "--state", cluster.state)


@pytest.mark.release
def test_snapshot_survives_kill_disk_loss_and_gc(tmp_path: Path):
    with Cluster("--nodes", "3", "--replicas", "2") as cluster:
        cluster.up()
        state, top = ("--state", cluster.state), cluster.point / "top"
        fill(top)
        before = describe(top)
        cluster.run("snapshot", "create", top, "kept")
        spoil(top)
        shutil.rmtree(top / "sub")
        wait_until(
            lambda: cluster.status()["snapshots"]["held_bytes"] >= len(LARGE), "only the snapshot has the chunks"
        )
        cluster.kill("mount", "mds", "chunkserver")
        cluster.up()
        cluster.run("gc", "now", *state)
        cluster.run("target", "drain", 1, "--wait", *state)
        cluster.kill("chunkserver-1")
        assert describe(top / ".snapshots/kept") == before
        cluster.up()
        cluster.fsck()
        cluster.run("snapshot", "remove", "kept", *state)
        wait_until(lambda: not cluster.status()["snapshots"]["removing"], "it is swept")
        cluster.run("gc", "now", *state)
        wait_until(lambda: not sum(row["chunks"] for row in cluster.status()["targets"][1:]), "all chunks are deleted")
        assert cluster.status()["snapshots"]["held_bytes"] == 0
        cluster.fsck()


def test_mirror_sees_scratch_open_logs_and_differences(cluster: Cluster, mnt: Path, take):
    reach, path = find(str(mnt), ClusterChoice(state=str(cluster.state)))

    async def compared(snapshots, old):
        new = await snapshots.take(path, f"{mnt.name}-{old is None}", mirror="far")
        items = [item async for page in snapshots.differences(old, new) for item in page]
        assert await snapshots.caches(new) == [b"cache"]
        assert (await snapshots.of_mirror("far"))[-1] == new
        return new, {(item.new_names or item.old_names)[0].path: item for item in items}

    for name, options in (("runs", ()), ("cache", ("--evict-above", "1GiB"))):
        (mnt / name).mkdir()
        cluster.run("scratch", "set", mnt / name, *options)
        for number in range(600):
            (mnt / name / str(number)).write_bytes(b"x")
    with open(mnt / "runs/log", "ab", buffering=0) as log:
        log.write(LARGE)
        old, items = ask(reach, "mirror", lambda snapshots: compared(snapshots, None))
        assert len(items) == 604
        log.write(b"more")
        (mnt / "runs/7").unlink()
        (mnt / "runs").rename(mnt / "moved")
        new, items = ask(reach, "mirror", lambda snapshots: compared(snapshots, old))
    assert sorted(items) == [b"", b"moved", b"moved/log", b"runs/7"]
    assert items[b"moved/log"].ranges == ((len(LARGE), len(LARGE) + 4),)
    assert (mnt / ".snapshots" / new.name / "moved/log").read_bytes() == LARGE + b"more"
    assert (mnt / ".snapshots" / old.name / "runs/7").read_bytes() == b"x"


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")
def test_users_take_restore_and_remove_their_own(cluster: Cluster, mnt: Path, take):
    env = {"HOME": str(mnt), "SHOAL_CONFIG_DIR": str(cluster.root / "none")}

    def run(uid, *arguments, code=0):
        done = run_command(("snapshot", *arguments), env=env, uid=uid, cwd=str(mnt), timeout_s=60)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    def names(uid):
        return [row["name"] for row in json.loads(run(uid, "list", "--json"))["snapshots"]]

    mnt.chmod(0o777)
    for uid in (1000, 1001):
        run_as((mnt / str(uid)).mkdir, uid, uid)
        run_as(partial((mnt / f"{uid}/f").write_text, "first"), uid, uid)
        assert f"{uid}/.snapshots/before~{uid}, until " in run(uid, "create", str(uid), "before")
    assert "is not yours" in run(1001, "create", "1000", "other", code=2)
    assert "exists" in run(1000, "create", "1000", "before", code=2)
    assert "no such snapshot" in run(1001, "remove", "before~1000", code=2)
    (mnt / "1000/f").write_text("second")
    run(1000, "restore", "1000/f", "before", "--replace")
    assert (mnt / "1000/f").read_text() == "first"
    (row,) = json.loads(run(1000, "list", "--json"))["snapshots"]
    assert (row["directory"], row["charged_bytes"] >= 5) == (f"/{mnt.name}/1000", True)
    assert "each user can have 4 snapshots" in run(1000, "list")

    cluster.run("trash", "retention", "1h", "--state", cluster.state)
    try:
        run_as(partial(shutil.rmtree, mnt / "1000"), 1000, 1000)
        assert not run_command(("trash", "restore", "1000"), env=env, uid=1000, cwd=str(mnt), timeout_s=60).returncode
    finally:
        cluster.run("trash", "retention", "0", "--yes", "--state", cluster.state)
    assert os.listdir(mnt / "1000/.snapshots") == ["before~1000"]

    cluster.run("snapshot", "create", mnt, "before")
    assert "write before~1000 for yours, or before~" in run(1000, "diff", "1000", "before", code=1)
    assert run(1000, "diff", "1000", "before~") == ""
    run(1000, "remove", "before")
    assert (names(1000), names(1001)) == ([], ["before~1001"])

    assert "for operators" in run(1000, "limits", "--count", "9", code=2)
    limits = partial(cluster.run, "snapshot", "limits", "--state", cluster.state, "--yes")
    limits("--count", "0", "--life", "1s")
    try:
        assert "only operators" in run(1000, "create", "1000", "again", code=2)
        wait_until(lambda: os.listdir(mnt / "1001/.snapshots") == ["before"], "the snapshot has expired")
    finally:
        limits("--count", "4", "--life", "7d")


def test_volume_has_no_snapshots_of_another_with_the_same_user(cluster: Cluster, mnt: Path, take):
    def names(directory, **request):
        listing = snapshot_attribute.ask(str(directory), "snapshot", snapshot_attribute.Request(**request))
        return [one.name.partition("~")[0] for one in listing.snapshots]

    for name in ("ours/kept", "ours/gone", "theirs"):
        (mnt / name).mkdir(parents=True)
    names(mnt / "theirs", take="theirs")
    names(mnt / "ours/kept", take="kept")
    volume = cluster.mount("volume", f"subdir=/{mnt.name}/ours")
    try:
        names(volume / "gone", take="gone")
        (volume / "gone").rmdir()
        assert names(volume, remove=("theirs",)) == ["kept", "gone"]
        assert names(mnt) == ["theirs", "kept", "gone"]
    finally:
        cluster.umount("volume")
