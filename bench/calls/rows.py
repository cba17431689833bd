"""The operations whose calls are counted. Each is a generator: it gets one directory as two mounts show it, and yields
after every operation."""

import fcntl
import os
import secrets
from collections.abc import Callable, Iterator
from itertools import count, cycle
from pathlib import Path

Row = Callable[[Path, Path], Iterator[object]]


def fresh(directory: Path) -> Path:
    return directory / secrets.token_hex(12)


def save(path: Path, size_bytes: int, flags: int = os.O_TRUNC, *, syncs: bool = False) -> Path:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | flags)
    try:
        os.write(descriptor, os.urandom(size_bytes))
        if syncs:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return path


def append_and_fsync(here: Path, _: Path) -> Iterator[None]:
    with open(here / "log", "ab", buffering=0) as log:
        while log.write(os.urandom(100)):
            yield os.fsync(log)


def publish(here: Path, there: Path) -> Iterator[bytes]:
    while True:
        published = save(fresh(here), 256_000).rename(fresh(here))
        yield (there / published.name).read_bytes()


def count_under_lock(*directories: Path) -> Iterator[None]:
    save(directories[0] / "count", 8)
    for directory in cycle(directories):
        with open(directory / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            save(directory / "count", len((directory / "count").read_bytes()))
        yield


ROWS: dict[str, Row] = {
    "append and fsync": append_and_fsync,
    "create 200 KB and fsync": lambda here, _: (save(fresh(here), 200_000, syncs=True) for _ in count()),
    "create in turn": lambda *both: (save(fresh(each), 3_000) for each in cycle(both)),
    "append in turn": lambda *both: (save(each / "log", 100, os.O_APPEND) for each in cycle(both)),
    "hand over 3 KB": lambda here, there: ((there / save(fresh(here), 3_000).name).read_bytes() for _ in count()),
    "publish 256 KB": publish,
    "count under a lock": count_under_lock,
}
