"""The server is killed at each point of its journal, while the native extension has a full queue of files."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.daemons import previous_release
from harness.faults import catalogue, journal_mount
from harness.faults.held import Held, needs_resend
from harness.programs import ROOT
from harness.workloads.saving_calls import SavingCalls

pytestmark = needs_resend

CALLS_MAX = 20_000
OF_SUCCESSORS = [point for point in journal_mount.POINTS if "tak" in point]
OF_SERVERS = [point for point in journal_mount.POINTS if point not in OF_SUCCESSORS]


def contents(top: Path) -> dict:
    """Times count only if a program has set them."""
    found = {}
    for path in top.glob("*/*"):
        stat, data = path.lstat(), path.readlink() if path.is_symlink() else path.read_bytes()
        found[path.relative_to(top)] = stat.st_mode, min(stat.st_mtime_ns, 100), stat.st_nlink, hash(data)
    return found


def save_and_kill(
    cluster: Cluster, top: Path, scratch: Path, points: list[str], seed: int = 0, release: str = ""
) -> None:
    """``top`` is a directory on the cluster's own mount."""
    (model := scratch / "model").mkdir()
    (left := scratch / "points").write_text("\n".join(points))
    if journal_mount.LATER in points:
        (scratch / "large").touch()  # checkpoints would hide what is left of committed files
    with Held(cluster, program=(journal_mount.__file__, scratch), release=release) as held:
        calls = SavingCalls((here := held.point / top.name, model), f"{points[0]} {seed}")
        try:
            for _ in range(CALLS_MAX // 100):
                for _ in range(100):
                    calls.call()
                if held.status.takeovers >= len(points):
                    break
            assert not left.read_text(), "the server has not come there with a full queue"
        finally:
            calls.end()
        assert contents(here) == contents(model), "the successor shows other files"
        assert contents(top) == contents(model), "another mount sees other files"


@pytest.mark.long
@pytest.mark.in_ci("after learning")
@pytest.mark.parametrize("point", OF_SERVERS)
def test_a_kill_with_a_full_queue_loses_nothing(cluster: Cluster, mnt: Path, tmp_path: Path, point: str):
    save_and_kill(cluster, mnt, tmp_path, [point])


@pytest.mark.release
def test_successors_are_killed_while_they_take_the_journal_over(cluster: Cluster, mnt: Path, tmp_path: Path):
    order = ("before a takeover", "before taking a file", "after taking a file", "after a takeover")
    assert set(order) == set(OF_SUCCESSORS)
    save_and_kill(cluster, mnt, tmp_path, ["after a reply", *order])


@pytest.mark.release
@pytest.mark.parametrize("name", catalogue.JOURNAL_FAULTS)
def test_a_planted_fault_is_found(fresh: Cluster, tmp_path: Path, name: str):
    fresh.up()
    (release := tmp_path / "release").mkdir()
    catalogue.plant(name, release)
    (top := fresh.point / "top").mkdir()
    fault = catalogue.JOURNAL_FAULTS[name]
    point = journal_mount.LATER if "end_native_files" in fault.actions else "before a reply"
    with pytest.raises((AssertionError, OSError), match=fault.verdict):
        save_and_kill(fresh, top, tmp_path, [point], fault.seed, str(release))


@pytest.mark.release
def test_the_previous_release_hands_over_the_files_of_its_extension(tmp_path: Path):
    previous, installed = previous_release.install(), tmp_path / "installed"
    installed.symlink_to(previous)
    (model := tmp_path / "model").mkdir()
    with Cluster(release=previous) as cluster:
        cluster.up()
        with Held(cluster, options="holder", release=str(installed)) as held:
            calls = SavingCalls((held.point, model), "handover")
            for _ in range(500):
                calls.call()
            installed.unlink()
            installed.symlink_to(ROOT / "src")
            with ThreadPoolExecutor(1) as other:
                arguments = "handover", held.point, "--state", cluster.state
                handover = other.submit(shoal, *arguments, release=str(installed))
                while not handover.done():
                    calls.call()
            calls.end()
            assert (handover.result().returncode, held.status.handovers) == (0, 1), handover.result().stderr
            assert contents(held.point) == contents(cluster.point) == contents(model)
