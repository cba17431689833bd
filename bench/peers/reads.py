"""Reading jobs that are drawn at random, and single cold reads. Workloads as in programs.py.

A seed draws a data set, how a program finds its files, which parts of each it reads, and with how many readers. Every
byte is compared. The jobs share their data sets, and each begins on a mount that has not seen them.
"""

import mmap
import os
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from bench.peers.together import barrier

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import KIB, MIB, Rank, Workload

SEEDS = 30
SIZES_KIB = (6, 90, 700, 5_000, 40_000, 200_000)
LAYOUTS = {"flat": "one directory", "classes": "100 files a directory", "each": "a directory each"}
LAID_OUT_KIB_MAX = 700  # larger files are too few for their directories to matter
WAYS = (
    "whole",
    "whole",
    "8 KiB at a time",
    "256 KiB at a time",
    "mapped",
    "mapped ranges",
    "ranges",
    "columns",
    "header",
)
READERS = {"1 process": (1, 1), "4 processes": (4, 1), "8 threads": (1, 8)}
SET_BYTES = 1 << 30
SET_FILES_MAX = 10_000
RANGES_BYTES = (4_000, 30_000, 120_000)
GROUP_BYTES = 8 * MIB  # a row group of eight columns
PAGE_BYTES = 4 * KIB
PERIOD_BYTES = 4 * MIB - 3  # of a file's bytes in BLOB; no multiple of a block, so that a misplaced one shows


