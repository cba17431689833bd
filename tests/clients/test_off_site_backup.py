"""The off-site backup of docs/operations/backup.md as printed: restic, a real S3 server, and a new cluster."""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import COMMAND_S, Cluster, shoal
from harness.daemons.stored import describe
from harness.s3.swift_server import BUCKET, KEY, SECRET, Swift
from harness.waits import wait_until
from shoalfs.cli.cluster import shipped
from shoalfs.cli.commands.snapshots import backup_device
from shoalfs.host import mountinfo

DOCS = Path(__file__).parents[2] / "docs"
SECTION = (DOCS / "operations/backup.md").read_text().partition("## Off-site backup")[2].partition("\n## ")[0]
SET_UP, RESTORE = re.findall(r"```sh\n(.*?)```", SECTION, re.DOTALL)
TUTORIAL = DOCS / "guide/tutorial"
CURRENT = "0.18.1"

JOB = """
import pathlib, sys, time, shoalfs
run = pathlib.Path(sys.argv[1])
for step in range(1, 5000):
    (staging := run / f".staging-{step}").mkdir(parents=True)
    for rank in range(2):
        (staging / f"rank-{rank}").write_bytes(b"%08d" % step * 20_000)
    shoalfs.publish(staging, run / f"step-{step}", keep=2)
    time.sleep(0.1)
"""


class Operator:
    """Follows the page with a directory in place of /etc, and runs the commands of the unit in place of systemd."""

    def __init__(self, root: Path, endpoint: str) -> None:
        self.etc = root / "etc"
        (self.etc / "shoalfs").mkdir(parents=True)
        (self.etc / "systemd/system").mkdir(parents=True)
        self.ours = {
            "https://s3.example.com/backups": f"{endpoint}/{BUCKET}", "KEY-ID": KEY, "SECRET-KEY": SECRET,
            "/etc/": f"{self.etc}/", "apt install restic": "command -v restic",
        }  # fmt: skip
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}
        self.env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "XDG_CACHE_HOME": str(root)}

    def follow(self, cluster: Cluster, script: str) -> subprocess.CompletedProcess[str]:
        unit = shipped.text("shoal-backup.service")
        defaults = [shlex.quote(shlex.split(one)[0]) for one in re.findall(r'^Environment=("?BACKUP.*)', unit, re.M)]
        lines = [f"export {' '.join(defaults)}", f"set -a; . {re.findall('^EnvironmentFile=(.*)', unit, re.M)[0]}"]
        service = "\n".join((*lines, *re.findall(r"^ExecStart=(.*)", unit, re.M)))
        script = f'systemctl() (if [ "$*" = "start shoal-backup" ]; then\n{service}\nfi)\n{script}'
        for printed, ours in (self.ours | {"/mnt/shoal": str(cluster.point)}).items():
            script = script.replace(printed, ours)
        env = self.env | {"SHOAL_STATE": str(cluster.state)}
        return subprocess.run(["bash", "-ec", script], env=env, capture_output=True, text=True, timeout=3 * COMMAND_S)

    def run(self, cluster: Cluster, script: str) -> str:
        done = self.follow(cluster, script)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


def train(top: Path) -> str:
    words = [sys.executable, TUTORIAL / "train.py", top / "train", top / "checkpoint"]
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


def fill(cluster: Cluster) -> None:
    top, state = cluster.point, ("--state", cluster.state)
    subprocess.run([sys.executable, TUTORIAL / "make_dataset.py", top / "train"], check=True)
    script = """mkdir -p team/empty cache; head -c 5000000 /dev/urandom >team/large; echo 1 >$'team/\\xff small'
        ln team/large second; ln -s team/large link; mkfifo team/fifo; chown -hR 1234:5678 team link; chmod 2770 team
        chmod 4750 team/large; setfattr -n user.note -v kept team/large .
        setfacl -m u:1000:r team/large; setfacl -dm g:2000:rx team ."""
    subprocess.run(["bash", "-ec", script], cwd=top, check=True)
    cluster.run("quota", "set", top / "team", "--size", "1GiB", "--files", 100)
    cluster.run("quota", "set", "--user", 1234, "--size", "2GiB", *state)
    cluster.run("scratch", "set", top / "cache", "--evict-above", "10MiB")
    cluster.run("dataset", "create", "samples:v1", top / "team/empty", top / "train", *state)


