"""The commands of docs/operations/moving_in.md run as printed, while users write to the source, a local directory."""

import os
import re
import shlex
import shutil
import stat
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.syncing import fill
from harness.waits import wait_until
from harness.workloads.varied_tree import kept, make
from shoalfs.transfer.entries import CHANGED, GONE

PAGE = (Path(__file__).parents[2] / "docs/operations/moving_in.md").read_text()
ALICE, BOB = 41_001, 41_002
LONG_AGO_NS = 1_600_000_000_123_456_789

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can keep owners")


def work(home: Path, step: int) -> None:
    """What a job and an editor do in a moment. The tree stays small."""
    with open(home / "job.log", "a") as log:
        log.write(".")
    (home / f".draft-{step}").write_text(f"version {step}")
    (home / f".draft-{step}").rename(home / "draft")
    fill(home / f"staged-{step}", "model", "optimizer/state").rename(home / f"step-{step}")
    os.link(home / f"step-{step}/model", home / f"step-{step}/best")
    if step >= 20:
        shutil.rmtree(home / f"step-{step - 20}")


@contextmanager
def users_working(home: Path):
    stop = threading.Event()

    def loop() -> None:
        for step in range(1_000_000):
            if stop.wait(0.005):
                return
            work(home, step)

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(loop)
        try:
            wait_until(lambda: (home / "draft").exists(), "the users have begun")
            yield
        finally:
            stop.set()
        working.result()


def old_server(top: Path) -> Path:
    make(top / "alice")
    fill(top / "bob", "thesis", "notes", "late", "unwanted", "old/data", *(f"d{n % 7}/{n}" for n in range(200)))
    os.mknod(top / "bob/agent", stat.S_IFSOCK)
    for name, uid in (("alice", ALICE), ("bob", BOB)):
        subprocess.run(["chown", "-hR", f"{uid}:{uid}", top / name], check=True)
        (top / name).chmod(0o700)
    for name in ("bob/thesis", "alice/large"):
        os.utime(top / name, ns=(LONG_AGO_NS, LONG_AGO_NS))
    top.chmod(0o755)
    return top


class Operator:
    """Types the blocks of the page, one after the other."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.state, self.cut_over = cluster.state, ""
        text = PAGE.replace("/root/", f"{directory}/").replace("/mnt/nfs", str(directory))
        self.blocks = re.findall(r"```sh\n(.*?)```", text.replace("/mnt/shoal", str(cluster.point)), re.DOTALL)

    def next_block(self) -> list[str]:
        return self.blocks.pop(0).splitlines()

    def run(self, line: str, *, is_in_use: bool = False) -> str:
        if not line.startswith("shoal "):
            subprocess.run(["sh", "-c", line], env=os.environ | {"CUT_OVER": self.cut_over}, check=True)
            return ""
        done = shoal(*shlex.split(line)[1:], "--state", self.state)
        reasons = set(re.findall(r"^failed: .*?: (.*)", done.stderr, re.MULTILINE))
        assert reasons <= ({CHANGED, GONE} if is_in_use else set()), done.stderr
        assert done.returncode == bool(reasons), done.stderr
        return done.stderr


def after(path: Path, than_ns: int) -> None:
    """Write the file until its time is later: the clocks of filesystems move in steps."""
    text = f"written in {path.parent}"
    wait_until(lambda: bool(path.write_text(text)) and path.stat().st_mtime_ns > than_ns, "the clock has moved")


@pytest.mark.release
def test_lab_moves_in_while_users_write(fresh: Cluster, tmp_path):
    fresh.up()
    old, new, operator = old_server(tmp_path / "home"), fresh.point / "home", Operator(fresh, tmp_path)
    for line in operator.next_block():
        operator.run(line)
    with users_working(old / "bob"), ThreadPoolExecutor() as machines:
        said = "".join(machines.map(lambda line: operator.run(line, is_in_use=True), operator.next_block()))
        assert said.count("skipped: bob/agent") == 1
        assert len(list(new.glob("bob/d?/*"))) == 200
        (old / "bob/old").rename(old / "bob/renamed")
        (old / "bob/d0/0").unlink()
        for line in operator.next_block() * 2:
            operator.run(line, is_in_use=True)
            assert [(new / "bob" / name).exists() for name in ("old", "d0/0", "renamed/data")] == [False, False, True]

    cut_over_ns = time.time_ns()
    operator.cut_over = f"@{cut_over_ns // 10**9}.{cut_over_ns % 10**9:09}"
    for line in operator.next_block():
        operator.run(line)
    for top in (old, new):
        assert [(top / name).stat().st_atime_ns for name in ("bob/thesis", "alice/large")] == [LONG_AGO_NS] * 2
    assert kept(new) == {name: fields for name, fields in kept(old).items() if name != b"./bob/agent"}

    for name in ("late", "notes"):
        after(old / "bob" / name, cut_over_ns)
    after(new / "bob/notes", (old / "bob/notes").stat().st_mtime_ns)
    (fill(new / "bob", "first-result") / "unwanted").unlink()
    said = "".join(map(operator.run, operator.next_block()))
    assert ("skipped: bob/notes" in said, "bob/late: replaced" in said) == (True, True)
    assert [(new / "bob" / name).read_text() for name in ("late", "notes", "first-result")] == [
        f"written in {old}/bob",
        f"written in {new}/bob",
        "first-result",
    ]
    assert not (new / "bob/unwanted").exists()
    assert not operator.blocks
    fresh.fsck()
