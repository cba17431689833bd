"""Jobs that are drawn at random, so that the benchmark's authors do not choose what it measures.

A seed draws where files go, how each is saved, and what a second machine does meanwhile. Ranks with even numbers run on
the first mount, and the others on the second. No job syncs a file, so a peer gains nothing by not waiting for disks.
"""

import fcntl
import mmap
import os
import random
import select
import time
from itertools import count
from typing import NamedTuple

from bench.peers.together import barrier

from shoalfs.cli.bench.workloads import BLOB, Rank, Sample, Workload, hashed_name, sync_directory

SEEDS = 30
HEADER_BYTES = 64
LISTING_S = 0.5
KEPT_FILES = 20  # of a writer that removes its old ones
LAYOUTS = ("one directory", "hashed", "hashed, made by the other machine", "100 classes", "a directory each")
# The calls between the creation of a file and its close, as libraries make them.
WAYS = {
    "plain": "write",
    "renamed": "write rename",
    "as safetensors": "size write rename",
    "moved in": "write move",
    "linked": "write link",
    "with times and mode": "write date",
    "under a lock file": "lock write",
    "after fallocate": "allocate write",
    "header last": "write header",
    "opened again": "header append",
    "through a mapping": "size store",
}
PLAIN_WEIGHT = 4  # most programs just write
SIZES_BYTES = (3_000, 60_000, 60_000, 300_000)
SEQUELS = ("kept", "kept", "read back", "removed later")
NEIGHBOURS = ("is idle", "has listed the tree", "lists twice a second", "reads new files")
WRITES = "writes too"


class Job(NamedTuple):
    """One job that writes files.

    ``writers``: the processes on each machine that writes. ``neighbour``: what the second machine does.
    """

    layout: str
    way: str
    size_bytes: int
    sequel: str
    writers: int
    neighbour: str

    @property
    def title(self) -> str:
        files = f"{self.writers} x {self.size_bytes // 1000} KB, {self.way}, {self.sequel}"
        return f"{files}; {self.layout}; the other {self.neighbour}"

    def file(self, top: str, writer: int, index: int) -> Sample:
        name = hashed_name(f"{writer} {index}")[:32]
        number = int(name[:4], 16)
        below = {"one directory": ".", "100 classes": number % 100, "a directory each": name}.get(self.layout, name[:2])
        return Sample(os.path.normpath(f"{top}/out/{below}/{name}"), number, self.size_bytes)


def drawn(seed: int, *, two_writers: bool) -> Job:
    """The job of a seed. Only its neighbour depends on ``two_writers``."""
    chance = random.Random(seed)
    ways = [*WAYS, *["plain"] * (PLAIN_WEIGHT - 1)]
    job = Job(*map(chance.choice, (LAYOUTS, ways, SIZES_BYTES, SEQUELS, (1, 4), NEIGHBOURS)))
    return job._replace(neighbour=WRITES) if two_writers else job


def _save(top: str, file: Sample, calls: list[str]) -> None:
    path, data, lock = file.path, BLOB[file.start : file.start + file.size], None
    drafts = {"move": f"{top}/tmp/{os.path.basename(path)}", "rename": f"{path}.tmp", "link": f"{path}.tmp"}
    first = drafts.get(calls[-1], path)
    if "lock" in calls:
        fcntl.flock(lock := os.open(f"{path}.lock", os.O_CREAT | os.O_WRONLY, 0o666), fcntl.LOCK_EX)
    fd = os.open(first, os.O_CREAT | os.O_EXCL | (os.O_RDWR if "size" in calls else os.O_WRONLY), 0o666)
    for call in calls:
        match call:
            case "write" | "header":
                os.pwrite(fd, data if call == "write" else data[:HEADER_BYTES], 0)
            case "size":
                os.ftruncate(fd, len(data))
            case "allocate":
                os.posix_fallocate(fd, 0, len(data))
            case "append":
                os.close(fd)
                os.write(fd := os.open(first, os.O_WRONLY | os.O_APPEND), data[HEADER_BYTES:])
            case "store":
                with mmap.mmap(fd, len(data)) as view:
                    view[:] = data
    os.close(fd)
    match calls[-1]:
        case "rename" | "move":
            os.rename(first, path)
        case "link":
            os.link(first, path)
            os.unlink(first)
        case "date":
            os.utime(path, (1e9, 1e9))
            os.chmod(path, 0o640)
    if lock is not None:
        os.unlink(f"{path}.lock")
        os.close(lock)


def _prepare(me: Rank, top: str, job: Job) -> None:
    if me.number == 0:
        os.makedirs(f"{top}/out")
        os.mkdir(f"{top}/tmp")
        for number in range(100) if job.layout == "100 classes" else ():
            os.mkdir(f"{top}/out/{number}")
    barrier(me)
    if me.number == 1:
        for number in range(256) if job.layout == "hashed, made by the other machine" else ():
            os.mkdir(f"{top}/out/{number:02x}")
        if job.neighbour == "has listed the tree":
            list(os.walk(top))


def _write(me: Rank, top: str, job: Job) -> int:
    """Save files until the time is over, and return their number. Rank 0 names every tenth to the next rank."""
    is_watched = me.number == 0 and job.neighbour == "reads new files" and job.sequel != "removed later"
    next_rank, calls = int(os.environ["RING"].split()[1]), WAYS[job.way].split()
    for index in me.within(count()):
        file = job.file(top, me.number, index)
        if not os.path.isdir(directory := os.path.dirname(file.path)):
            os.makedirs(directory, exist_ok=True)
        _save(top, file, calls)
        if job.sequel == "read back":
            file.verify()
        elif job.sequel == "removed later" and index >= KEPT_FILES:
            os.unlink(job.file(top, me.number, index - KEPT_FILES).path)
        if is_watched and index % 10 == 0 and select.select([], [next_rank], [], 0)[1]:
            os.write(next_rank, index.to_bytes(4))
    sync_directory(top)
    return index + 1


def _watch(me: Rank, top: str, job: Job) -> None:
    first_rank = int(os.environ["RING"].split()[0])
    listed_s = -LISTING_S
    for _ in me.within(count()):
        if job.neighbour == "lists twice a second" and time.monotonic() >= listed_s + LISTING_S:
            os.listdir(f"{top}/out")
            listed_s = time.monotonic()
        elif select.select([first_rank], [], [], 0.01)[0]:
            job.file(top, 0, int.from_bytes(os.read(first_rank, 4))).verify()


def drawn_job(me: Rank, seed: int, two_writers: bool) -> Workload:
    """A workload. It ends with a sync, and each rank then compares the last files of one on the other mount."""
    job, top, done = drawn(seed, two_writers=two_writers), f"job-{seed}-{1 + two_writers}", 0
    _prepare(me, top, job)
    yield
    if me.number % 2 == 0 or two_writers:
        done = _write(me, top, job)
    elif me.number == 1 and job.neighbour in ("lists twice a second", "reads new files"):
        _watch(me, top, job)
    amounts = yield done
    for index in range(int(amounts[writer := me.shifted(1)]))[-KEPT_FILES:]:
        job.file(top, writer, index).verify()
