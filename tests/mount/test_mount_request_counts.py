"""What a new file costs the leader under each condition, so that no cliff appears unseen."""

import hashlib
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import counted_cluster
from harness.cluster import PATIENT, Cluster
from harness.users import run_as
from harness.waits import sync, until_leased, wait_until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")

session_cluster, mnt = counted_cluster.session_cluster, counted_cluster.mnt

FILES = 200
TEAM = 77
BATCHED = 0.4  # log entries for each file


def create(directories: list[Path], numbers: range, *, renames: bool = False, name=str) -> None:
    """As a member of the team, on these mounts in turn."""

    def work() -> None:
        for number in numbers:
            path = directories[number % len(directories)] / name(number)
            first = path.with_suffix(".new") if renames else path
            first.write_bytes(b"%d" % number * 500)
            if renames:
                first.rename(path)

    run_as(work, uid=1000, gid=1000, groups=[TEAM])


def hashed(number: int) -> str:
    return hashlib.sha256(b"%d" % number).hexdigest()


class Cost(NamedTuple):
    """For each file: requests that read, and log entries."""

    reads: float
    entries: float


def cost(cluster: Cluster, directories: list[Path], **how) -> Cost:
    before = cluster.counters()
    create(directories, range(2 * FILES), **how)
    for directory in directories:
        sync(directory)
    after = cluster.counters()
    assert (directories[0] / how.get("name", str)(FILES)).read_bytes() == b"%d" % FILES * 500
    reads, periodic, entries = ((after[what] - before[what]) / (2 * FILES) for what in ("reads", "periodic", "entries"))
    return Cost(reads - periodic, entries)


@pytest.fixture(scope="module")
def patient_roots(session_cluster: Cluster | None) -> Iterator[list[Path]]:
    names = ("patient-here", "patient-there") if session_cluster else ()
    yield [session_cluster.mount(name, program=(PATIENT,)) for name in names]
    for name in names:
        session_cluster.umount(name)


@pytest.fixture
def patient(cluster: Cluster, mnt: Path, patient_roots: list[Path]) -> list[Path]:
    """The directory ``mnt`` on two mounts whose timers send nothing."""
    return [root / mnt.name for root in patient_roots]


def for_the_team(mnt: Path) -> Path:
    mnt.chmod(0o755)
    (directory := mnt / "team").mkdir()
    os.chown(directory, 0, TEAM)
    directory.chmod(0o775)
    return directory


@pytest.mark.parametrize(
    "condition", ["plain", "set-group-id", "default ACL", "quota", "default quota", "scratch", "cache"]
)
def test_one_mount_creates_in_batches(cluster: Cluster, patient: list[Path], condition: str):
    sync(directory := for_the_team(patient[0]))
    with ExitStack() as stack:
        if condition == "set-group-id":
            directory.chmod(0o2775)
        elif condition == "default ACL":
            subprocess.run(["setfacl", "-m", "u:5:r-x", "-m", f"d:g:{TEAM}:rwx", directory], check=True)
        elif condition == "quota":
            cluster.run("quota", "set", directory, "--size", "1TiB", "--state", cluster.state)
            stack.callback(cluster.run, "quota", "remove", directory, "--state", cluster.state)
        elif condition == "default quota":
            cluster.run("quota", "set", "--default-user", "--size", "1TiB", "--files", "1M", "--state", cluster.state)
            stack.callback(cluster.run, "quota", "remove", "--default-user", "--state", cluster.state)
        elif condition != "plain":
            cluster.run("scratch", "set", directory, *["--evict-above", "1TiB"] * (condition == "cache"))
        for above in (directory.parents[1], directory.parent):  # each path would ask for their times while shared
            until_leased(above)
        assert max(cost(cluster, [directory])) < BATCHED


@pytest.mark.in_ci("holder-0")
@pytest.mark.parametrize(("options", "entries_max"), [("close=durable", 1), ("holder,close=commit", 0), ("holder", 0)])
def test_mounts_that_promise_more(cluster: Cluster, mnt: Path, options: str, entries_max: int):
    for_the_team(mnt)
    try:
        reads, entries = cost(cluster, [cluster.mount("counted", options, (PATIENT,)) / mnt.name / "team"])
    finally:
        cluster.umount("counted")
    assert reads < min(entries_max, 1) + BATCHED, "at most the lookup of each name"
    assert min(entries_max, 1) <= entries < entries_max + BATCHED


@pytest.mark.in_ci("False-1")
@pytest.mark.parametrize(("renames", "claims"), [(False, 1), (True, 2)])
def test_two_mounts_send_one_claim_for_each_name(cluster: Cluster, patient: list[Path], renames: bool, claims: int):
    """Before it, Linux looks the name up."""
    mnt, there = patient
    for_the_team(mnt).chmod(0o2775)
    reads, entries = cost(cluster, [mnt / "team", there / "team"], renames=renames, name=hashed)
    assert reads < 2 * claims + BATCHED
    assert entries < 2 * BATCHED * claims
    until_leased(there / "team")
    assert (there / "team").stat().st_size == len(os.listdir(mnt / "team")) == 2 * FILES
    assert {path.stat().st_gid for path in (there / "team").iterdir()} == {TEAM}


def test_an_open_that_creates_nothing_leaves_the_size_of_a_shared_directory(mnt: Path, there: Path):
    directory = for_the_team(mnt)
    create([directory, there / "team"], range(100))
    with pytest.raises(FileNotFoundError):
        (directory / "missing" / "file").touch()
    with pytest.raises(PermissionError):
        run_as((directory / "denied").touch)
    until_leased(there / "team")
    assert (there / "team").stat().st_size == 100


@pytest.mark.in_ci("reads")
@pytest.mark.parametrize("looks", [False, True], ids=["reads", "also looks for the new files"])
def test_cached_epoch_beside_a_writer_costs_requests_by_the_new_file(
    cluster: Cluster, mnt: Path, there: Path, looks: bool
):
    """A shared directory would cost one for each file that is read."""
    images, added, opens = 100, 40, 100

    def epoch() -> None:
        for number in range(opens):
            assert not (looks and (there / f"{number}.json").exists())
            assert (there / f"{number % images}.jpg").read_bytes() == b"%d" % (number % images)

    def asked() -> int:
        counters = cluster.counters()
        return counters["reads"] - counters["periodic"]

    for number in range(images):
        (mnt / f"{number}.jpg").write_bytes(b"%d" % number)
    epoch()
    for number in range(2 * added):
        if number == added:  # the directory has been shared by now
            before = asked()
        (mnt / f"{number}.npy").write_bytes(b"array")
        epoch()
    assert asked() - before < added * opens / 4


@pytest.mark.release
def test_claimed_files_are_committed_although_nobody_asks_for_them():
    with Cluster() as cluster:
        cluster.up()
        there = cluster.mount("there")
        sync(directory := for_the_team(cluster.point))
        before = cluster.status()["inodes"]
        create([directory, there / "team"], range(FILES))
        wait_until(lambda: cluster.status()["inodes"] == before + FILES, "the leader has all files", 10)
