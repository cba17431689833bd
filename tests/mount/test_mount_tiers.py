"""Data moves between pools by hand and by policy, and programs on the mount see nothing of it."""

import json
import os
import subprocess
import time

import pytest

from harness.cluster import Cluster, shoal
from harness.daemons.parts import one_line
from harness.frozen import freeze
from harness.waits import sync, wait_until
from harness.workloads.workload import stored_bytes
from shoalfs.base.limits import CHUNK_BYTES_MAX, MIB

DAY_S = 86_400
BYTES = os.urandom(300_000)


@pytest.fixture(scope="module")
def session_cluster(session_cluster):
    """One of this file alone: a pool cannot be removed, and a second one changes what mounts and status do."""
    if session_cluster is None:
        pytest.skip("a local directory has no pools")
    with Cluster() as cluster:
        cluster.up()
        yield cluster


@pytest.fixture(scope="module")
def cold(session_cluster):
    """A pool on one of the two disks."""
    state = ("--state", session_cluster.state)
    number = json.loads(session_cluster.run("target", "list", "-o", "json", *state))[-1]["id"]
    session_cluster.run("target", "set", number, "--media", "hdd", *state)
    session_cluster.run("pool", "create", "cold", "--replicas", 1, "--media", "hdd", *state)
    (pool,) = [
        pool for pool in json.loads(session_cluster.run("pool", "list", "-o", "json", *state)) if pool["id"] != 1
    ]
    assert (pool["name"], pool["media"]) == ("cold", "hdd")
    return "cold"


def places(cluster, path):
    return {row["pool"]: row["size_bytes"] for row in json.loads(cluster.run("tier", "where", path, "-o", "json"))}


def unused(path, days):
    at = time.time() - days * DAY_S
    os.utime(path, (at, at))
    sync(path)  # policies go by what the leader has


def test_a_file_moves_and_comes_back(cluster, mnt, cold):
    (mnt / "f").write_bytes(BYTES)
    (mnt / "small").write_bytes(b"in the metadata")
    before = (mnt / "f").stat()
    with open(mnt / "f", "rb") as file:
        assert "would move 293 KiB of 1 files" in cluster.run("tier", "move", mnt / "f", cold, "--dry-run")
        assert places(cluster, mnt / "f") == {"default": len(BYTES)}
        cluster.run("tier", "move", mnt, cold, "-r")
        assert places(cluster, mnt) == {"cold": len(BYTES), "metadata": 15}
        assert file.read() == BYTES
    assert stored_bytes(mnt / "f") == BYTES
    after = (mnt / "f").stat()
    assert (after.st_mtime_ns, after.st_ctime_ns, after) == (before.st_mtime_ns, before.st_ctime_ns, before)
    assert "moved 0 B" in cluster.run("tier", "move", mnt, cold, "-r")
    cluster.run("tier", "move", mnt / "f", "default")
    assert places(cluster, mnt / "f") == {"default": len(BYTES)}


@pytest.mark.release
def test_chunk_of_the_largest_size_moves_and_is_compacted_in_its_new_pool(cluster, mnt, cold):
    os.setxattr(mnt, "trusted.shoal.chunk_bytes", b"%d" % CHUNK_BYTES_MAX)
    (path := mnt / "f").write_bytes(content := os.urandom(CHUNK_BYTES_MAX))
    sync(path)
    cluster.run("tier", "move", path, cold)

    def extents():
        return json.loads(cluster.run("info", path, "-o", "json"))["extents"]

    moved = extents()[0]["chunk"]
    os.truncate(path, 12 * MIB)
    wait_until(lambda: extents()[0]["chunk"] != moved, "the rest of the chunk is copied", 60)
    assert places(cluster, path) == {cold: 12 * MIB}
    is_right = stored_bytes(path) == content[: 12 * MIB]
    assert is_right


def test_frozen_version_moves_and_stays_sealed(cluster, mnt, cold):
    (mnt / "f").write_bytes(BYTES)
    version = freeze(cluster, mnt)
    cluster.run("tier", "move", mnt / "set", cold, "-r")
    assert set(places(cluster, mnt / "set")) - {"metadata"} == {cold}
    (mnt / "g").write_bytes(BYTES[1:])
    for one in (version, freeze(cluster, mnt, "v2")):
        cluster.run("dataset", "verify", one, "--state", cluster.state)