class DataSet(NamedTuple):
    """Files whose sizes lie within 30 % of ``kib``."""

    kib: int
    layout: str
    count: int

    @property
    def name(self) -> str:
        return f"{self.kib}k_{self.layout}"

    @property
    def title(self) -> str:
        return f"{self.count:,} files of {self.kib:,} KiB, {LAYOUTS[self.layout]}"

    def path(self, number: int) -> str:
        directory = {"flat": 0, "classes": number // 100, "each": number}[self.layout]
        return f"{self.name}/{directory:05}/{number:05}"

    def size_bytes(self, number: int) -> int:
        return self.kib * KIB * (700 + number * 389 % 601) // 1000


def data_set(kib: int, layout: str, scale: float) -> DataSet:
    count = max(8, round(min(SET_BYTES // (kib * KIB), SET_FILES_MAX) * scale))
    return DataSet(kib, layout if kib <= LAID_OUT_KIB_MAX else "flat", count)


class Job(NamedTuple):
    """One job that reads a data set."""

    files: DataSet
    way: str
    is_walked: bool
    is_shuffled: bool
    readers: str

    @property
    def title(self) -> str:
        found = f"{'walked' if self.is_walked else 'by name'}, {'shuffled' if self.is_shuffled else 'in order'}"
        return f"{self.files.title}; {self.way}; {found}; {self.readers}"


def drawn(seed: int, scale: float) -> Job:
    choose = random.Random(seed).choice
    way, layout = choose(WAYS), choose([*LAYOUTS])
    kib = choose([kib for kib in SIZES_KIB if way != "header" or kib <= LAID_OUT_KIB_MAX])  # or too few to time
    return Job(data_set(kib, layout, scale), way, choose((False, True)), choose((False, True)), choose([*READERS]))


def _places(number: int, offset: int, size: int) -> Iterator[tuple[int, int, int]]:
    """Divide a range at the file's MiB. Each part has its offset in the range, its place in BLOB, and its size."""
    for block in range(offset // MIB * MIB, offset + size, MIB):
        start, end = max(block, offset), min(block + MIB, offset + size)
        yield start - offset, (number * 7_919 + block) % PERIOD_BYTES + start - block, end - start


def _check(data: bytes, path: str, number: int, offset: int, size: int) -> None:
    view = memoryview(data)
    assert len(view) == size, f"{path}: {len(view)} bytes were read instead of {size}"
    for at, place, count in _places(number, offset, size):
        w.check(view[at : at + count], path, place, count)


def write_data_set(me: Rank, files: list) -> Workload:
    """Each rank writes every so many hundred files, so that names are listed about in their order."""
    made, blob = DataSet(*files), memoryview(w.BLOB)
    run = 100 if made.count > 100 * me.total else 1
    numbers = [number for number in range(made.count) if number // run % me.total == me.number]
    yield
    for number in numbers:
        os.makedirs(os.path.dirname(path := made.path(number)), exist_ok=True)
        with open(path, "wb") as file:
            for _, place, count in _places(number, 0, made.size_bytes(number)):
                file.write(blob[place : place + count])
    w.sync_directory(made.name)
    yield len(numbers)


def _ranges(way: str, number: int, size: int) -> list[tuple[int, int]]:
    """The offsets and sizes that a program reads of a file."""
    if way.endswith("at a time"):
        step = int(way.split()[0]) * KIB
        return [(offset, min(step, size - offset)) for offset in range(0, size, step)]
    if way.endswith("ranges"):  # a quarter of the file, as a sampler of records takes it
        chance = random.Random(number)
        step = min(size, chance.choice(RANGES_BYTES))
        return [(chance.randrange(size - step + 1), step) for _ in range(1 + size // step // 4)]
    if way == "columns":  # the length of the footer, the footer, and two columns of each group
        footer, group = min(size, 20_000), min(size, GROUP_BYTES)
        starts = [start + column * group // 8 for start in range(0, size - group + 1, group) for column in (1, 5)]
        return [(size - 8, 8), (size - footer, footer), *((start, group // 8) for start in starts)]
    return [(0, PAGE_BYTES if way == "header" else size)]


class Access(NamedTuple):
    """How a program opens a file, and counts those of a tree. Paths are relative to the current directory."""

    open: Callable
    count: Callable[[str], int]


def _count(walk: Iterator[tuple]) -> int:
    return sum(len(names) for _, _, names in walk)


def _access(through: str) -> Access:
    if through == "mount":
        return Access(partial(open, mode="rb", buffering=0), lambda path: _count(os.walk(path)))
    import shoalfs

    top = f"/{os.path.basename(os.getcwd())}/"
    if through == "client":
        client = shoalfs.connect()
        return Access(
            lambda path: client.open(top + path, "rb"),
            lambda path: sum(entry.status.is_file for _, entries in client.walk(top + path) for entry in entries),
        )
    import fsspec

    (files := fsspec.filesystem("shoal")).info(top)  # it connects
    return Access(lambda path: files.open(top + path, "rb"), lambda path: _count(files.walk(top + path)))


def _read(access: Access, job: Job, may_map: bool, end_s: float, numbers: list[int]) -> int:
    """Read these files until the time is over. Returns the bytes."""
    done = 0
    for number in numbers:
        path = job.files.path(number)
        with access.open(path) as file:
            is_mapped = may_map and job.way.startswith("mapped")
            with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) if is_mapped else file as source:
                for offset, size in _ranges(job.way, number, job.files.size_bytes(number)):
                    if source.tell() != offset:
                        source.seek(offset)
                    _check(source.read(size), path, number, offset, size)
                    done += size
                    if time.monotonic() > end_s:
                        return done
    return done


def drawn_reads(me: Rank, seed: int, scale: float, through: str) -> Workload:
    """One process walks the tree, which counts. Then all read their shares, until those or the time are at an end."""
    job, access = drawn(seed, scale), _access(through)
    numbers, threads = range(job.files.count), READERS[job.readers][1]
    numbers = (w.shuffled(numbers, seed) if job.is_shuffled else [*numbers])[me.number :: me.total]
    yield
    if job.is_walked:
        if me.number == 0:
            assert access.count(job.files.name) == job.files.count
        barrier(me)
    read = partial(_read, access, job, through == "mount", time.monotonic() + me.seconds)
    with ThreadPoolExecutor(threads) as pool:
        done = sum(pool.map(read, [numbers[first::threads] for first in range(threads)]))
    yield done / MIB


# --- one read at a time -----------------------------------------------------------------------------------------------


def _percentile_us(times_s: list[float], percent: int) -> float:
    return sorted(times_s)[len(times_s) * percent // 100] * 1e6


def first_pages(me: Rank, files: list, percent: int) -> Workload:
    """Open each file once, in shuffled order, read up to a page, and close it. Reports a percentile of the times."""
    made, times_s = DataSet(*files), []
    yield
    for number in w.shuffled(range(made.count), 4):
        path, began_s = made.path(number), time.perf_counter()
        data = os.read(fd := os.open(path, os.O_RDONLY), PAGE_BYTES)
        os.close(fd)
        times_s.append(time.perf_counter() - began_s)
        _check(data, path, number, 0, min(PAGE_BYTES, made.size_bytes(number)))
    yield _percentile_us(times_s, percent)


def random_pages(me: Rank, files: list, percent: int) -> Workload:
    """As :func:`first_pages`, for one page in each MiB of files that are open."""
    made, times_s = DataSet(*files), []
    fds = [os.open(made.path(number), os.O_RDONLY) for number in range(made.count)]
    places = [(n, at) for n in range(made.count) for at in range(MIB // 2, made.size_bytes(n) - PAGE_BYTES, MIB)]
    yield
    for number, offset in w.shuffled(places, 4):
        began_s = time.perf_counter()
        data = os.pread(fds[number], PAGE_BYTES, offset)
        times_s.append(time.perf_counter() - began_s)
        _check(data, made.path(number), number, offset, PAGE_BYTES)
    yield _percentile_us(times_s, percent)