def state_of(cluster: Cluster) -> tuple[object, ...]:
    """All that must come back, without the run that is being written."""
    state = ("--state", cluster.state, "--json")
    files = {name: told for name, told in describe(cluster.point).items() if not name.startswith(b"./run/".hex())}
    del files[b"./run".hex()], files[b"./frozen/samples".hex()]["mtime_ns"]  # `seal` replaces the image
    files = {(bytes.fromhex(name), key): value for name, told in files.items() for key, value in told.items()}
    digests = [row["digest"] for row in json.loads(cluster.run("dataset", "list", *state))]
    quotas = json.loads(cluster.run("quota", "list", *state))
    return files, [row | {"id": 0} if row["kind"] == "directory" else row for row in quotas], digests


@pytest.mark.skipif(os.geteuid() != 0, reason="owners are restored by root")
@pytest.mark.release
def test_backup_under_a_writing_job_restores_into_a_new_cluster(tmp_path: Path):
    with Swift(tmp_path / "swift") as swift:
        operator = Operator(tmp_path, swift.endpoint)
        with Cluster() as old:
            old.up()
            fill(old)
            (old.point / "run").mkdir()
            first_epoch, before = train(old.point), state_of(old)
            with subprocess.Popen([sys.executable, "-c", JOB, old.point / "run"]) as job:
                try:
                    wait_until((old.point / "run/latest").exists, "the first checkpoint")
                    operator.run(old, SET_UP)
                    step = int(os.readlink(old.point / "run/latest").rpartition("-")[2])
                    again = operator.run(old, "set -a; . /etc/shoalfs/backup.env; shoal backup run")
                    assert job.poll() is None, "the job has written all the time"
                finally:
                    job.kill()
            assert int(re.search(r"Files: .* (\d+) unmodified", again)[1]) >= 200, "unchanged files are not read again"
            status = old.status()
            assert [(one["directory"], one["overdue"]) for one in status["off_site_backups"]] == [("/", False)]
            assert json.loads(old.run("snapshot", "list", "--json", "--state", old.state))["snapshots"] == []
        stored = b"".join(path.read_bytes() for path in (tmp_path / "swift/devices").rglob("*.data"))
        assert (len(stored) > 5_000_000, b"rank-0" in stored) == (True, False), "it is encrypted"
        with Cluster() as new:
            new.up()
            operator.run(new, RESTORE)
            for after, wanted in zip(state_of(new), before, strict=True):
                assert after == wanted
            new.run("dataset", "verify", "samples:v1", "--state", new.state)
            assert train(new.point) == first_epoch.replace("epoch 1", "epoch 2")
            checkpoint = Path(shoalfs.latest_checkpoint(new.point / "run"))
            resumed = int(checkpoint.name.rpartition("-")[2])
            assert resumed >= step
            assert [(checkpoint / f"rank-{rank}").read_bytes() for rank in range(2)] == [b"%08d" % resumed * 20_000] * 2
            assert "not empty" in operator.follow(new, RESTORE).stderr
            new.fsck()


