"""From this release to the next one (tests/harness/daemons/next_release.py), process by process, while programs
work."""

import contextlib
import json
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse, shoal, wait_until
from harness.daemons import next_release
from harness.workloads import data_workload, workload
from harness.workloads.load import Workload
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.host import processes

OLD, NEW = NEWEST_VERSION, NEWEST_VERSION + 1
PATIENCE_S = 90.0
THIS_RELEASE = ""


class Rolling:
    """Three metadata nodes, two chunkservers and two mounts. On the first a program makes, replaces and removes files;
    on the second one overwrites blocks and reads them back."""

    def __init__(self, cluster: Cluster, scratch: Path, stack: contextlib.ExitStack) -> None:
        self.cluster, self.scratch, self._stack = cluster, scratch, stack
        self.next = next_release.install(scratch / "next")
        cluster.up()
        self.second = cluster.mount("second")
        (cluster.point / "names").mkdir()
        (self.second / "blocks").mkdir()
        self.start_names()
        arguments = (self.second / "blocks", scratch / "report", scratch / "stop", "20")
        self.blocks = stack.enter_context(subprocess.Popen([sys.executable, data_workload.__file__, *arguments]))
        stack.callback(self.blocks.kill)

    def start_names(self) -> None:
        self.names = Workload(self.cluster.point / "names", self.scratch / "journal")
        self._stack.enter_context(self.names.process)
        self._stack.callback(self.names.process.kill)

    def stop_names(self) -> None:
        self.names.stop()
        assert workload.verify(self.second / "names", self.scratch / "journal")

    def report(self) -> dict:
        path = self.scratch / "report"
        return json.loads(path.read_text()) if path.exists() else {"counts": {}}

    def both_work(self) -> None:
        self.names.wait_progress(10)
        if "synced" not in self.report():
            before = self.report()["counts"].get("fsyncs", 0)
            wait_until(lambda: self.report()["counts"].get("fsyncs", 0) > before, "blocks are synced", PATIENCE_S)

    def command(self, release: str, *arguments: object) -> subprocess.CompletedProcess[str]:
        return shoal(*arguments, "--state", self.cluster.state, release=release)

    def succeeds(self, release: str, *arguments: object) -> str:
        """A command that an election may refuse for a moment; returns its output."""
        tried = []

        def attempt() -> bool:
            tried.append(self.command(release, *arguments))
            return tried[-1].returncode == 0

        wait_until(attempt, f"shoal {arguments} succeeds", PATIENCE_S)
        return tried[-1].stdout

    def start(self, release: str) -> None:
        """Whatever does not run."""
        done = self.command(release, "up", self.cluster.point, "-d")
        assert done.returncode == 0, done.stderr

    def stop(self, name: str) -> None:
        (record,) = (record for record in self.cluster.records() if record.name == name)
        assert processes.stop(record.process, PATIENCE_S)

    def replace(self, name: str, release: str) -> None:
        self.stop(name)
        self.start(release)
        self.succeeds(THIS_RELEASE, "status")
        self.both_work()

    def lead(self, node: int, release: str = THIS_RELEASE) -> None:
        self.succeeds(release, "mds", "transfer-leader", node)

    def status(self, release: str = THIS_RELEASE) -> dict:
        return json.loads(self.succeeds(release, "cluster", "upgrade", "status", "--json"))

    def finish_is_refused(self, *whys: str) -> None:
        """For these reasons and no other, once all have found the leader."""

        def has_these_obstacles() -> bool:
            found = self.status()["obstacles"]
            return len(found) == len(whys) and all(why in str(found) for why in whys)

        wait_until(has_these_obstacles, f"only {whys} are in the way", PATIENCE_S)
        done = self.command(THIS_RELEASE, "cluster", "upgrade", "finish")
        assert (done.returncode, done.stderr.count("\n")) == (2, 1), done
        assert f"the cluster stays at version {OLD}" in done.stderr


@pytest.fixture
def rolling(tmp_path):
    require_fuse()
    with contextlib.ExitStack() as stack, Cluster("--mds", "3") as cluster:  # ending the mounts frees hung programs
        yield Rolling(cluster, tmp_path, stack)