@pytest.mark.release
def test_a_policy_moves_what_is_not_used(cluster, mnt, cold):
    for name, days in (("old.tar", 40), ("young.tar", 1), ("old.txt", 40), ("kept.tar", 40), ("used.tar", 40)):
        (mnt / name).write_bytes(BYTES)
        unused(mnt / name, days)
    (mnt / "other").mkdir()
    (mnt / "other" / "old.tar").write_bytes(BYTES)
    unused(mnt / "other" / "old.tar", 40)
    cluster.run(
        "tier", "policy", "set", mnt, "--to", cold, "--after", "30d", "--match", "*.tar", "--promote", "on-read"
    )
    cluster.run("tier", "policy", "set", mnt / "other", "--to", cold, "--after", "50d")
    cluster.run("pin", mnt / "kept.tar")
    assert f"/{mnt.name}/kept.tar" in cluster.run("pin", "--state", cluster.state)
    assert "of 2 files" in cluster.run("tier", "policy", "test", mnt)
    assert places(cluster, mnt) == {"default": 6 * len(BYTES)}
    renamed = mnt.with_name(f"{mnt.name}-renamed")
    mnt.rename(renamed)  # a policy is of the directory, and not of its path
    cluster.run("tier", "run", "--once", renamed)
    renamed.rename(mnt)
    cold_now = [path.name for path in mnt.glob("*.t*") if places(cluster, path) == {"cold": len(BYTES)}]
    assert sorted(cold_now) == ["old.tar", "used.tar"]
    assert (mnt / "used.tar").read_bytes() == BYTES
    unused(mnt / "used.tar", 0)  # reads are told later
    cluster.run("tier", "run", "--once", mnt)
    assert places(cluster, mnt / "used.tar") == {"default": len(BYTES)}
    check = shoal("warmup", mnt, "--check")
    assert (check.returncode, "is cold: 293 KiB of 1 files" in check.stdout) == (1, True)
    listed = mnt / "list"
    listed.write_text(f"{mnt}/old.tar\n")
    cluster.run("warmup", "--from", listed)
    assert shoal("warmup", mnt, "--check").returncode == 0
    rows = json.loads(cluster.run("tier", "policy", "list", mnt, "-o", "json"))
    assert [(row["pool"], row["after_s"], row["promote"]) for row in rows] == [
        ("cold", 30 * DAY_S, True),
        ("cold", 50 * DAY_S, False),
    ]
    cluster.run("unpin", mnt / "kept.tar")
    for directory in (mnt, mnt / "other"):
        cluster.run("tier", "policy", "remove", directory)
    assert json.loads(cluster.run("tier", "policy", "list", mnt, "-o", "json")) == []


def test_nothing_moves_while_enough_is_free(cluster, mnt, cold):
    (mnt / "f").write_bytes(BYTES)
    unused(mnt / "f", 40)
    cluster.run("tier", "policy", "set", mnt, "--to", cold, "--after", "30d", "--keep-free", "1%")
    assert "of 0 files" in cluster.run("tier", "policy", "test", mnt)
    cluster.run("tier", "policy", "remove", mnt)


def where(path):
    return os.getxattr(path, "system.shoal.where").decode()


def test_everybody_can_find_out_where_a_file_is(cluster, mnt, cold):
    for name in ("cold\none", "warm"):
        (mnt / name).write_bytes(BYTES)
    (mnt / "small").write_bytes(b"x")
    cluster.run("tier", "move", mnt / "cold\none", cold)
    assert [where(mnt / name) for name in ("cold\none", "warm", "small")] == ["cold", "default", "metadata"]
    assert os.listxattr(mnt / "warm") == []
    if os.geteuid() == 0:
        mnt.chmod(0o755)
        command = ["getfattr", "--only-values", "-n", "system.shoal.where", "warm"]
        assert subprocess.check_output(command, cwd=mnt, user=4321) == b"default"
    assert cluster.run("tier", "find", mnt, "-0") == f"{mnt}/cold\none\0"
    assert cluster.run("tier", "find", mnt, "--pool", "default") == f"{mnt}/warm\n"
    assert "is warm: 293 KiB of 586 KiB (50 %)" in shoal("warmup", mnt, "--check").stdout
    cluster.run("warmup", mnt)
    assert where(mnt / "cold\none") == "default"


