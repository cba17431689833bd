"""Quotas and usage as programs and operators meet them. The cluster is of this file alone: quotas of users, and the
mere existence of any, would change what other tests see."""

import errno
import json
import mmap
import os
import random
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import PATIENT, Cluster, require_fuse, shoal
from harness.users import run_as
from harness.waits import sync, wait_until
from shoalfs.mds.leader.quota_leases import TIGHT_BYTES

MIB = 1 << 20


@pytest.fixture(scope="module")
def limited() -> Iterator[Cluster]:
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        yield cluster
        cluster.down()


@pytest.fixture
def top(limited: Cluster) -> Iterator[Path]:
    """An empty directory. Afterwards fsck counts everything again."""
    with limited.unhung():
        directory = Path(tempfile.mkdtemp(dir=limited.point))
        directory.chmod(0o777)
        yield directory
        limited.fsck()
        shutil.rmtree(directory)


def quota(cluster: Cluster, *arguments: object) -> str:
    return cluster.run("quota", *arguments, "--state", cluster.state)


def told(cluster: Cluster, *which: object) -> dict:
    return json.loads(quota(cluster, "get", *which, "-o", "json"))


def usage(path: Path) -> tuple[int, ...]:
    """Bytes, files and directories."""
    return tuple(int(field.partition(b"=")[2]) for field in os.getxattr(path, "system.shoal.usage").split())


def refused():
    return pytest.raises(OSError, match=rf"\[Errno {errno.EDQUOT}\]")


def fill(directory: Path, most: int) -> int:
    """Make small files until one is refused. Returns how many were not."""
    for number in range(most):
        try:
            (directory / f"f{number}").write_bytes(b"%d" % number)
        except OSError as error:
            if error.errno != errno.EDQUOT:
                raise
            return number
    raise AssertionError(f"{most} files were accepted")


@pytest.mark.parametrize("flags", [0, os.O_SYNC])
def test_the_bytes_of_a_refused_write_cannot_be_read(limited, top, flags):
    """The kernel puts them into its pages first, and since Linux 7.3 it leaves them there."""
    quota(limited, "set", top, "--size", "1MiB")
    with os.fdopen(os.open(top / "sparse", os.O_RDWR | os.O_CREAT | flags), "r+b", 0) as file:
        file.truncate(4 * MIB)
        file.write(b"x" * MIB)
        os.fsync(file)
        with mmap.mmap(file.fileno(), 0) as mapped:
            for size in (100, 10_000) * 10:
                assert mapped[2 * MIB : 2 * MIB + size] == bytes(size)
                with refused():
                    os.pwrite(file.fileno(), b"y" * size, 2 * MIB)
                assert mapped[2 * MIB : 2 * MIB + size] == bytes(size)  # which sends no request
                assert os.pread(file.fileno(), size, 2 * MIB) == bytes(size)


def test_the_bytes_of_a_refused_write_are_no_stores_of_a_mapping(limited, top):
    quota(limited, "set", top, "--size", "100MiB")
    with (top / "last").open("w+b", 0) as file:
        file.truncate((16 << 40) - 4_000)
        with mmap.mmap(file.fileno(), 96, offset=(16 << 40) - 4_096) as mapped:
            mapped[:5] = b"store"
            with pytest.raises(OSError, match="too large"):
                os.pwrite(file.fileno(), b"y" * 5_000, (16 << 40) - 4_050)
            mapped.flush()
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), 4_096, (16 << 40) - 4_096) == b"store".ljust(96, b"\0")


def test_a_refused_write_does_not_cost_the_stores_to_other_pages(limited, top):
    quota(limited, "set", top, "--size", "1MiB")
    with (top / "sparse").open("w+b", 0) as file:
        file.truncate(4 * MIB)
        file.write(b"x" * MIB)
        os.fsync(file)
        with mmap.mmap(file.fileno(), 0) as mapped:
            mapped[3 * MIB : 3 * MIB + 5] = b"store"
            with refused():
                os.pwrite(file.fileno(), b"y" * 10_000, 2 * MIB)
            assert os.pread(file.fileno(), 10_000, 2 * MIB) == bytes(10_000)
            assert mapped[3 * MIB : 3 * MIB + 5] == b"store"
            quota(limited, "set", top, "--size", "100MiB")
            mapped.flush()
    kept = (limited.mount("second") / top.name / "sparse").read_bytes()
    limited.umount("second")
    assert kept[3 * MIB : 3 * MIB + 5] == b"store"