def test_node_after_node_is_replaced_and_no_call_fails(rolling: Rolling):
    cluster, new = rolling.cluster, rolling.next
    rolling.both_work()
    assert rolling.status()["state"] == "finished"

    # A new node leads old ones, and is taken back with all that it has stored.
    rolling.replace("mds-1", new)
    rolling.lead(1)
    rolling.both_work()
    assert not next_release.uses_feature(cluster.point / "early")
    assert rolling.status()["cluster_version"] == OLD
    rolling.replace("mds-1", THIS_RELEASE)
    rolling.replace("chunkserver-1", new)
    rolling.replace("chunkserver-1", THIS_RELEASE)
    assert rolling.status()["state"] == "finished"

    for name in ("chunkserver-1", "mds-1", "mds-2"):
        rolling.replace(name, new)
    old_mounts = [f"/mnt has version {OLD}", f"/second has version {OLD}"]
    rolling.lead(3)
    rolling.finish_is_refused(f"mds 3 has version {OLD}", f"chunkserver-2 has version {OLD}", *old_mounts)
    for name in ("mds-3", "chunkserver-2"):
        rolling.replace(name, new)
    rolling.finish_is_refused(*old_mounts)
    mounts_are_replaced(rolling)

    rolling.lead(1)
    rolling.stop("mds-2")
    rolling.finish_is_refused("mds 2 is not connected")
    rolling.start(new)
    wait_until(lambda: rolling.status()["state"] == "ready", "all are new", PATIENCE_S)
    assert f"feature {next_release.FEATURE}: off" in rolling.succeeds(THIS_RELEASE, "cluster", "upgrade", "status")
    assert not next_release.uses_feature(cluster.point / "late")
    for _ in range(2):
        rolling.succeeds(new, "cluster", "upgrade", "finish")
    assert next_release.uses_feature(cluster.point / "after")
    told = rolling.status(new)
    assert (told["state"], told["cluster_version"], told["features"][-1]["is_on"]) == ("finished", NEW, True)
    assert {one["release"] for one in told["processes"]} - {None} == {next_release.RELEASE}
    rolling.both_work()

    nothing_goes_back(rolling)
    rolling.stop_names()
    nothing_is_lost(rolling)


def mounts_are_replaced(rolling: Rolling) -> None:
    """Each while the program on the other one works. What the old mount has written is read through the new one.
    They are ended by SIGTERM: after umount(8) one lives on in any mount namespace that was made meanwhile."""
    cluster = rolling.cluster
    rolling.stop_names()
    rolling.stop("mount")
    rolling.start(rolling.next)
    rolling.start_names()
    rolling.both_work()
    (rolling.scratch / "stop").touch()
    wait_until(lambda: "synced" in rolling.report(), "all blocks are synced", PATIENCE_S)
    assert cluster.terminate("second") == 0
    program = f"import sys; sys.path.insert(0, {rolling.next!r}); from shoalfs.__main__ import main; sys.exit(main())"
    cluster.mount("second", program=("-c", program))


def nothing_goes_back(rolling: Rolling) -> None:
    refused = rolling.command(THIS_RELEASE, "pool", "list")
    assert refused.returncode == 1
    assert f"the server speaks protocol {NEW}" in refused.stderr
    rolling.lead(3, rolling.next)  # it has applied the entry, as has every leader
    rolling.stop("mds-3")
    refused = shoal("mds", "run", "--config", rolling.cluster.state / "conf/mds-3.toml")
    assert refused.returncode == 1
    assert f"the cluster was upgraded to version {NEW}" in refused.stderr
    rolling.start(rolling.next)
    rolling.both_work()


def nothing_is_lost(rolling: Rolling) -> None:
    (rolling.scratch / "stop").unlink()
    assert rolling.blocks.wait(PATIENCE_S) == 0
    report = rolling.report()
    assert (report["finished"], report["problems"]) == (True, [])
    assert set(report["counts"]) == {"writes", "fsyncs", "reads", "blocks verified"}, "no call has failed"
    print(f"the longest call took {report['longest_s']:.1f} s: {report['counts']}")
    done = rolling.command(rolling.next, "fsck", "--deep")
    assert done.returncode == 0, done.stdout + done.stderr

    for node in (1, 2, 3):  # each has made the same rows
        rolling.lead(node, rolling.next)
        rows = [json.loads(line) for line in rolling.succeeds(rolling.next, "dump", "-").splitlines()]
        modes = [row["value"]["mode"] for row in rows if isinstance(row.get("value"), dict) and "mode" in row["value"]]
        assert [bool(mode & stat.S_ISVTX) for mode in modes if stat.S_ISFIFO(mode)] == [False, False, True]
