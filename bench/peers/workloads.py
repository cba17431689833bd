"""The rows of the table, and how one is measured."""

import json
import os
import subprocess
import sysconfig
import tarfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.ladder.place import drop_kernel_caches
from bench.peers import programs as p
from bench.peers.hosts import Failed, read_clocks
from bench.peers.sampling import sampling
from bench.peers.systems import System

from harness.programs import ROOT


class Row(NamedTuple):
    """``unit``: what the program counts; empty: the row is in seconds. ``needs``: rows that make what it uses."""

    title: str
    unit: str
    program: object
    arguments: dict
    ranks: int = 1
    needs: tuple[str, ...] = ()

    @property
    def is_cold(self) -> bool:
        return bool(self.needs and self.unit)

    @property
    def is_for_shoalfs_only(self) -> bool:
        return self.program in (p.read_many, p.epoch_loader)


class Result(NamedTuple):
    """``us``: by process, "cpu", "python" and perhaps "lock" for each unit. ``profile``: see :func:`sampling`."""

    amount: int
    seconds: float
    us: dict[str, dict[str, float]]
    profile: dict[str, float]


def rows(scale: float, archive: Path) -> dict[str, Row]:
    """In the order in which they run. Above 1, ``scale`` multiplies only the files of data sets and of the listing."""

    def many(count: int) -> int:
        return max(1, round(count * scale))

    def some(count: int) -> int:
        return min(count, many(count))

    def command(title: str, *words: object, needs: tuple[str, ...] = ()) -> Row:
        return Row(title, "", p.command, {"words": [*map(str, words)]}, needs=needs)

    images, small = {"kib": 110, "count": many(20_000)}, {"kib": 4, "count": many(50_000)}
    large, shards = {"name": "large", "mib": some(1024)}, {"name": "shard", "mib": some(256)}
    names = {"count": many(20_000)}
    of_images, of_small = ("{count:,} files of {kib} KiB".format(**files) for files in (images, small))
    return {
        "write": Row(f"write {of_images}, 4 writers", "files", p.write_files, images, 4),
        "epoch": Row("cold shuffled epoch of them, 8 readers", "files", p.epoch, images, 8, ("write",)),
        "read_many": Row("the same by read_many, 2 processes", "files", p.read_many, images, 2, ("write",)),
        "loader": Row("the same by EpochLoader, 2 workers", "files", p.epoch_loader, images, 1, ("write",)),
        "write_small": Row(f"write {of_small}, 4 writers", "files", p.write_files, small, 4),
        "epoch_small": Row("cold shuffled epoch of them, 8 readers", "files", p.epoch, small, 8, ("write_small",)),
        "write_large": Row(f"write and sync a file of {large['mib']:,} MiB", "MiB", p.write_large, large),
        "large": Row("read it, cold", "MiB", p.read_large, large, 1, ("write_large",)),
        "random1": Row("4 KiB at random in it, 1 reader", "reads", p.read_at_random, large, 1, ("write_large",)),
        "random4": Row("4 KiB at random in it, 4 readers", "reads", p.read_at_random, large, 4, ("write_large",)),
        "save": Row(f"write and sync a checkpoint, 4 x {shards['mib']} MiB", "MiB", p.write_large, shards, 4),
        "load": Row("load it, cold", "MiB", p.read_large, shards, 4, ("save",)),
        "create": Row(f"create {names['count']:,} empty files in a directory", "files", p.create_names, names),
        "ls": Row("list it, cold", "entries", p.list_names, names, 1, ("create",)),
        "append": Row("append 4 KiB and fsync", "syncs", p.append, {"count": some(1_000)}),
        "stat": Row("stat just written files of 100 KiB", "files", p.stat_written, {"count": some(1_000)}),
        "clone": command("git clone of this repository", "git", "clone", "-q", "--no-hardlinks", ROOT, "clone"),
        "untar": command("unpack Python's standard library", "tar", "-xf", archive),
        "tree": command("read that fresh tree", "tar", "-cf", "/dev/zero", "tree", needs=("untar",)),
        "rm": command("rm -r of both", "rm", "-r", "clone", "tree", needs=("clone", "untar")),
    }


def pack_standard_library(archive: Path) -> None:
    left_out = ("site-packages", "__pycache__")
    with tarfile.open(archive, "w") as tar:
        tar.add(sysconfig.get_path("stdlib"), "tree", filter=lambda one: None if one.name.endswith(left_out) else one)


def measure(system: System, row: Row, seconds: float, samples: Path | None = None) -> Result:
    if row.is_cold:
        system.remount()
    os.sync()  # a row does not pay for the writes of the one before it
    with ExitStack() as stack:
        ranks = [stack.enter_context(_start(system, row, rank, seconds)) for rank in range(row.ranks)]
        _hear(ranks, row)
        if row.is_cold:
            drop_kernel_caches()
        profile = stack.enter_context(sampling(system.hosts, [rank.pid for rank in ranks], samples)) if samples else {}
        before = read_clocks(system.hosts)
        for rank in ranks:
            rank.stdin.write(b"\n")
        starts, ends, amounts = zip(*_hear(ranks, row), strict=True)
        after = read_clocks(system.hosts)
    us: dict[str, dict[str, float]] = {}
    for clock, ran_s in sorted(after.items()):
        times = us.setdefault(clock.process, {})
        times[clock.kind] = times.get(clock.kind, 0.0) + (ran_s - before.get(clock, 0.0)) * 1e6 / sum(amounts)
    return Result(sum(amounts), max(ends) - min(starts), us, profile)


def _start(system: System, row: Row, rank: int, seconds: float) -> subprocess.Popen[bytes]:
    arguments = json.dumps(row.arguments | {"rank": rank, "ranks": row.ranks, "seconds": seconds})
    command = [*system.client.prefix, system.python, "-P", p.__file__, row.program.__name__, arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, cwd=system.point)


def _hear(ranks: list[subprocess.Popen[bytes]], row: Row) -> list[list[float]]:
    lines = [rank.stdout.readline() for rank in ranks]
    if not all(lines):
        raise Failed(f"{row.title}: the program has failed: see above")
    return [*map(json.loads, lines)]
