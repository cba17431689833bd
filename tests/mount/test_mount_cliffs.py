"""Cases that were once several times slower than their neighbours, where the real extension decides what they cost."""

import os
from itertools import count
from pathlib import Path

from harness.cluster import PATIENT, Cluster
from harness.daemons.scraping import MOUNT_METRICS, native_answers, scrape
from harness.waits import wait_until
from mount.test_mount_native_reads import events, mounted
from mount.test_mount_remote_reads import python_requests

PAGE_BYTES = 4_096


def requests() -> float:
    """What the one mount that has metrics has sent to metadata nodes."""
    samples = [sample for family in scrape(MOUNT_METRICS) for sample in family.samples]
    calls = [sample for sample in samples if sample.name == "shoal_rpc_called_seconds_count"]
    return sum(sample.value for sample in calls if not sample.labels["method"].startswith("chunk."))


def test_files_for_hundreds_of_directories_in_turn_need_neither_python_nor_the_leader(cluster: Cluster, mnt: Path):
    with mounted(cluster, program=(PATIENT,)) as root:
        classes = [root / mnt.name / str(number) for number in range(500)]
        for directory in classes:
            directory.mkdir()
        rounds = count()

        def round_is_cheap() -> bool:
            """The first ones bring the leases."""
            name, native, asked = str(next(rounds)), native_answers("create"), requests()
            for directory in classes:
                (directory / name).write_bytes(b"sample")
            native, asked = native_answers("create") - native, requests() - asked
            return native > 0.9 * len(classes) and asked < 0.2 * len(classes)

        wait_until(round_is_cheap, "the extension creates the files of a round", 90)


def test_small_files_that_are_read_from_their_end_need_neither_python_nor_the_leader(cluster: Cluster, mnt: Path):
    contents = {f"{number % 16}/{number}": os.urandom(4 * PAGE_BYTES) for number in range(16 * 6)}
    first, later = [*contents][:32], [*contents][32:]
    with mounted(cluster) as root:
        for name, content in contents.items():
            (root / mnt.name / name).parent.mkdir(exist_ok=True)
            (root / mnt.name / name).write_bytes(content)
    with mounted(cluster) as root:
        for name in first:
            assert (root / mnt.name / name).read_bytes() == contents[name]
        wait_until(lambda: events("scanned_files") >= len(contents), "the directories are loaded")
        entered, asked = python_requests("read"), requests()
        for name in later:
            with open(root / mnt.name / name, "rb", buffering=0) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
                assert os.pread(file.fileno(), 8, 4 * PAGE_BYTES - 8) == contents[name][-8:]
                assert file.read() == contents[name]
        assert python_requests("read") - entered < len(later) / 2
        assert requests() - asked < len(later) / 2


def test_walk_of_many_directories_looks_them_up_without_python(cluster: Cluster, mnt: Path):
    """The kernel requests attributes only with the first part of a listing."""
    with mounted(cluster) as root:
        for number in range(900):
            (root / mnt.name / str(number)).mkdir()
    with mounted(cluster) as root:
        entered = python_requests("lookup")
        assert len([*os.walk(root / mnt.name)]) == 901
        assert python_requests("lookup") - entered < 90
