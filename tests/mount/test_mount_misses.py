"""Files that the native extension fetches from readers, one by one."""

import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.daemons.scraping import MOUNT_METRICS
from harness.faults.held import Held, needs_resend
from harness.waits import wait_until
from mount.test_mount_loaded_files import CHANGES, seen
from mount.test_mount_native_reads import events, mounted
from mount.test_mount_remote_reads import python_requests

FILES, USED = 1_024, 200  # sixty misses of these inline files pay for no prefetch


def content(number: int) -> bytes:
    return random.Random(number).randbytes(16_000) if number < USED else b""


def fill(cluster: Cluster, name: str) -> None:
    with mounted(cluster) as root:
        (root / name).mkdir(exist_ok=True)
        for number in range(FILES):
            (root / name / str(number)).write_bytes(content(number))


def read(directory: Path, number: int) -> None:
    assert (directory / str(number)).read_bytes() == content(number)


def until_native(directory: Path, first: int = 100) -> None:
    before = events("native_misses")
    for step in range(12):
        read(directory, first + step)
        time.sleep(0.02 * 1.7**step)
        if events("native_misses") > before:
            return
    pytest.fail("the extension has asked no reader")


def stop(cluster: Cluster, name: str, stack: ExitStack) -> None:
    (pid,) = (record.process.pid for record in cluster.records() if record.name == name)
    os.kill(pid, signal.SIGSTOP)
    stack.callback(os.kill, pid, signal.SIGCONT)


@pytest.mark.parametrize("options", [pytest.param("", marks=pytest.mark.essential), "entry-timeout-ms=300000"])
def test_misses_need_no_python_and_changes_are_seen(cluster: Cluster, mnt: Path, options: str):
    fill(cluster, mnt.name)
    with mounted(cluster, f"subdir=/{mnt.name},{options}") as here, ThreadPoolExecutor(16) as pool:
        until_native(here)
        misses, entered = events("native_misses"), python_requests("lookup", "open", "read")
        list(pool.map(read, [here] * 48, range(10, 58)))  # `shoal mount` has listed the first ten
        assert python_requests("lookup", "open", "read") == entered
        wait_until(lambda: events("native_misses") >= misses + 48, "the misses are counted")
        assert not events("scanned_files")
        os.truncate(mnt / "60", 5)
        assert (here / "60").read_bytes() == content(60)[:5]
        with open(here / "61", "rb") as removed:
            (mnt / "61").unlink()
            assert removed.read() == content(61)
        for number, change in enumerate(CHANGES, 10):
            change(mnt / str(number))
            assert seen(here / str(number)) == seen(mnt / str(number)), number


@pytest.mark.release
def test_a_missed_file_of_many_extents_is_read_without_python(cluster: Cluster, mnt: Path):
    fill(cluster, mnt.name)
    os.setxattr(mnt, "trusted.shoal.chunk_bytes", b"65536")
    with mounted(cluster) as root:
        (root / mnt.name / "large").write_bytes(data := os.urandom(40 * 65_536))
    with mounted(cluster, f"subdir=/{mnt.name}") as here:
        until_native(here)
        entered = python_requests("lookup", "open", "read")
        assert (here / "large").read_bytes() == data
        assert python_requests("lookup", "open", "read") == entered


@pytest.mark.release
@needs_resend
def test_a_successor_answers_a_lookup_that_waited_for_a_reader(cluster: Cluster, mnt: Path):
    fill(cluster, mnt.name)
    with Held(cluster, options=f"metrics={MOUNT_METRICS}") as held, ThreadPoolExecutor() as pool, ExitStack() as stack:
        until_native(here := held.point / mnt.name)
        stop(cluster, "mds-1", stack)
        waiting = pool.submit(read, here, 0)
        time.sleep(0.2)
        held.kill(stack.close)
        waiting.result()
        until_native(here, 120)


@pytest.mark.release
def test_a_stopped_reader_costs_a_retry_elsewhere():
    """Consecutive sessions prefer different readers, so one of them meets the stopped one."""
    with Cluster("--mds", "3") as cluster:
        cluster.up()
        fill(cluster, "set")
        for _ in range(3):
            follower = cluster.status()["leader"] % 3 + 1
            with mounted(cluster) as root, ExitStack() as stack:
                until_native(root / "set")
                stop(cluster, f"mds-{follower}", stack)
                read(root / "set", 0)
                until_native(root / "set", 120)