@pytest.mark.release
def test_a_policy_spares_a_writer_obeys_the_pause_and_counts_reads(cluster, mnt, cold):
    file = mnt / "f"
    file.write_bytes(BYTES)
    unused(file, 40)
    cluster.run("tier", "policy", "set", mnt, "--to", cold, "--after", "30d", "--promote", "after 3 reads")
    with open(file, "ab"):
        assert "1 files were skipped" in cluster.run("tier", "run", "--once", mnt)
    cluster.run("tier", "pause", mnt)
    assert "moves are paused" in shoal("tier", "run", "--once", mnt).stderr
    cluster.run("tier", "resume", mnt)
    assert where(file) == "default"

    def is_cold():
        cluster.run("tier", "run", "--once", mnt)
        return where(file) == cold

    wait_until(is_cold, "the leader has heard of the close, and the file has moved")
    reads = []

    def is_back():
        reads.append(file.read_bytes() == BYTES)
        cluster.run("tier", "run", "--once", mnt)
        return where(file) == "default"

    wait_until(is_back, "the file has come back")
    assert reads.count(True) == len(reads) >= 3
    cluster.run("tier", "policy", "remove", mnt)


def test_cost_and_load_are_shown(cluster, mnt, cold):
    state = ("--state", cluster.state)
    cluster.run("pool", "set", cold, "--cost", "4000000 EUR", *state)
    assert "4000000 EUR" in cluster.run("pool", "list", *state)
    assert "4000000 EUR" in shoal("status", *state).stdout

    def has_load():
        (mnt / "f").write_bytes(BYTES)
        return json.loads(shoal("status", "-o", "json", *state).stdout)["pools"][0]["writes_per_s"] > 0

    wait_until(has_load, "writes are seen")
    unused(mnt / "f", 40)
    cluster.run("tier", "policy", "set", mnt, "--to", cold, "--after", "30d")
    said = cluster.run("tier", "policy", "test", mnt, "--list")
    assert said.startswith(f"/{mnt.name}/f\n")
    assert "in pool cold, 1.09 EUR a month" in said
    cluster.run("tier", "policy", "remove", mnt)


def test_mistakes_are_one_clear_line(cluster, mnt, cold, tmp_path):
    (mnt / "f").write_bytes(b"")
    for command, said in (
        (("tier", "move", mnt, cold), "is a directory: use --recursive"),
        (("tier", "move", mnt / "f", "none"), "there is no pool none"),
        (("tier", "move", mnt / "none", cold), "there is no such file or directory"),
        (("tier", "move", tmp_path, cold, "-r"), "not in a mount of shoalfs"),
        (("tier", "pause", "/not-mounted", "--state", cluster.state), "as a path of the cluster: No such file"),
        (("tier", "move", f"shoal://{mnt.name}", cold, "--state", cluster.state), "is a directory: use --recursive"),
        (("unpin", f"/{mnt.name}/f", "--state", cluster.state), "was not pinned"),
        (("tier", "policy", "set", mnt, "--to", "none", "--after", "1d"), "there is no pool none"),
        (("tier", "policy", "set", mnt / "f", "--to", cold, "--after", "1d"), "not a directory: use `shoal tier move`"),
        (("tier", "policy", "set", mnt, "--to", cold, "--after", "soon"), "--after: expected a duration"),
        (("tier", "policy", "remove", mnt), "has no policy"),
        (("unpin", mnt / "f"), "was not pinned"),
        (("tier", "policy", "set", mnt, "--to", cold, "--after", "1d", "--promote", "0"), "'after 3 reads'"),
        (("tier", "find", mnt, "--pool", "none"), "there is no pool none"),
        (("pool", "set", cold, "--cost", "x" * 33, "--state", cluster.state), "a cost label is at most"),
        (("warmup",), "name a PATH"),
    ):
        done = shoal(*command)
        assert said in one_line(done, done.returncode)
        assert done.returncode in (1, 2)


def test_warmup_follows_symlinks(cluster, mnt, cold):
    (mnt / "snapshot").mkdir()
    for name, target in (("a", "../a"), ("b", mnt / "b")):
        (mnt / name).write_bytes(BYTES)
        (mnt / "snapshot" / name).symlink_to(target)
    (mnt / "snapshot/broken").symlink_to("none")
    for words in (("move", mnt / "snapshot", cold, "-r"), ("where", mnt), ("find", mnt)):
        assert "left out 3 symlinks" in shoal("tier", *words).stderr
    assert "its mount has no cache" in shoal("warmup", "--cache", mnt).stderr
    cluster.run("tier", "move", mnt, cold, "-r")
    for name in ("a", "b"):
        os.setxattr(mnt / name, "trusted.shoal.pool", b"default")
    check = shoal("warmup", "--check", mnt / "snapshot")
    assert (check.returncode, "left out 1 symlinks" in check.stderr) == (1, True)
    (mnt / "list").write_text(f"{mnt}/snapshot\r\n", encoding="utf-8-sig")
    cluster.run("warmup", "--from", mnt / "list")
    assert places(cluster, mnt) == {"default": 2 * len(BYTES), "metadata": (mnt / "list").stat().st_size}
