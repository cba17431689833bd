"""Frozen data sets through the command line, the kernel and Python, on a real cluster."""

import errno
import json
import mmap
import os
import pickle  # noqa: TID251 - workers get a data set in this way
import random
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import time
import tomllib
from contextlib import redirect_stderr
from functools import partial
from itertools import count
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import shoal
from harness.frozen import freeze, require_erofs, tree_of
from harness.users import NOBODY, run_as
from harness.waits import wait_until
from shoalfs.__main__ import main
from shoalfs.cli import mount_helper
from shoalfs.datasets import loop_device, mounting
from shoalfs.host import mountinfo, processes
from shoalfs.host.connection import ClusterChoice, call
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.process.progress import Meter


def fill(top):
    for number in range(40):
        (top / f"class {number % 4}").mkdir(exist_ok=True)
        (top / f"class {number % 4}/{number}.jpg").write_bytes(random.Random(number).randbytes(number * 1500))
    (top / "model").write_bytes(random.Random(0).randbytes(5_000_001))
    (top / "model").chmod(0o755)
    (top / "link").symlink_to("class 1/1.jpg")
    os.link(top / "class 2/2.jpg", top / "twin")
    (top / "empty").mkdir()
    return tree_of(top)


@pytest.fixture
def tree(mnt):
    return fill(mnt)


@pytest.fixture
def dataset(cluster):
    return lambda *words: shoal("dataset", *words, "--state", cluster.state)


@pytest.fixture
def point(cluster, mnt):
    require_erofs()
    path = cluster.root / f"frozen-{mnt.name}"
    path.mkdir()
    yield path
    subprocess.run(["umount", "-l", path], capture_output=True)


@pytest.mark.essential
def test_mounted_version_is_the_tree_until_it_is_unmounted(cluster, mnt, tree, dataset, point):
    version = freeze(cluster, mnt)
    subprocess.run(["fsck.erofs", "--extract", mnt / "set/v1"], check=True)
    with pytest.raises(PermissionError):
        (mnt / "set/v1").write_bytes(b"")
    cluster.run("dataset", "mount", version, point, "--state", cluster.state)
    assert {"ro", "nosuid", "nodev"} <= set(mountinfo.mounted_at(str(point), mountinfo.mounts()).options)
    assert dataset("remove", version).returncode == 0
    assert run_as(lambda: tree_of(point) == tree)
    cluster.run("umount", point)
    assert os.listdir(point) == []


def test_read_loads_its_neighbours_and_the_helper_ends_with_the_mount(cluster, mnt, point, monkeypatch):
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 12):
        pytest.skip("NOT TESTED: this kernel's EROFS may have other file handles")

    def cached():
        sizes = subprocess.check_output(["fincore", "-nbo", "RES", *map(str, range(20))], cwd=point).split()
        return list(map(int, sizes))

    for number in range(20):
        (mnt / str(number)).write_bytes(bytes([number]) * 409_600)
    monkeypatch.setattr(mounting, "READ_CACHE_BYTES_DEFAULT", 0)
    words = ["dataset", "mount", freeze(cluster, mnt), str(point), "--state", str(cluster.state)]
    assert run_as(lambda: main(words), 0, 0) == 0
    assert (point / "7").read_bytes() == b"\7" * 409_600
    wait_until(lambda: sum(cached()) >= 2 << 20, "the run is in the page cache")
    assert [bool(size) for size in cached()] == [5 <= number <= 10 for number in range(20)]
    process = cluster.process_at(point)
    subprocess.run(["umount", point], check=True)
    assert processes.wait_end(process, 60), "the helper keeps the image open"


def test_line_of_fstab_mounts_once_and_survives_its_server(cluster, mnt, tree, point):
    source = ",".join(mountinfo.mounted_at(str(cluster.point), mountinfo.mounts()).mds)
    line = [source, str(point), "-o", f"rw,dataset={freeze(cluster, mnt)},noexec,_netdev"]
    for _ in range(2):
        assert not mount_helper.mount(
            line, lambda words: len(cluster.run(*words[:2], "--state", cluster.state, *words[2:]))
        )
    (mounted,) = [one for one in mountinfo.mounts() if one.point == str(point)]
    assert "noexec" in mounted.options
    os.kill(cluster.process_at(point).pid, signal.SIGKILL)
    assert tree_of(point) == tree


