"""The main job, a checkpoint during an epoch, with the threads and budgets of a machine with 32 processors."""

import os
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.faults.held import Held, needs_resend
from harness.machine import many_processors
from harness.waits import wait_until

MIB = 1 << 20
PROGRAM = (many_processors.__file__,)
RANKS, BLOCKS, SAMPLES = 8, 12, 200
BLOB = random.Random(1).randbytes(2 * MIB)


def block(number: int, size_bytes: int = MIB) -> bytes:
    return BLOB[number * 4_099 % MIB :][:size_bytes]


def save(path: Path, rank: int) -> None:
    """Each look at the file has to show all that was written."""
    with open(path, "wb", buffering=0) as file:
        for number in range(BLOCKS):
            file.write(block(rank * BLOCKS + number))
            if number == rank:
                assert path.stat().st_size == (number + 1) * MIB
        os.pwrite(file.fileno(), b"header", 0)


def check(path: Path, rank: int) -> None:
    expected = b"header" + b"".join(block(rank * BLOCKS + number) for number in range(BLOCKS))[6:]
    assert path.read_bytes() == expected, path


def bytes_read_by_threads(pid: int) -> Counter[str]:
    """By the name of the thread. The kernel counts the requests that it reads from /dev/fuse."""
    counts = Counter[str]()
    for task in Path(f"/proc/{pid}/task").iterdir():
        try:
            counts[(task / "comm").read_text().strip()] += int((task / "io").read_text().split()[1])
        except FileNotFoundError, ProcessLookupError:
            continue  # that of a payload
    return counts


def until_received_by_threads(point: Path, pid: int) -> None:
    """Large writes alone start the receivers."""
    with open(point / "first", "wb", buffering=0) as file:

        def are_received() -> bool:
            for number in range(16):
                os.pwrite(file.fileno(), block(number), number * MIB)
            return bytes_read_by_threads(pid)["shoal-fuse"] > MIB

        wait_until(are_received, "receivers read WRITEs")


@pytest.mark.release
def test_a_checkpoint_during_an_epoch_keeps_both_right(cluster: Cluster, mnt: Path):
    (mnt / "set").mkdir()
    for number in range(SAMPLES):
        (mnt / "set" / str(number)).write_bytes(block(number, 20_000))
    point, saved = cluster.mount("large", f"subdir=/{mnt.name}", PROGRAM), threading.Event()

    def epochs(seed: int) -> None:
        while True:
            for number in random.Random(seed).sample(range(SAMPLES), SAMPLES):
                with open(point / "set" / str(number), "rb", buffering=0) as file:
                    assert file.read() == block(number, 20_000)
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            if saved.is_set():
                return

    try:
        until_received_by_threads(point, cluster.process_at(point).pid)
        with ThreadPoolExecutor(RANKS + 2) as pool:
            readers = [pool.submit(epochs, seed) for seed in range(2)]
            try:
                list(pool.map(save, [point / f"rank{rank}" for rank in range(RANKS)], range(RANKS)))
            finally:
                saved.set()
            for reader in readers:
                reader.result()
    finally:
        cluster.umount("large")
    for rank in range(RANKS):
        check(mnt / f"rank{rank}", rank)


@needs_resend
def test_writes_that_receivers_have_accepted_survive_kills(cluster: Cluster, mnt: Path):
    with (
        Held(cluster, options=f"holder,subdir=/{mnt.name}", program=PROGRAM) as held,
        ThreadPoolExecutor(RANKS) as pool,
    ):
        until_received_by_threads(held.point, held.status.server)
        fd = os.open(held.point / "alone", os.O_WRONLY | os.O_CREAT)
        try:
            for number in range(40):
                os.pwrite(fd, block(number), number % 30 * MIB)
            held.kill()
        finally:
            os.close(fd)
        assert (mnt / "alone").read_bytes() == b"".join(map(block, (*range(30, 40), *range(10, 30))))
        ranks = [pool.submit(save, held.point / f"rank{rank}", rank) for rank in range(RANKS)]
        for _ in range(3):
            held.kill()
        for rank, saving in enumerate(ranks):
            saving.result()
            check(mnt / f"rank{rank}", rank)
