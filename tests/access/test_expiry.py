"""Unused files and expiring directories, as an operator, a user and a Slurm prolog meet them."""

import errno
import itertools
import json
import mmap
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import Cluster, shoal
from harness.users import run_as
from harness.waits import wait_until
from shoalfs.__main__ import main
from shoalfs.host import mount_attributes
from shoalfs.mds.messages import AccountStatus, Limits

USER, DAY_S = 41_000, 86_400

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


def as_user(*arguments, uid=USER):
    """Run a command without access to the cluster's state. Returns the exit code, stdout and stderr."""

    def run():
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            with redirect_stdout(out), redirect_stderr(err):
                code = main([*map(str, arguments)])
            out.seek(0), err.seek(0)
            return code or 0, out.read(), err.read()

    return run_as(run, uid, uid, ())


def make(path: Path, size_bytes: int, days: int = 0, uid: int = USER) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"x" * size_bytes)
    os.chown(path, uid, uid)
    os.utime(path, (time.time() - days * DAY_S,) * 2)
    return path


def test_du_shows_unused_files_by_user_and_names_the_reads_that_it_misses(cluster, mnt):
    for name, size_bytes, days, uid in (
        ("a/1", 10, 91, USER),
        ("a/2", 20, 200, 0),
        ("a/3", 40, 89, 0),
        ("b/4", 80, 0, 0),
    ):
        make(mnt / name, size_bytes, days, uid)
    os.utime(make(mnt / "b/written", 160), (0, time.time()))
    (mnt / "b/link").symlink_to("4")
    os.utime(mnt / "b/link", (0, 0), follow_symlinks=False)
    code, out, err = as_user("du", "--unused", "90d", mnt, "--json")
    found = [(row["path"], row["uid"], row["size_bytes"], row["files"]) for row in json.loads(out)]
    expected = [(str(at), *rest, 1) for rest in ((0, 20), (USER, 10)) for at in (mnt, mnt / "a")]
    assert (code, found) == (0, expected)
    assert "noatime" in err
    rows = json.loads(as_user("du", "--unused", "90d", "--mine", "-s", mnt, "--json")[1])
    assert [row["size_bytes"] for row in rows] == [10]


@pytest.mark.release
def test_unused_files_expire_and_those_of_every_kind_of_reader_stay(fresh: Cluster):
    fresh.up()
    top, other = fresh.point / "tmp", fresh.mount("other", "ro,noatime") / "tmp"
    with fresh.unhung(), shoalfs.connect(state=str(fresh.state)) as client:
        names = ("cold", "mount", "quiet", "mapped", "python", "many")
        for name in names:
            make(top / "sub" / name, 100, 40)
        os.chown(top / "sub", USER, USER)
        assert "trash retention 7d" in shoal("scratch", "set", top, "--expire", "30d").stderr
        assert "ordinary directory" in fresh.run("scratch", "get", top)
        fresh.run("trash", "retention", "1d", "--state", fresh.state)
        asked = shoal("scratch", "set", top, "--expire", "30d")
        assert re.search("6 files .* are unused for 30 days.* add --yes", asked.stderr), asked.stderr
        fresh.run("scratch", "set", top, "--expire", "30d", "--yes")

        def expiring(within):
            code, out, err = as_user("scratch", "get", top, "--expiring", within, "--json")
            assert code == 0, err
            return {Path(row["path"]).name for row in json.loads(out)}

        assert (expiring("7d"), expiring("31d")) == (set(), set(names))
        assert "unused for 30 days" in as_user("scratch", "get", top / "sub")[1]

        def use_until_cold_is_gone():
            (other / "sub/mount").read_bytes()
            os.close(os.open(other / "sub/quiet", os.O_RDONLY | os.O_NOATIME))
            client.read("/tmp/sub/python")
            client.read_many(["/tmp/sub/many"])
            return "cold" not in os.listdir(top / "sub")

        with (other / "sub/mapped").open("rb") as file:
            mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ, trackfd=False)
        with mapped:
            fresh.run("scratch", "set", top, "--expire", "10s", "--yes")
            wait_until(use_until_cold_is_gone, "the unused file expires", timeout_s=120)
            assert set(os.listdir(top / "sub")) == set(names[1:])
        wait_until(lambda: not os.listdir(top / "sub"), "the others expire once they are unused", timeout_s=120)
        fresh.run("scratch", "set", top, "--expire", "never")
        code, _, err = as_user("trash", "restore", top / "sub")
        assert code == 0, err
        assert [(top / "sub" / name).read_bytes() for name in names] == [b"x" * 100] * len(names)
    fresh.fsck()


@pytest.mark.release
def test_owner_restores_expired_files_whose_empty_directories_were_removed(fresh: Cluster):
    fresh.up()
    home, names = fresh.point / "tmp/alice", ("labels/a", "data/train/a", "data/train/b", "data/test/a")
    for name in names:
        make(home / name, 100)
    subprocess.run(["chown", "-R", f"{USER}:{USER}", home], check=True)
    fresh.run("trash", "retention", "1d", "--state", fresh.state)
    fresh.run("scratch", "set", home.parent, "--expire", "1s", "--yes")
    wait_until(lambda: not any((home / name).exists() for name in names), "all have expired", timeout_s=120)
    fresh.run("scratch", "set", home.parent, "--expire", "never")
    subprocess.run(["find", home / "data", "-type", "d", "-empty", "-delete"], check=True)
    listed = json.loads(as_user("trash", "list", home, "--json")[1])
    assert sorted(row["path"] for row in listed) == sorted(str(home / name) for name in names)
    code, _, err = as_user("trash", "restore", home)
    assert (code, "stay in the trash" in err) == (0, False), err
    assert [(home / name).read_bytes() for name in names] == [b"x" * 100] * len(names)
    assert "ordinary" not in fresh.run("scratch", "get", home / "data/train")
    fresh.fsck()


