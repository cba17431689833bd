"""What ordinary calls on random names cost the leader, with and without a holder."""

import fcntl
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import counted_cluster
from harness.cluster import PATIENT, Cluster
from harness.faults.held import needs_resend
from harness.waits import sync, until_leased

session_cluster, mnt = counted_cluster.session_cluster, counted_cluster.mnt

CALLS = 40
BEFORE = 24  # calls that are not counted: they get the leases, or make the inode contended
MORE = 10  # of each kind for all calls together: leases end, and the last batch leaves


class Place:
    """One directory on two mounts."""

    def __init__(self, here: Path, there: Path) -> None:
        self.here, self.there, self._chance = here, there, random.Random(1)
        here.mkdir()
        until_leased(here.parent)  # earlier rows have made it contended
        until_leased(here)

    def name(self) -> str:
        return self._chance.randbytes(8).hex()

    def new(self, directory: Path | None = None, size: int = 3_000, *, syncs: bool = False) -> Path:
        return write((directory or self.here) / self.name(), "xb", size, syncs=syncs)

    def files(self, directory: Path) -> list[Path]:
        made = [self.new(directory) for _ in range(BEFORE + CALLS)]
        sync(directory)
        return made


def write(path: Path, mode: str, size: int = 100, *, syncs: bool = False) -> Path:
    with open(path, mode, buffering=0) as file:
        file.write(bytes(size))
        if syncs:
            os.fsync(file.fileno())
    return path


def lock_and_remove(path: Path) -> None:
    with open(path, "x") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        path.unlink()


def read_there(at: Place) -> list[Path]:
    made = at.files(at.there)
    assert all(path.read_bytes() for path in made)
    return [at.here / path.name for path in made]


def directories_from_there(at: Place) -> list[Path]:
    names = [at.name() for _ in range(BEFORE + CALLS)]
    for name in names:
        (at.there / name).mkdir()
    sync(at.there)
    return [at.here / name for name in names]


def only_here(at: Place) -> list[Path]:
    return [at.here] * (BEFORE + CALLS)


def in_turn(at: Place) -> list[Path]:
    return [at.here, at.there] * ((BEFORE + CALLS) // 2)


def older(at: Place) -> list[Path]:
    return at.files(at.here)


class Row(NamedTuple):
    """``call`` is made on each path of ``paths``. The bounds are for one call.
    ``reads``: lookups, stats, opens and listings."""

    paths: Callable[[Place], list[Path]]
    call: Callable[[Place, Path], object]
    reads: float = 0
    recalls: float = 0
    entries: float = 0


ROWS = {
    "create": Row(only_here, Place.new),
    "create 110 KiB": Row(only_here, lambda at, path: at.new(path, 110 << 10)),
    "create in another mount's directories": Row(directories_from_there, Place.new, reads=3, recalls=3),
    "create and fsync": Row(only_here, lambda at, path: at.new(path, syncs=True), entries=1),
    "replace by rename": Row(older, lambda at, path: at.new().rename(path)),
    "overwrite": Row(older, lambda at, path: write(path, "wb")),
    "append": Row(only_here, lambda at, path: write(path / "log", "ab")),
    "overwrite one file": Row(only_here, lambda at, path: write(path / "state", "wb")),
    "append and fsync": Row(only_here, lambda at, path: write(path / "log", "ab", syncs=True), entries=1),
    "lock file": Row(only_here, lambda at, path: lock_and_remove(path / at.name())),
    "extended attribute": Row(older, lambda at, path: os.setxattr(path, "user.tag", at.name().encode())),
    "remove what was read there": Row(read_there, lambda at, path: path.unlink(), reads=1),
    "create here, read there": Row(only_here, lambda at, _: (at.there / at.new().name).read_bytes(), 3, 2, 1),
    "create in turn": Row(in_turn, Place.new, reads=1),
    "append in turn": Row(in_turn, lambda at, path: write(path / "log", "ab"), reads=1, entries=1),
}


@pytest.fixture(params=["", pytest.param("holder", marks=needs_resend)])
def points(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[list[Path]]:
    names = ("counted-here", "counted-there")
    # Names that expire in a contended directory above would add lookups by the clock, and not by the call.
    options = f"entry_timeout_ms=300000,{request.param}".rstrip(",")
    try:
        yield [cluster.mount(name, options, (PATIENT,)) for name in names]
    finally:
        for name in names:
            cluster.umount(name)


@pytest.mark.in_ci("")
def test_requests_recalls_and_log_entries_of_each_call(cluster: Cluster, mnt: Path, points: list[Path]):
    too_many = {}
    for number, (title, row) in enumerate(ROWS.items()):
        at = Place(*(point / mnt.name / str(number) for point in points))
        paths = row.paths(at)
        for path in paths[:BEFORE]:
            row.call(at, path)
        sync(at.here)
        before = cluster.counters()
        for path in paths[BEFORE:]:
            row.call(at, path)
        sync(at.here)
        after = cluster.counters()
        counts = [after[what] - before[what] for what in ("questions", "recalls_sent", "entries")]
        if any(count > bound * CALLS + MORE for count, bound in zip(counts, row[2:], strict=True)):
            too_many[title] = counts
    assert not too_many, f"reads, recalls and log entries for {CALLS} calls"