def test_kernel_that_mounts_only_devices_gets_a_loop_device(cluster, mnt, tree, point, monkeypatch):
    def older(descriptor, *rest, mount=mounting._mount):
        if rest[-1]:
            return errno.EINVAL
        return errno.ENOTBLK if os.path.isfile(descriptor) else mount(descriptor, *rest)

    monkeypatch.setattr(mounting, "_mount", older)
    words = ["dataset", "mount", freeze(cluster, mnt), str(point), "--state", str(cluster.state)]
    (nodes := cluster.root / "empty-dev").mkdir()  # as in a container that started before there were loop devices
    monkeypatch.setattr(loop_device, "_NODES", str(nodes))
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", nodes], check=True)
    try:
        assert run_as(lambda: main(words), 0, 0) == 0
    finally:
        subprocess.run(["umount", "-l", nodes], check=True)
    assert os.major(point.stat().st_dev) == 7
    assert Path(f"/sys/dev/block/7:{os.minor(point.stat().st_dev)}/loop/dio").read_text() == "1\n"
    assert run_as(lambda: tree_of(point) == tree)


def test_private_files_are_not_mounted_for_all(cluster, mnt, tree, dataset, point):
    (mnt / "model").chmod(0o600)
    version = freeze(cluster, mnt)
    with pytest.raises(PermissionError):
        run_as((mnt / "set/v1").read_bytes)
    assert "not all users may read it" in dataset("mount", version, point).stderr
    assert not os.path.ismount(point)
    point.chmod(0o700)
    assert dataset("mount", version, point / "mine", "--mkdir", "--preload").returncode == 0
    assert (point / "mine/model").read_bytes() == tree[b"model"][1]
    cluster.run("umount", point / "mine")