@pytest.fixture(scope="session")
def current_restic() -> str:
    """From conda-forge. It appears when it is complete."""
    prefix = DOCS.parent / f".shoal/restic-{CURRENT}"
    if not prefix.exists():
        if shutil.which("micromamba") is None:
            pytest.skip(f"NOT RUN: restic {CURRENT}: micromamba is not installed, and it comes from conda-forge")
        partial = prefix.with_name(f"{prefix.name}.{os.getpid()}")
        create = ["micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]
        subprocess.run([*create, "--prefix", partial, f"restic={CURRENT}"], check=True)
        with contextlib.suppress(OSError):  # another worker was quicker
            partial.rename(prefix)
    return str(prefix / "bin/restic")


# Before it starts restic, it runs what a test has written into the file named after restic's command, once.
WRAPPER = """#!/bin/bash
restic() {{ "{program}" "$@"; }}
if [ -e "{top}/at-$1" ]; then mv "{top}/at-$1" "{top}/now"; . "{top}/now"; fi
exec "{program}" "$@"
"""
# Kills restic as soon as it has its lock, and then the command that started it.
KILL = """restic_and_parent() { "$PROGRAM" "$@" & pid=$!
    while kill -0 $pid && ! ls "$RESTIC_REPOSITORY/locks" | grep -qE '^[0-9a-f]{64}$'; do :; done
    kill -KILL $pid; wait $pid; kill -KILL $PPID; exit 1; }
restic_and_parent "$@"
"""


class Repository:
    """A local one, for the backups of one directory. A key derivation takes restic half a second at each start."""

    def __init__(self, top: Path, program: str, cluster: Cluster, directory: Path) -> None:
        self.top, self.program, self.cluster, self.directory = top, program, cluster, directory
        (top / "restic").write_text(WRAPPER.format(program=program, top=top))
        (top / "restic").chmod(0o755)
        self.env = os.environ | {"PATH": f"{top}:{os.environ['PATH']}", "PROGRAM": program, "RESTIC_PASSWORD": "test"}
        self.env |= {"RESTIC_REPOSITORY": str(top / "repository"), "RESTIC_CACHE_DIR": str(top / "cache")}
        self.restic("init")

    def restic(self, *words: str) -> str:
        return subprocess.run([self.program, *words], env=self.env, check=True, capture_output=True, text=True).stdout

    def shoal(self, *words: object, **at: str) -> subprocess.CompletedProcess[str]:
        for name, script in at.items():
            (self.top / f"at-{name}").write_text(script)
        command = [sys.executable, "-m", "shoalfs", "backup", *map(str, words), "--state", self.cluster.state]
        return subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=3 * COMMAND_S)

    def back_up(self, *words: str, **at: str) -> subprocess.CompletedProcess[str]:
        return self.shoal("run", self.directory, *words, **at)

    def restore(self, target: Path, *words: str, **at: str) -> subprocess.CompletedProcess[str]:
        target.mkdir(exist_ok=True)
        return self.shoal("restore", target, "--of", self.directory.relative_to(self.cluster.point), *words, **at)

    def prune(self, script: str = "") -> None:
        """As the unit does, with a policy that keeps one."""
        (line,) = re.findall(r"^ExecStart=/usr/bin/env (.*)", shipped.text("shoal-backup.service"), re.M)
        (self.top / "at-forget").write_text(script)
        subprocess.run(
            ["bash", "-c", f"{line}; exit"], env=self.env | {"BACKUP_KEEP": "--keep-daily 1"}, check=not script
        )

    def kinds(self) -> list[bool]:
        """Whether each backup is whole."""
        return ["incomplete" not in one["tags"] for one in json.loads(self.restic("snapshots", "--json", "--no-lock"))]


@pytest.fixture(params=["distribution", "current"])
def repository(request, cluster: Cluster, there: Path, tmp_path: Path):
    if os.geteuid() != 0 or shutil.which("restic") is None:
        pytest.skip("NOT RUN: a backup needs root and restic")
    program = request.getfixturevalue("current_restic") if request.param == "current" else shutil.which("restic")
    (there / "old").mkdir()
    yield Repository(tmp_path, program, cluster, there / "old")
    shoal("backup", "untrack", there / "old")


