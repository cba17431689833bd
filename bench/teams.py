"""What counting by job and the change log cost, how exact limits are, and what a quiet job gets beside busy ones.

Needs root. Each row is a line of JSON, with the load of the machine. Costs are measured in alternating pairs, and their
medians are printed: `speed` by the clock, `cpu_speed` by the processor time of servers and mounts.
"""

import argparse
import itertools
import json
import multiprocessing
import os
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import gettempdir

from bench.peers.hosts import read_clocks
from bench.peers.systems import Configuration, Setup, Shoalfs, running

from harness.machine import cgroup

SHOAL = Path(sys.executable).with_name("shoal")
MIB = 1 << 20
FILES = 1_000
SETTLE_S, MEASURE_S = 4, 10

Work = Callable[[], Iterator[int]]  # without an end; it yields the amount that it has done


def cluster(shoal: Path, **setup):
    return running(partial(Shoalfs, shoal, Configuration(), ""), Path(gettempdir()), Setup(**setup))


def operate(system: Shoalfs, *arguments: object) -> None:
    system.metadata[0].run(system.shoal, *arguments)


def show(row: str, **figures: float) -> None:
    figures["load"] = os.getloadavg()[0]
    print(json.dumps({"row": row} | {name: round(value, 3) for name, value in figures.items()}), flush=True)


def new_directory(top: Path) -> Path:
    (made := top / uuid.uuid4().hex).mkdir()
    return made


def save(path: Path, size_bytes: int = 3_000, *, syncs: bool = True) -> None:
    with open(path, "wb", buffering=0) as file:
        file.write(bytes(size_bytes))
        if syncs:
            os.fsync(file.fileno())


# --- costs --------------------------------------------------------------------------------------------------------


def create_all(directory: Path) -> None:
    for number in range(FILES):
        save(directory / str(number), syncs=number == FILES - 1)


def read_all(directory: Path) -> None:
    for number in range(FILES):
        (directory / str(number * 7 % FILES)).read_bytes()


def timed(system: Shoalfs, work: Callable[[], None]) -> tuple[float, float]:
    before, began_s = read_clocks(system.hosts), time.monotonic()
    work()
    took_s, after = time.monotonic() - began_s, read_clocks(system.hosts)
    return took_s, sum(after[clock] - before.get(clock, 0) for clock in after if clock.kind == "cpu")


def compare(title: str, base: Shoalfs, other: Shoalfs, pairs: int) -> None:
    """The epoch is on a mount that has not seen the files."""
    found = {"creates": {base: [], other: []}, "epoch": {base: [], other: []}}
    for pair in range(pairs):
        for system in (base, other)[:: 1 if pair % 2 else -1]:
            made = new_directory(system.point)
            found["creates"][system].append(timed(system, partial(create_all, made)))
            found["epoch"][system].append(timed(system, partial(read_all, system.clients[1].disk / made.name)))
    for name, times in found.items():
        speeds = [median(a[at] / b[at] for a, b in zip(times[base], times[other], strict=True)) for at in (0, 1)]
        show(f"{title}: {name}", speed=speeds[0], cpu_speed=speeds[1], per_s=FILES / median(times[other])[0])


def counting(options: argparse.Namespace) -> None:
    with cluster(options.beside, mounts=2) as base, cluster(options.shoal, mounts=2) as other:
        compare("beside the other release", base, other, options.pairs | 1)


def change_log(options: argparse.Namespace) -> None:
    with cluster(options.shoal, mounts=2) as base, cluster(options.shoal, mounts=2) as other:
        operate(other, "change-log", "on")
        compare("with the change log", base, other, options.pairs | 1)


# --- jobs beside each other ---------------------------------------------------------------------------------------


def saving(top: Path) -> Iterator[int]:
    directory = new_directory(top)
    while True:
        save(new_directory(directory) / "file")
        yield 1


def creating(top: Path) -> Iterator[int]:
    directory = new_directory(top)
    for number in itertools.count():
        save(directory / str(number), syncs=False)
        yield 1


