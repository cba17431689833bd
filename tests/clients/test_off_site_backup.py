"""The off-site backup of docs/operations/backup.md as printed: restic, a real S3 server, and a new cluster."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import COMMAND_S, Cluster, wait_until
from harness.daemons.stored import describe
from harness.s3.swift_server import BUCKET, KEY, SECRET, Swift
from shoalfs.cli.cluster import shipped
from shoalfs.host import mountinfo

DOCS = Path(__file__).parents[2] / "docs"
SECTION = (DOCS / "operations/backup.md").read_text().partition("## Off-site backup")[2].partition("\n## ")[0]
SET_UP, RESTORE = re.findall(r"```sh\n(.*?)```", SECTION, re.DOTALL)
TUTORIAL = DOCS / "guide/tutorial"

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


RESTIC = """#!/bin/sh
echo "$*" >>"$RESTIC_REPOSITORY/calls"
case "$1" in
snapshots) echo '[{"id": "1", "time": "2026-01-01T00:00:00Z"}]' ;;
backup) eval "$(cat "$RESTIC_REPOSITORY/backup")" ;;
esac
"""


def test_failed_backup_is_not_recorded_and_leaves_nothing(cluster: Cluster, there: Path, tmp_path: Path):
    """With a script in place of restic."""
    (tmp_path / "restic").write_text(RESTIC)
    (tmp_path / "restic").chmod(0o755)
    env = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RESTIC_REPOSITORY": str(tmp_path)}
    command = [sys.executable, "-m", "shoalfs", "backup", "run", there, "--state", cluster.state]

    def left_after(script: str) -> tuple[int, int]:
        (tmp_path / "backup").write_text(script)
        assert subprocess.run(command, env=env, timeout=COMMAND_S).returncode != 0
        listed = json.loads(cluster.run("snapshot", "list", "--json", "--state", cluster.state))["snapshots"]
        return len(listed), sum(mount.point.startswith(str(cluster.state)) for mount in mountinfo.mounts())

    assert left_after("kill -KILL $PPID") == (1, 1)
    assert left_after("kill -TERM $PPID; exec sleep 10") == (0, 0)
    assert left_after("exit 3") == (0, 0)
    assert (tmp_path / "calls").read_text().endswith("tag --add incomplete 1\n")
    assert cluster.status()["off_site_backups"] == []