@pytest.mark.release
def test_backup_restores_exactly_or_says_that_it_has_not(repository: Repository, there: Path):
    script = """mkdir -p team/sub; cd team; echo secret >private; ln private sub/again; touch empty; ln empty empty2
        ln -s $'caf\\xe9' latin; ln -s private link; ln link sub/link; mkfifo fifo; ln fifo fifo2; chmod 640 private
        setfattr -n $'user.\\xff' -v 1 empty; setfattr -n user.empty sub; setfattr -hn trusted.a -v 1 link
        setfacl -dm u:2002:rwx .; chmod 750 ..; chown -hR 1234:5678 ..; setfacl -dm u:2003:rwx ../.."""
    subprocess.run(["bash", "-ec", script], cwd=there / "old", check=True)
    before = describe(there / "old")
    assert repository.back_up().returncode == 0
    repository.env["RESTIC_PASSWORD"] += "\r"
    done = repository.restore(there / "new")
    assert (done.returncode, "line ends of Windows" in done.stderr, "not compared" in done.stderr) == (0, True, False)
    assert describe(there / "new") == before
    subprocess.run(["setfacl", "-Rm", "u:2002:r", there / "new"], check=True)
    done = repository.restore(there / "new", "--overwrite")
    if "before 0.17.1" in done.stderr:
        assert (done.returncode, (there / "new/team/private").stat().st_nlink) == (2, 2)
    else:
        assert (done.returncode, describe(there / "new")) == (0, before), done.stderr
    done = repository.restore(there / "spoilt", restore='restic "$@"; chmod 644 "$4/team/private"; exit')
    assert (done.returncode, "differ from those in the backup" in done.stderr) == (1, True)


@pytest.mark.parametrize("repository", ["distribution"], indirect=True)
def test_backup_of_0_4_0_restores(repository: Repository, there: Path, tmp_path: Path, monkeypatch):
    """It has no survey, and no tag unless it is incomplete."""
    (tmp_path / "files").mkdir()
    (tmp_path / "files/file").write_text("old")
    (tmp_path / ".shoal-backup.json").write_text('{"mode":488,"uid":1,"gid":2,"mtime_ns":3,"xattrs":[],"quotas":[]}')
    monkeypatch.chdir(tmp_path / "files")
    repository.restic(
        "backup", "--host", "shoalfs", "--tag", f"shoalfs:/{there.name}/old", ".", "../.shoal-backup.json"
    )
    done = repository.restore(new := there / "new")
    assert (done.returncode, os.listdir(new), new.stat().st_mode & 0o777) == (0, ["file"], 0o750), done.stderr


@pytest.mark.release
def test_no_killed_step_blocks_or_displaces_a_whole_backup(repository: Repository, cluster: Cluster, there: Path):
    def left() -> tuple[int, int]:
        listed = json.loads(cluster.run("snapshot", "list", "--json", "--state", cluster.state))["snapshots"]
        return len(listed), sum(mount.point.startswith(str(cluster.state)) for mount in mountinfo.mounts())

    (there / "old/file").write_text("whole")
    assert repository.back_up(backup=KILL).returncode != 0
    assert (left(), cluster.status()["off_site_backups"]) == ((1, 1), [])
    assert repository.back_up().returncode == 0
    repository.prune(KILL)
    (there / "old/file").write_text("not known to be whole")
    assert repository.back_up(backup='restic "$@"; exit 3').returncode == 1
    assert repository.back_up(backup='restic "$@"; kill -TERM $PPID; exec sleep 10').returncode != 0
    assert left() == (0, 0)
    repository.prune()
    assert repository.kinds()[-2:] == [True, False]
    done = repository.restore(there / "new")
    assert (done.returncode, (there / "new/file").read_text(), "newer, but incomplete" in done.stderr) == (
        0,
        "whole",
        True,
    )
    assert repository.back_up(tag=KILL).returncode != 0
    done = repository.back_up(tag="exit 1")
    assert (done.returncode, repository.kinds()[-1], left()) == (0, True, (0, 0)), done.stderr


def test_mounts_of_backups_get_one_device_number(tmp_path: Path):
    """Another test may mount or unmount in between."""

    def minor(others: int) -> int:
        mount = ["mount", "-t", "tmpfs", "test", tmp_path]
        for _ in range(others):
            subprocess.run(mount, check=True)
        with backup_device.usual_device():
            subprocess.run(mount, check=True)
        found = os.minor(tmp_path.stat().st_dev)
        for _ in range(others + 1):
            subprocess.run(["umount", tmp_path], check=True)
        return found

    if os.geteuid() != 0:
        pytest.skip("NOT RUN: only root mounts")
    assert any(minor(others=0) == minor(others=1) for _ in range(20))
