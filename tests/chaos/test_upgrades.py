"""From this release to the next one (tests/harness/daemons/next_release.py), and from the previous one to this:
process by process, while programs work."""

import contextlib
import errno
import json
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.daemons import next_release, previous_release
from harness.faults.held import Held, needs_resend
from harness.programs import ROOT
from harness.waits import wait_until
from harness.workloads import data_workload, workload
from harness.workloads.load import Workload
from harness.workloads.sharing_job import SharingJob, files_in
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.host import processes
from shoalfs.version import __version__

OLD, NEW = NEWEST_VERSION, NEWEST_VERSION + 1
PATIENCE_S = 90.0
THIS_RELEASE = ""


class Rolling:
    """Three metadata nodes, two chunkservers and two mounts. On the first a program makes, replaces and removes files;
    on the second one overwrites blocks and reads them back. ``target``: the release to upgrade to."""

    def __init__(self, cluster: Cluster, scratch: Path, stack: contextlib.ExitStack, target: str) -> None:
        self.cluster, self.scratch, self._stack = cluster, scratch, stack
        self.next = target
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
        yield Rolling(cluster, tmp_path, stack, next_release.install(tmp_path / "next"))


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
    all_nodes_have_the_same_rows(rolling)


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
    cluster.mount("second", release=rolling.next)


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


def all_nodes_have_the_same_rows(rolling: Rolling) -> None:
    for node in (1, 2, 3):
        rolling.lead(node, rolling.next)
        rows = [json.loads(line) for line in rolling.succeeds(rolling.next, "dump", "-").splitlines()]
        modes = [row["value"]["mode"] for row in rows if isinstance(row.get("value"), dict) and "mode" in row["value"]]
        assert [bool(mode & stat.S_ISVTX) for mode in modes if stat.S_ISFIFO(mode)] == [False, False, True]


class FromPrevious(Rolling):
    """With two further mounts, which have holders, so that the job that they share never stops."""

    HELD = ("left", "right")

    def __init__(self, cluster: Cluster, scratch: Path, stack: contextlib.ExitStack) -> None:
        super().__init__(cluster, scratch, stack, str(ROOT / "src"))
        self.previous = previous_release.install()

    @contextlib.contextmanager
    def sharing(self) -> Iterator[None]:
        """These mounts must end before the cluster: their servers outlive a killed holder, and umount(8) would hang."""
        with contextlib.ExitStack() as stack:
            for name in self.HELD:
                (self.scratch / name).symlink_to(self.previous)  # what is installed on that mount's machine
                stack.enter_context(Held(self.cluster, name, "holder", release=str(self.scratch / name)))
            self.job = SharingJob(*(self.cluster.root / name / "shared" for name in self.HELD))
            yield

    def both_work(self) -> None:
        super().both_work()
        self.job.wait_progress()

    def releases(self) -> set[str]:
        return {one["release"] for one in self.status()["processes"]} - {None}

    def upgrade_mounts(self) -> None:
        for name in self.HELD:
            (self.scratch / "installing").symlink_to(self.next)
            (self.scratch / "installing").rename(self.scratch / name)
            done = self.command(self.next, "handover", self.cluster.root / name)
            assert done.returncode == 0, done.stderr
            self.both_work()
        mounts_are_replaced(self)

    def upgrade_servers(self) -> None:
        """The first machine goes back once, with all that it has stored. Each release leads nodes of the other."""
        for release in (self.next, self.previous, self.next):
            self.replace("chunkserver-1", release)
            self.replace("mds-1", release)
            self.lead(1)
            self.both_work()
        self.lead(3)
        for name in ("mds-2", "chunkserver-2", "mds-3"):
            self.replace(name, self.next)


@pytest.mark.release
@pytest.mark.timeout(1800)
@needs_resend
@pytest.mark.parametrize("first", ["mounts", "servers"])
def test_previous_release_is_upgraded_under_jobs_that_compare_their_files(first: str, tmp_path: Path):
    require_fuse()
    with (
        contextlib.ExitStack() as stack,
        Cluster("--mds", "3", release=previous_release.install()) as cluster,
        (rolling := FromPrevious(cluster, tmp_path, stack)).sharing(),
    ):
        rolling.both_work()
        assert rolling.releases() == {previous_release.RELEASE}
        rolling.succeeds(rolling.previous, "snapshot", "create", "/shared", "before")
        before = files_in(cluster.point / "shared/.snapshots/before")

        begin, end = (rolling.upgrade_mounts, rolling.upgrade_servers)[:: 1 if first == "mounts" else -1]
        begin()
        assert rolling.status()["state"] != "ready"
        end()
        wait_until(lambda: rolling.status()["state"] == "ready", "all are new", PATIENCE_S)
        assert rolling.status()["cluster_version"] == previous_release.CLUSTER_VERSION
        rolling.succeeds(THIS_RELEASE, "cluster", "upgrade", "finish")
        assert (rolling.status()["cluster_version"], rolling.releases()) == (NEWEST_VERSION, {__version__})
        assert "the server speaks protocol" in rolling.command(rolling.previous, "pool", "list").stderr

        for node in (1, 2, 3):
            rolling.lead(node)
            rolling.both_work()
        rolling.stop_names()
        written, cold = rolling.job.stop(), cluster.mount("cold", release=rolling.next)
        assert files_in(cold / "shared") == written
        assert files_in(cold / "shared/.snapshots/before") == before
        assert not cluster.dead()
        nothing_is_lost(rolling)


def change_under_quotas(top: Path) -> dict[str, bytes]:
    """Make all calls that may need a credit, and some that ``full`` refuses. Returns what ``to`` has then."""
    written = {}
    for number in range(20):
        name, data = str(number), bytes([number]) * (100 if number % 4 else 2 << 20)
        draft = top / "from" / name
        draft.write_bytes(b"draft")
        draft.write_bytes(data)
        with open(top / "from/lock", "wb", buffering=0) as lock:
            lock.write(b"held")
            (top / "from/lock").unlink()
        os.chown(draft, 1001, 1001)
        with pytest.raises(OSError, match=rf"\[Errno {errno.EXDEV}\]"):
            os.link(draft, top / "to" / f"{name}.link")
        os.link(draft.rename(top / "to" / name), top / "to" / f"{name}.link")
        written[name] = written[f"{name}.link"] = data
    (late := top / "from/late").write_bytes(bytes(2_000))
    for call in (lambda: late.rename(top / "full/late"), lambda: os.chown(late, 1002, -1)):
        with pytest.raises(OSError, match=rf"\[Errno {errno.EDQUOT}\]"):
            call()
    return written


@pytest.mark.release
@pytest.mark.parametrize("older", ["servers", "mount"])
def test_quotas_hold_between_this_release_and_the_previous(older: str):
    require_fuse()
    old, new = previous_release.install(), str(ROOT / "src")
    with Cluster(release=old) as cluster:
        cluster.up()
        if older == "mount":  # the cluster keeps its version
            cluster.down()
            assert shoal("up", cluster.point, "--state", cluster.state, "-d", release=new).returncode == 0
        for name in ("from", "to", "full"):
            (cluster.point / name).mkdir()
        for limit in (("/to", "1TiB"), ("/full", "1KiB"), ("--user", 1001, "1TiB"), ("--user", 1002, "1KiB")):
            cluster.run("quota", "set", *limit[:-1], "--size", limit[-1], "--state", cluster.state)
        written = change_under_quotas(cluster.mount("other", release=old if older == "mount" else new))
        cluster.umount("other")
        assert {path.name: path.read_bytes() for path in (cluster.point / "to").iterdir()} == written
        cluster.fsck()