def test_commands_list_compare_verify_and_export(cluster, mnt, tree, dataset, tmp_path):
    first = freeze(cluster, mnt)
    (mnt / "class 3/3.jpg").write_bytes(b"other")
    (mnt / "twin").rename(mnt / "moved")
    second = freeze(cluster, mnt, "v2")
    listed = json.loads(dataset("list", f"/{mnt.name}/set", "--json").stdout)
    assert [(row["tags"], row["files"]) for row in listed] == [(["v1"], 42), (["v2"], 42)]
    assert listed[1]["new_bytes"] == 4096
    assert listed[0]["digest"] in dataset("show", first).stdout
    subprocess.run(
        ["sha256sum", "-c", "--quiet"], input=dataset("show", second, "--files").stdout, text=True, cwd=mnt, check=True
    )
    assert len(json.loads(dataset("show", second, "--files", "--json").stdout)) == 42
    compared = dataset("diff", first, second)
    assert (compared.returncode, compared.stdout) == (1, "added    moved\nremoved  twin\nchanged  class 3/3.jpg\n")
    assert "all 42 files are intact" in dataset("verify", second).stderr
    for name in ("out", "out.tar"):
        assert dataset("export", first, tmp_path / name).returncode == 0
    subprocess.run(["tar", "xf", "out.tar", "--one-top-level=untarred"], cwd=tmp_path, check=True)
    assert tree_of(tmp_path / "out") == tree_of(tmp_path / "untarred") == tree
    assert "no such version" in dataset("verify", f"{first}0").stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_ordinary_user_freezes_and_reads_through_the_mount(cluster, mnt, tree):
    os.chown(mnt, NOBODY, NOBODY)
    name = f"/{mnt.name}/set:v1"

    def use():
        os.environ["HOME"] = str(cluster.root)
        assert main(["dataset", "create", name, str(mnt)]) == 0
        with shoalfs.open_dataset(name, cluster.point) as version:
            files = pickle.loads(pickle.dumps(version.files("*.jpg")))
            assert files.read(range(40)) == [tree[path.encode()][1] for path in files]
            assert version.read("link", 5, -5) == tree[b"class 1/1.jpg"][1][5:-5]
            with version.open("model") as file:
                file.seek(-10, os.SEEK_END)
                assert file.read(20) == tree[b"model"][1][-10:]
            return version.listdir()

    assert run_as(use) == sorted(path.decode() for path in tree if b"/" not in path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_name_may_be_a_directory_in_a_mount(cluster, mnt, point):
    (mnt / "in").mkdir()
    (mnt / "in/a").write_text("1")
    os.chown(mnt, NOBODY, NOBODY)

    def use():
        os.environ["HOME"] = str(cluster.root)
        os.chdir(mnt)
        assert main(["dataset", "create", f"{mnt}/sets/own:v1", "in"]) == 0
        assert main(["dataset", "tag", "sets/own:v1", "stable"]) == 0
        with shoalfs.open_dataset(f"{mnt}/sets/own:stable") as version:
            return version.read("a").decode()

    assert run_as(use) == "1"
    printed = cluster.run("dataset", "create", f"{mnt}/sets/root:v1", mnt / "in").strip()
    assert printed == f"{mnt}/sets/root@{os.readlink(mnt / 'sets/root/v1').removesuffix('.erofs')}"
    assert not (cluster.point / "tmp").exists()
    for words in (("list", mnt / "sets/root"), ("show", printed), ("verify", printed), ("seal", printed)):
        cluster.run("dataset", *words)
    cluster.run("dataset", "mount", printed, point, "--state", cluster.state)
    assert (point / "a").read_text() == "1"
    cluster.run("umount", point)
    cluster.run("dataset", "remove", printed)
    assert not os.listdir(mnt / "sets/root")


def test_site_serves_a_mirrored_version_without_its_home(cluster, mnt, fresh):
    fresh.up()
    (fresh.point / mnt.name).mkdir()
    tree, version = fill(fresh.point / mnt.name), freeze(fresh, fresh.point / mnt.name)
    (home,) = mountinfo.mounted_at(str(fresh.point), mountinfo.mounts()).mds
    assert "tags: v1" in cluster.run("dataset", "mirror", f"/{mnt.name}/set", "--from", home, "--state", cluster.state)
    fresh.down()
    cluster.run("dataset", "export", version, fresh.root / "out", "--state", cluster.state)
    assert tree_of(fresh.root / "out") == tree


@pytest.mark.release
def test_both_sites_see_the_lag_of_a_mirror_and_its_last_failure(cluster, mnt, fresh):
    def mirror_at(site):
        rows = json.loads(shoal("status", "--json", "--state", site.state).stdout)["mirrors"]
        return next((one for one in rows if one["directory"] == name), {})

    fresh.up()
    (mnt / "in").mkdir()
    (mnt / "in/a").write_text("1")
    name = f"/{mnt.name}/set"
    (home,) = mountinfo.mounted_at(str(cluster.point), mountinfo.mounts()).mds
    words = ("dataset", "mirror", name, "--from", home, "--state", fresh.state, "--every", "1s", "--max-lag", "1h")
    with subprocess.Popen([sys.executable, "-m", "shoalfs", *words]) as copier:
        try:
            wait_until(lambda: all(mirror_at(one).get("failure") for one in (cluster, fresh)), "both see a failure")
            assert "without a whole copy after" in fresh.run("status", "--state", fresh.state)
            cluster.run("dataset", "create", f"{mnt}/set:v1", mnt / "in")
            wait_until(lambda: all(mirror_at(one)["moment_ns"] for one in (cluster, fresh)), "both see a pass")
        finally:
            copier.kill()
    source, copy = mirror_at(cluster), mirror_at(fresh)
    assert [(one["role"], one["failure"], one["late"]) for one in (source, copy)] == [
        ("source", "", False),
        ("copy", "", False),
    ]
    assert source["id"] == copy["id"]
    call(ClusterChoice(state=str(cluster.state)).locate(), forget_mirrors)


async def forget_mirrors(operator):
    for one in (await MirrorClient(operator.leader).all()).mirrors:
        await MirrorClient(operator.leader).forget(one)


def test_mirror_takes_the_name_of_a_cluster_beside_a_directory_of_that_name(cluster, tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    (tmp_path / "shoalfs").mkdir()
    (tmp_path / "shoalfs/home.toml").write_text(f'[mount]\nmds = ["unix:{cluster.state}/sock/mds-1.sock"]\n')
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert (
        "home is also the target" in shoal("dataset", "mirror", "a", "--from", "home", "--state", cluster.state).stderr
    )


@pytest.mark.release
def test_digest_is_the_same_from_any_source(cluster, mnt, tree, dataset, tmp_path):
    (local := tmp_path / "local").mkdir()
    fill(local)
    subprocess.run(
        "tar czf ../a.tgz class* twin; tar cf ../b.tar ./model link empty", shell=True, cwd=local, check=True
    )
    time.sleep(1)  # newer files are read in any case
    name, archives = f"/{mnt.name}/set", [tmp_path / "a.tgz", tmp_path / "b.tar"]
    sources = [[local], [local], [mnt], [f"shoal://{mnt.name}"], archives]
    (printed,) = {dataset("create", f"{name}:v1", *places).stdout for places in sources}
    assert printed.startswith(f"{name}@")
    before = (local / "model").stat()
    (local / "model").write_bytes(bytes(before.st_size))
    os.utime(local / "model", ns=(0, before.st_mtime_ns))
    assert dataset("create", f"{name}:v2", local).returncode == 0
    assert dataset("diff", f"{name}:v1", f"{name}:v2").stdout == "changed  model\n"


def test_bad_archives_make_no_version(mnt, dataset, tmp_path):
    cases = {"../out": tarfile.REGTYPE, "pipe": tarfile.FIFOTYPE, "twin": tarfile.LNKTYPE, "link/in": tarfile.REGTYPE}
    for name, kind in cases.items():
        with tarfile.open(tmp_path / "bad.tar", "w") as archive:
            for path, its_kind in {"link": tarfile.SYMTYPE, name: kind}.items():
                member = tarfile.TarInfo(path)
                member.type, member.linkname = its_kind, "elsewhere"
                archive.addfile(member)
        done = dataset("create", f"/{mnt.name}/set:v1", tmp_path / "bad.tar")
        assert (done.returncode, done.stderr.count("\n")) == (1, 1)
        assert done.stderr.endswith(f": {name.removesuffix('/in')}\n")
    assert os.listdir(mnt / "set") == []


@pytest.mark.skipif(os.geteuid() != 0, reason="the forked process sets its groups")
def test_create_shows_its_progress(cluster, mnt, tree, tmp_path, monkeypatch):
    def create():
        with open(tmp_path / "shown", "w") as shown, redirect_stderr(shown):
            assert main(["dataset", "create", f"/{mnt.name}/set:v1", str(mnt), "--state", str(cluster.state)]) == 0
        return (tmp_path / "shown").read_text()

    monkeypatch.setattr("shoalfs.cli.commands.dataset.Meter", partial(Meter, clock_s=count(step=60).__next__))
    counts = re.findall(r"^freezing: (\d+) files, \d+/s$", run_as(create, 0, 0), re.MULTILINE)
    assert int(counts[0]) < int(counts[-1]) == len(tree)


def test_version_over_a_quota_is_refused_in_one_line(fresh, tmp_path):
    fresh.up()
    (fresh.point / "set").mkdir()
    fresh.run("quota", "set", fresh.point / "set", "--size", "1MiB", "--state", fresh.state)
    (tmp_path / "file").write_bytes(b"x" * (10 << 20))
    done = shoal("dataset", "create", "/set:v1", tmp_path, "--state", fresh.state)
    assert (done.returncode, done.stderr.count("\n")) == (1, 1), done.stderr
    assert "shoal quota" in done.stderr
    assert os.listdir(fresh.point / "set") == []


def test_killed_create_leaves_nothing(fresh):
    fresh.up()
    words, member = ["dataset", "create", "/set:v1", "-", "--state", fresh.state], tarfile.TarInfo("large")
    member.size = 1 << 30
    with subprocess.Popen([sys.executable, "-m", "shoalfs", *words], stdin=subprocess.PIPE) as process:
        process.stdin.write(member.tobuf() + b"x" * (64 << 20))
        process.stdin.flush()
        during = fresh.status()["inodes"]
        process.kill()
    with shoalfs.connect(state=str(fresh.state)) as client:  # it ends the session of the killed one
        assert client.scandir("/set") == []
        wait_until(lambda: fresh.status()["inodes"] == 2 < during, "only the two directories are left", 90)


@pytest.mark.release
def test_version_outlasts_a_restored_dump_and_its_damage_is_named(fresh):
    fresh.up()
    (top := fresh.point / "tree").mkdir()
    tree, version, state = fill(top), freeze(fresh, top), ("--state", fresh.state)
    fresh.run("dump", fresh.root / "dump", *state)
    fresh.down()
    config = fresh.state / "conf/mds-1.toml"
    shutil.rmtree(tomllib.loads(config.read_text())["mds"]["data_dir"])
    fresh.run("load", fresh.root / "dump", "--config", config)
    fresh.up()
    fresh.run("dataset", "verify", version, *state)
    for path in filter(os.path.isfile, (fresh.state / "data").glob("chunkserver-*/**/*")):
        with open(path, "r+b") as file:
            for found in re.finditer(re.escape(tree[b"model"][1][:32]), file.read(64 << 20)):
                os.pwrite(file.fileno(), bytes(32), found.start())
    done = shoal("dataset", "verify", version, *state)
    assert (done.returncode, [line.partition(":")[0] for line in done.stdout.splitlines()]) == (1, ["model"])
    findings = json.loads(shoal("fsck", "--json", "--deep", *state).stdout)["findings"]
    assert f"/tree/set/{os.readlink(top / 'set/v1')}" in {finding.get("path") for finding in findings}


def test_write_that_is_not_committed_is_in_the_next_version(cluster, mnt, tree, dataset):
    first = freeze(cluster, mnt)
    with open(mnt / "class 3/3.jpg", "r+b", buffering=0) as file:
        file.write(b"other")
        (mnt / "model").chmod(0o644)
        second = freeze(cluster, mnt, "v2")
    assert dataset("diff", first, second).stdout == "changed  model\nchanged  class 3/3.jpg\n"
    assert "existed already" in dataset("create", second, mnt, "--full").stderr


@pytest.mark.parametrize(("size", "options"), [(2_000_001, ()), (5_001, ("--o-direct",))])
def test_mounted_version_is_read_with_o_direct(cluster, mnt, point, size, options):
    (mnt / "weights").write_bytes(data := random.Random(1).randbytes(size))
    cluster.run("dataset", "mount", freeze(cluster, mnt), point, *options, "--state", cluster.state)
    with open(os.open(point / "weights", os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, 4 << 20) as aligned:
        assert aligned[: file.readinto(aligned)] == data
    process = cluster.process_at(point)
    cluster.run("umount", point)
    assert processes.wait_end(process, 60), "the loop device keeps the image open"


def test_links_out_of_the_source_are_followed_or_named(mnt, dataset, tmp_path):
    (mnt / "blobs").mkdir()
    (mnt / "blobs/1").write_bytes(b"weights")
    (top := mnt / "snapshot").mkdir()
    (top / "model").symlink_to("../blobs/1")
    (top / "all").symlink_to(mnt / "blobs")
    name = f"/{mnt.name}/snapshot/set"
    refused = dataset("create", f"{name}:v1", top)
    assert (refused.returncode != 0, "--dereference" in refused.stderr, os.listdir(top / "set")) == (True, True, [])
    (top / "config").write_bytes(b"{}")
    (top / "inside").symlink_to("config")
    (top / "indirect").symlink_to("model")
    for done in (dataset("create", f"{name}:v1", top), dataset("verify", f"{name}:v1")):
        assert "3 symlinks lead out of this version or nowhere, such as all" in done.stderr
    assert "symlink" not in dataset("create", f"{name}:v2", top, "--dereference").stderr
    assert dataset("export", f"{name}:v2", tmp_path / "out").returncode == 0
    expected = dict.fromkeys([b"model", b"indirect", b"all/1"], b"weights") | {b"config": b"{}", b"inside": b"{}"}
    assert {path: data for path, (_, data) in tree_of(tmp_path / "out").items()} == expected | {b"all": b""}
    (top / "broken").symlink_to("nothing")
    assert dataset("create", f"{name}:v3", top, "-L").returncode


def test_files_behind_a_link_are_left_out_with_a_warning(cluster, mnt, tree):
    (mnt / "class 1/more").symlink_to("../class 2")
    with shoalfs.open_dataset(freeze(cluster, mnt), cluster.point) as version:
        assert len(version.files("class 2/*.jpg")) == 10
        with pytest.warns(RuntimeWarning, match="'class 1/more' are left out"):
            assert len(version.files("class 1/*.jpg")) == 10


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("user", [0, NOBODY])
def test_restored_version_is_verified_sealed_and_used(cluster, mnt, tree, dataset, tmp_path, user):
    def seal():
        os.environ.update(HOME=str(cluster.root), SHOAL_MOUNT=str(cluster.point))
        return main(["dataset", "seal", version if user else f"/{mnt.name}/set"])

    def attributes():
        found = (mnt / "set/v1").stat()
        return found.st_uid, found.st_gid, found.st_mode, found.st_mtime_ns, sorted(os.listdir(mnt / "set"))

    version = freeze(cluster, mnt)
    shutil.move(mnt / "set", tmp_path)
    shutil.move(tmp_path / "set", mnt)
    subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", mnt / "set"], check=True)
    (mnt / "set/v1").chmod(0o440)
    before = attributes()
    with pytest.raises(OSError, match=r"run `shoal dataset seal`$"):
        shoalfs.open_dataset(version, cluster.point)
    assert "all 42 files are intact" in dataset("verify", version).stderr
    assert run_as(seal, user, user) == 0
    assert attributes() == before
    with shoalfs.open_dataset(version, cluster.point) as opened:
        assert opened.read("model") == tree[b"model"][1]
    assert "was sealed already" in dataset("seal", version).stdout