def test_prolog_of_the_manual_gives_a_job_a_quota_without_being_an_operator(cluster, mnt, tmp_path):
    (jobs := mnt / "jobs").mkdir()
    page = (Path(__file__).parents[2] / "docs/operations/quotas.md").read_text()
    script = re.search(r"```sh\n(#!/bin/sh.*?)```", page, re.DOTALL)[1]
    script = script.replace("/mnt/shoal/jobs", str(jobs)).replace("500GiB", "1MiB")
    # Root of a compute node reaches the mount, and not the cluster's state and sockets.
    hidden = f'mount -t tmpfs none {cluster.state} && exec sh -c "$0"'
    (tmp_path / "logger").write_text("#!/bin/sh\nexec cat\n")
    (tmp_path / "logger").chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{Path(sys.executable).parent}:/usr/bin:/bin", "HOME": str(tmp_path)}
    variables |= {"SLURM_JOB_ID": "17", "SLURM_JOB_UID": str(USER), "SLURM_JOB_GID": str(USER)}

    def prolog(**other):
        """What it logs. It must never fail: Slurm would drain the node."""
        words = ["unshare", "--mount", "sh", "-c", hidden, script]
        return subprocess.check_output(words, env=variables | other, text=True, timeout=120)

    assert "--job-quotas" in (refused := prolog())
    assert "job 17 has no directory" in refused
    assert (jobs / "17").stat().st_uid == 0
    cluster.run("scratch", "set", jobs, "--job-quotas")
    for _ in range(2):  # each node of the job runs it
        assert "no directory" not in prolog()
    os.chown(tempfile.mkdtemp(dir=mnt), full := USER + 119, -1)
    cluster.run("quota", "set", "--user", full, "--files", "1", "--state", cluster.state)
    try:
        assert "quota exceeded\njob 18 has no directory" in prolog(SLURM_JOB_ID="18", SLURM_JOB_UID=str(full))
    finally:
        cluster.run("quota", "remove", "--user", full, "--state", cluster.state)
    assert "operator" in as_user("quota", "set", jobs / "17", "--size", "1TiB")[2]

    def fill():
        try:
            with (jobs / "17/out").open("wb") as file:
                file.write(bytes(4 << 20))
                os.fsync(file.fileno())
        except OSError as error:
            return error.errno

    assert run_as(fill, USER, USER, ()) == errno.EDQUOT


def test_equal_requests_for_a_job_s_quota_may_overlap(cluster, mnt, monkeypatch):
    (job := mnt / "jobs/17").mkdir(parents=True)
    cluster.run("scratch", "set", job.parent, "--job-quotas")
    request, real = (str(job.parent), job.stat().st_ino, Limits(files=5)), os.getxattr

    def after_another(*arguments):
        monkeypatch.setattr(os, "getxattr", real)
        mount_attributes.set_job_quota(*request)
        return real(*arguments)

    monkeypatch.setattr(os, "getxattr", after_another)
    mount_attributes.set_job_quota(*request)
    assert mount_attributes.read(str(job), mount_attributes.QUOTA, AccountStatus).quota.limits.files == 5


@pytest.mark.parametrize("confinement", ["volume", "bind mount", "read-only bind mount", "no capabilities"])
def test_root_of_a_job_s_container_cannot_lift_its_quota(cluster, mnt, tmp_path, request, confinement):
    (job := mnt / "jobs/17").mkdir(parents=True)
    cluster.run("scratch", "set", job.parent, "--job-quotas")
    cluster.run("quota", "set", job, "--files", "5")
    (inside := tmp_path / "work").mkdir()
    if confinement == "volume":
        inside = cluster.mount("volume", f"subdir=/{job.relative_to(cluster.point)}")
        request.addfinalizer(lambda: cluster.umount("volume"))
    start = {
        "volume": [],
        "bind mount": ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$1" && shift && exec "$@"', job, inside],
        "read-only bind mount": [
            *("unshare", "--mount", "sh", "-c", 'mount --bind -o ro "$0" "$1" && shift && exec "$@"'),
            *(job.parent, inside),
        ],
        "no capabilities": ["setpriv", "--bounding-set=-all", "--inh-caps=-all"],
    }[confinement]
    inside = job if confinement == "no capabilities" else inside
    lifts = "import sys; from shoalfs.host.mount_attributes import Limits, set_job_quota; "
    lifts += f"set_job_quota(sys.argv[1], {job.stat().st_ino}, Limits())"
    reads = f"import os, sys; os.getxattr(sys.argv[1], {mount_attributes.JOB_QUOTA + b'any'})"
    for path, program in itertools.product((inside, inside / ".."), (lifts, reads)):
        words = [*start, sys.executable, "-c", program, path]
        assert "Error: [Errno" in subprocess.run(words, capture_output=True, text=True, check=False, timeout=120).stderr
    assert mount_attributes.read(str(job), mount_attributes.QUOTA, AccountStatus).quota.limits.files == 5