def writing(top: Path) -> Iterator[int]:
    with open(new_directory(top) / "file", "wb", buffering=0) as file:
        while True:
            yield file.write(bytes(MIB // 4))


def reading(path: Path, starts: Iterator[int]) -> Iterator[int]:
    with open(path, "rb", buffering=0) as file:
        file.seek(next(starts))
        while data := file.read(MIB // 4):
            yield len(data)


@contextmanager
def working(*jobs: tuple[Work, int]) -> Iterator[Callable[[], list[float]]]:
    """A process for each, with so many threads. Yields a function that returns their rates since they have settled."""
    context = multiprocessing.get_context("fork")
    done = context.Array("q", len(jobs))

    def count(number: int, work: Work) -> None:
        for amount in work():
            with done.get_lock():
                done[number] += amount

    def start(number: int, work: Work, threads: int) -> None:
        for _ in range(threads):
            threading.Thread(target=count, args=(number, work)).start()

    processes = [context.Process(target=start, args=(number, *job)) for number, job in enumerate(jobs)]
    for process in processes:
        process.start()
    try:
        time.sleep(SETTLE_S)
        before, began_s = done[:], time.monotonic()
        yield lambda: [(now - then) / (time.monotonic() - began_s) for now, then in zip(done[:], before, strict=True)]
    finally:
        for process in processes:
            process.kill()
        for process in processes:
            process.join()


def rates_of(*jobs: tuple[Work, int], for_s: float = MEASURE_S) -> list[float]:
    with working(*jobs) as rates:
        time.sleep(for_s)
        return rates()


def limits(options: argparse.Namespace) -> None:
    """One job on two machines, with one thread and with four."""
    with cluster(options.shoal, mounts=2) as system:
        tops = [host.disk for host in system.clients]
        (tops[0] / "hole").touch()
        os.truncate(tops[0] / "hole", 1 << 40)
        operate(system, "limit", "set", "user:0", "--bytes", "20MiB", "--changes", 200)
        rows = {
            "creates": (creating, 200),
            "directories and synced files": (saving, 200 / 3),
            "writes": (writing, 20 * MIB),
            "reads": (lambda top: reading(top / "hole", starts), 20 * MIB),
        }
        starts = itertools.count(0, 1 << 36)
        for name, (work, cap) in rows.items():
            show(f"capped {name}", of_cap=sum(rates_of((partial(work, tops[0]), 1), (partial(work, tops[1]), 4))) / cap)


def save_ms(directory: Path, for_s: float) -> float:
    times, until_s = [], time.monotonic() + for_s
    while (began_s := time.monotonic()) < until_s:
        save(directory / uuid.uuid4().hex)
        times.append(1000 * (time.monotonic() - began_s))
        time.sleep(0.05)
    return median(times)


def leader(options: argparse.Namespace) -> None:
    """The leader has 15 % of a processor, so that it is saturated and the machine is not."""
    with cgroup.made("cpu") as group, cluster(options.shoal, mounts=4) as system:
        quiet, floods = new_directory(system.point), [(partial(saving, one.disk), 24) for one in system.clients[1:]]
        for pid in system.metadata[0].pids():
            group.throttle(pid, 15)
        alone_ms, flood = save_ms(quiet, SETTLE_S), sum(rates_of(*floods))
        with working(*floods) as rates:
            beside_ms = save_ms(quiet, MEASURE_S)
            show("a quiet save", alone_ms=alone_ms, beside_ms=beside_ms, flood_alone=flood, flood_beside=sum(rates()))


def links(options: argparse.Namespace) -> None:
    """Eight mounts read with eight threads each, and a ninth with one."""
    with cluster(options.shoal, mounts=9, servers=2) as system:
        save(system.point / "data", 512 * MIB)
        system.remount([system.client])
        system.change_to(Setup(mbit=200))
        jobs = [partial(reading, host.disk / "data", itertools.count(0, 64 * MIB)) for host in system.clients]
        rates = rates_of((jobs[0], 1), *((job, 8) for job in jobs[1:]), for_s=3 * MEASURE_S)
        show("a ninth reader", of_equal_share=9 * rates[0] / sum(rates), mib_per_s=sum(rates) / MIB)


def main() -> None:
    parts = {"counting": counting, "change-log": change_log, "limits": limits, "leader": leader, "links": links}
    parser = argparse.ArgumentParser(prog="python -m bench teams", description=__doc__)
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--shoal", type=Path, default=SHOAL, help="the command to measure")
    parser.add_argument("--beside", type=Path, default=SHOAL, help="for counting: that of a release before 0.7.0")
    parser.add_argument("--pairs", type=int, default=31)
    options = parser.parse_args()
    if os.geteuid():
        parser.error("it makes network namespaces: run it as root")
    for name in options.parts:
        parts[name](options)


if __name__ == "__main__":
    main()