@pytest.mark.essential
def test_writer_beyond_the_size_gets_edquot_and_the_file_has_what_fitted(limited, top):
    quota(limited, "set", top, "--size", "10MiB")
    data = random.Random(1).randbytes(30 * MIB)
    with refused():
        (top / "large").write_bytes(data)
    kept = (limited.mount("second") / top.name / "large").read_bytes()
    limited.umount("second")
    assert 6 * MIB <= len(kept) <= 10 * MIB
    assert kept == data[: len(kept)]
    assert usage(top) == (len(kept), 1, 0)
    (top / "large").unlink()
    (top / "next").write_bytes(data[: 10 * MIB])  # at once, and to the last byte
    with open(top / "next", "r+b") as file:
        file.write(data[-5 * MIB :])  # takes no more room
    with refused(), open(top / "next", "ab", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
    assert told(limited, top)["state"] == "full"


def test_small_limit_on_files_is_exact(limited, top):
    quota(limited, "set", top, "--files", "50")
    assert fill(top, 100) == 50
    for make in (lambda: (top / "d").mkdir(), lambda: (top / "l").symlink_to("f0"), lambda: os.mkfifo(top / "p")):
        with refused():
            make()
    quota(limited, "remove", top)
    (top / "d").mkdir()


@pytest.mark.release
def test_files_made_under_a_lease_up_to_the_limit_are_all_there(limited, top):
    """The first files are made by the native extension, which has to stop in time."""
    limit_bytes = TIGHT_BYTES + 4 * MIB
    quota(limited, "set", top, "--size", limit_bytes)
    written = {}
    with refused():
        for number in range(500):
            data = bytes([number % 256]) * (16_384 if number < 300 else MIB)
            (top / f"f{number}").write_bytes(data)
            written[f"f{number}"] = data
    assert limit_bytes - MIB < sum(map(len, written.values())) <= limit_bytes
    there = limited.mount("second") / top.name
    assert [name for name, data in written.items() if (there / name).read_bytes() != data] == []
    limited.umount("second")


def test_df_shows_the_nearest_size_and_the_least_rest(limited, top):
    (top / "inner/deep").mkdir(parents=True)
    quota(limited, "set", top, "--size", "8MiB", "--files", "1k")
    quota(limited, "set", top / "inner", "--size", "6MiB")
    (top / "inner/deep/a").write_bytes(bytes(MIB))
    (top / "b").write_bytes(bytes(4 * MIB))
    assert usage(top) == (5 * MIB, 2, 2)
    shown = ["df", "-B1", "--output=size,used,avail,itotal,iused", top / "inner/deep"]
    row = subprocess.run(shown, capture_output=True, text=True, check=True).stdout.splitlines()[1]
    assert [int(number) for number in row.split()] == [6 * MIB, MIB, 3 * MIB, 1_000, 4]
    with refused(), open(top / "inner/c", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, 4 * MIB)


def test_df_and_fallocate_go_by_the_directory_even_before_its_commit(limited, top):
    limited.run("pool", "create", "single", "--replicas", 1, "--state", limited.state)
    for name in ("single", "small"):
        (top / name).mkdir()
    limited.run("pool", "use", "single", top / "single")
    quota(limited, "set", top / "small", "--size", "1GiB")
    there, doubled = limited.mount("patient", program=(PATIENT,)) / top.name, shutil.disk_usage(top)
    for number in range(30):  # it soon makes them without the leader
        for name in ("single", "small"):
            (there / f"{name}/{number}/deep").mkdir(parents=True)
        assert shutil.disk_usage(there / f"single/{number}/deep").total > 1.5 * doubled.total
        assert shutil.disk_usage(there / f"small/{number}/deep").total == 1024 * MIB
    limited.umount("patient")
    with open(top / "single/file", "wb") as fits, open(top / "file", "wb") as too_large:
        os.posix_fallocate(fits.fileno(), 0, doubled.free * 3 // 2)
        with pytest.raises(OSError, match="No space left"):
            os.posix_fallocate(too_large.fileno(), 0, doubled.free * 3 // 2)


def test_tree_that_is_moved_leaves_both_right_and_is_refused_if_it_does_not_fit(limited, top):
    for name in ("a/tree/sub", "b", "small"):
        (top / name).mkdir(parents=True)
    (top / "a/tree/sub/f").write_bytes(bytes(3 * MIB))
    quota(limited, "set", top / "b", "--size", "4MiB")
    quota(limited, "set", top / "small", "--size", "1MiB")
    (top / "a/tree").rename(top / "b/tree")
    with refused():
        (top / "b/tree").rename(top / "small/tree")
    rows = json.loads(limited.run("du", top / "a", top / "b", f"/{top.name}", "--state", limited.state, "-o", "json"))
    found = [(row["size_bytes"], row["files"], row["directories"]) for row in rows]
    assert found == [(0, 0, 0), (3 * MIB, 1, 2), (3 * MIB, 1, 5)]
    (top / "b").rename(top / "a/renamed")
    listed = {row["name"]: row["used_bytes"] for row in json.loads(quota(limited, "list", "-o", "json"))}
    assert (listed[f"/{top.name}/a/renamed"], listed[f"/{top.name}/small"]) == (3 * MIB, 0)


def test_user_is_limited_everywhere_and_others_are_not(limited, top):
    uid = 61_234
    quota(limited, "set", "--user", uid, "--files", "20")
    here = os.open(top, os.O_RDONLY)  # the directories above the mount are not for other users

    def work() -> list:
        os.fchdir(here)
        os.mkfifo("first")  # the leader makes it, and so knows this user before the mount asks for a lease
        return [1 + fill(Path(), 100), usage(Path())[1]]

    try:
        assert run_as(work, uid, uid) == [20, 20]
    finally:
        os.close(here)
    (top / "of root").touch()
    with refused():
        os.chown(top / "of root", uid, -1)
    assert told(limited, "--user", uid)["used_files"] == told(limited, "--group", uid)["used_files"] == 20
    quota(limited, "remove", "--user", uid)


def test_removed_file_that_stays_open_counts_until_it_is_closed(limited, top):
    quota(limited, "set", top, "--size", "4MiB")
    (top / "f").write_bytes(bytes(3 * MIB))
    with open(top / "f", "rb"):
        (top / "f").unlink()
        wait_until(lambda: usage(top) == (3 * MIB, 1, 0), "the open file counts")
        with refused(), tempfile.TemporaryFile(dir=top) as file:
            file.write(bytes(2 * MIB))
            file.flush()
            os.fsync(file.fileno())
    wait_until(lambda: usage(top) == (0, 0, 0), "the closed files count no more")


def test_set_changes_only_the_limits_that_it_names(limited, top):
    quota(limited, "set", top, "--size", "10TiB", "--files", "50M", "--soft", "8TiB", "--grace", "12h")
    quota(limited, "set", f"/{top.name}", "--files", "none", "--soft-files", "0")
    (top / "f").touch()
    sync(top)
    now = told(limited, top)
    limits = [now[key] for key in ("limit_bytes", "limit_files", "soft_limit_bytes", "grace_ms", "state")]
    assert limits == [10 << 40, None, 8 << 40, 12 * 3_600_000, "grace"]
    quota(limited, "set", top, "--grace", "0")
    with refused():
        (top / "g").touch()
    assert "expired" in quota(limited, "get", top)


def test_set_repeats_the_limits_and_warns_of_what_other_tools_read_differently(limited, top):
    def said(*limits):
        return shoal("quota", "set", top, *limits, "--state", limited.state).stderr

    assert "size 2.0 TiB (soft 1.0 TiB), files 5000, grace 3d;" in said(
        "--size=2T", "--soft=1T", "--files=5k", "--grace=3d"
    )
    assert "warning: --soft-size 500 has no unit, and means 500 B" in said("--soft", "500")
    assert "warning: --files 0 allows nothing" in said("--files", "0")
    assert "size unlimited, files unlimited;" in said("--size=unlimited", "--soft=none", "--files=unlimited")
    assert top.name not in quota(limited, "list")


def test_default_holds_for_a_new_user_who_is_listed_and_finds_their_files(limited, top):
    uid, other = 61_300, 61_301
    here = os.open(top, os.O_RDONLY)

    def work() -> None:
        os.fchdir(here)
        os.makedirs("runs/old")
        Path("runs/old/f").write_bytes(bytes(3 * MIB))
        os.link("runs/old/f", "runs/old/again")
        with refused():
            Path("g").write_bytes(bytes(2 * MIB))
        os.unlink("g")

    quota(limited, "set", "--default-user", "--size", "4MiB")
    try:
        run_as(work, uid, uid)
        (top / "data").mkdir()
        (top / "data/large").write_bytes(bytes(5 * MIB))
        quota(limited, "set", "--user", other, "--size", "unlimited")
        os.chown(top / "data/large", other, other)
        sync(top)
        rows = json.loads(quota(limited, "list", "--users", "--json"))
        found = [(row["id"], row["used_bytes"], row["limit_bytes"], row["is_default"]) for row in rows if row["id"] > 0]
        assert found[:2] == [(other, 5 * MIB, None, False), (uid, 3 * MIB, 4 * MIB, True)]
    finally:
        os.close(here)
        quota(limited, "remove", "--default-user")
        quota(limited, "remove", "--user", other)

    def du(path, *options):
        rows = json.loads(limited.run("du", path, *options, "--state", limited.state, "--json"))
        return [(row["path"].removeprefix(str(path)), row["size_bytes"] // MIB, row["files"]) for row in rows]

    for path in (top, f"shoal://{top.name}"):
        assert du(path, "-h", "-d2", "--sort=size") == [
            ("", 8, 2),
            ("/data", 5, 1),
            ("/runs", 3, 1),
            ("/runs/old", 3, 1),
        ]
        assert du(path, "--user", uid) == [("", 3, 1), ("/runs", 3, 1)]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("quota", "set", "/"), "no limit is given"),
        (("quota", "set", "/", "--size", "much"), "--size: expected a size"),
        (("quota", "set", "/", "--files", "1.5"), "--files: expected a number"),
        (("quota", "set", "/", "--size", "9" * 30), "too large"),
        (("quota", "set", "/", "--size", "1MiB", "--soft", "2MiB"), "cannot be above the hard one"),
        (("quota", "set", "--user", "7", "--grace", "1d"), "--grace needs a limit"),
        (("quota", "set", "--default-user", "--size", "500"), "has no unit, and means 500 B"),
        (("quota", "set", "--default-group", "--files", "0"), "for no limit, use unlimited"),
        (("quota", "set", "--user", "4294967295", "--size", "1G"), "no id"),
        (("quota", "set", "/no/such", "--size", "1"), "No such file"),
        (("quota", "get", "/", "--user", "0"), "name one of"),
        (("quota", "get", "--group", "no such group"), "no such name on this machine"),
        (("quota", "get", "--user", "9999999999"), "no id"),
        (("du", "/no/such"), "No such file"),
    ],
)
def test_mistake_is_one_line(limited, arguments, text):
    done = shoal(*arguments, "--state", limited.state)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert text in done.stderr


def test_frozen_version_counts_as_one_file_and_is_refused_beyond_the_quota(limited, top, tmp_path):
    for number in range(30):
        (tmp_path / str(number)).write_bytes(os.urandom(100_000))
    create = ("dataset", "create", f"/{top.name}:v1", tmp_path, "--state", limited.state)
    quota(limited, "set", top, "--size", "2MiB")
    done = shoal(*create)
    assert (done.returncode, os.listdir(top)) == (1, [])
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"shoal: /{top.name}: the quota")
    quota(limited, "set", top, "--size", "10MiB")
    limited.run(*create)
    wait_until(lambda: usage(top)[1] == 2, "only the image and its tag count", 90)
    assert 3_000_000 < usage(top)[0] < 3_200_000
