"""The workloads. Each is run by several processes at once, its ranks, with paths relative to the current directory.

A workload is a generator. It prepares, and yields. When all ranks are ready it does the work that is timed, and yields
how much it has done. When all ranks have finished it is sent their amounts, and may check what they have written. Every
byte that is read is compared. This module imports only the standard library, so that a rank starts quickly.
"""

import hashlib
import mmap
import os
import random
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from shoalfs.base.libc import checked, libc

KIB: Final = 1 << 10
MIB: Final = 1 << 20
BLOB: Final = random.Random(1).randbytes(5 * MIB)  # noqa: S311 - all files are cut from these bytes
FILES_PER_DIRECTORY: Final = 500
TENSOR_MIB: Final = 8
RECORD_BYTES: Final = 47_008  # as in the hard tests of IO500: no multiple of a page
SMALL_BYTES: Final = 3_901  # likewise
_SHAPES: Final = 1 << 16
_REMOVERS: Final = 8
_FILES_CHECKED: Final = 25

type Workload = Generator[float, Sequence[float]]


class WrongBytes(Exception):
    """A file does not hold what was written to it."""


class Rank(NamedTuple):
    """One of ``total`` processes. It stops working after ``seconds``."""

    number: int
    total: int
    seconds: float

    def within[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield items until the time is over, but at least the first."""
        end_s = time.monotonic() + self.seconds
        for item in items:
            yield item
            if time.monotonic() > end_s:
                return

    def shifted(self, shift: int) -> int:
        return (self.number + shift) % self.total


class Sample(NamedTuple):
    """A file, and where BLOB has its bytes."""

    path: str
    start: int
    size: int

    def write(self) -> None:
        with open(self.path, "wb") as file:
            file.write(memoryview(BLOB)[self.start : self.start + self.size])

    def verify(self) -> None:
        with open(self.path, "rb") as file:
            check(file.read(), *self)


def check(data: bytes | memoryview, path: str, start: int, size: int) -> None:
    if len(data) != size or not BLOB.startswith(data, start):
        raise WrongBytes(f"{path}: the bytes that were read are not those that were written")


def shuffled[T](items: Sequence[T], seed: int) -> list[T]:
    return random.Random(seed).sample(items, len(items))  # noqa: S311


def sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _sync_filesystem() -> None:
    """Sync the whole filesystem.

    On a local filesystem the sync of a directory leaves the bytes of its files in memory.
    """
    descriptor = os.open(".", os.O_RDONLY)
    try:
        checked(libc.syncfs(descriptor), "syncfs")
    finally:
        os.close(descriptor)


def evict(me: Rank, paths: Sequence[str]) -> Workload:
    """Drop synced files from this machine's page cache, which any user may do."""
    yield 0
    for path in paths:
        with open(path, "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    yield len(paths)


def remove(me: Rank, paths: Sequence[str], *, empty_first: bool) -> Workload:
    """A file that is emptied first leaves no bytes in a trash. Each call waits for a server, and Linux removes one name
    of a directory at a time, so threads take the files in any order."""

    def remove_all(part: Sequence[str]) -> None:
        for path in part:
            if empty_first:
                os.truncate(path, 0)
            os.unlink(path)

    order = shuffled(paths, me.number)
    yield 0
    with ThreadPoolExecutor(_REMOVERS) as threads:
        list(threads.map(remove_all, (order[first::_REMOVERS] for first in range(_REMOVERS))))
    yield len(paths)


# --- data sets --------------------------------------------------------------------------------------------------------


@cache
def _shape(kib: int, number: int) -> tuple[int, int]:
    """Sizes are log-normal, as those of photographs, with that mean."""
    chance = random.Random(number)  # noqa: S311
    return chance.randrange(2 * MIB), min(int(chance.lognormvariate(-0.125, 0.5) * kib * KIB), 2 * MIB)


def sample(kib: int, number: int, per_directory: int = FILES_PER_DIRECTORY) -> Sample:
    """Directories of few files are grouped in parents, so that none has more than FILES_PER_DIRECTORY entries."""
    parent = f"{number // FILES_PER_DIRECTORY:05}/" if per_directory < FILES_PER_DIRECTORY // 10 else ""
    path = f"{kib}k-{per_directory}/{parent}{number // per_directory:05}/{number:08}.jpg"
    return Sample(path, *_shape(kib, number % _SHAPES))


def numbered(writer: int, writers: int, index: int, per_directory: int) -> int:
    """Writers take whole directories in turn."""
    return (index // per_directory * writers + writer) * per_directory + index % per_directory


def write_files(
    me: Rank, kib: int, count: int, per_directory: int = FILES_PER_DIRECTORY, *, sync: bool = False
) -> Workload:
    """A data set of ``count`` files. Without ``sync`` it ends at the last close."""
    numbers = (
        numbered(me.number, me.total, index, per_directory) for index in range(count // me.total + per_directory)
    )
    files = [sample(kib, number, per_directory) for number in numbers if number < count]
    directories, done = [], 0
    yield 0
    for file in me.within(files):
        if done % per_directory == 0:
            directories.append(os.path.dirname(file.path))
            os.makedirs(directories[-1], exist_ok=True)
        file.write()
        done += 1
    for directory in directories if sync else ():
        sync_directory(directory)
    if sync:
        _sync_filesystem()
    yield done


def share_of_epoch(
    me: Rank, kib: int, written: Sequence[int], per_directory: int = FILES_PER_DIRECTORY
) -> list[Sample]:
    """Return this rank's share of an epoch's files, shuffled.

    ``written`` has the number of files of each rank of :func:`write_files`, or that of a whole data set.
    """
    numbers = [
        numbered(writer, len(written), index, per_directory)
        for writer, count in enumerate(written)
        for index in range(me.shifted(writer), count, me.total)
    ]
    return [sample(kib, number, per_directory) for number in shuffled(numbers, me.number)]


def epoch(me: Rank, kib: int, written: Sequence[int], per_directory: int = FILES_PER_DIRECTORY) -> Workload:
    files, done = share_of_epoch(me, kib, written, per_directory), 0
    yield 0
    for file in me.within(files):
        file.verify()
        done += 1
    yield done


# --- large files ------------------------------------------------------------------------------------------------------


def place_of(offset: int, writer: int = 0) -> int:
    """Where BLOB has the bytes of a large file from this offset to the end of its MiB."""
    return (offset // MIB * 4_099 + writer * 65_537) % (4 * MIB) + offset % MIB


def write_large(me: Rank, name: str, mib: int) -> Workload:
    """A file for each rank, synced."""
    yield 0
    with open(f"{name}-{me.number}", "wb") as file:
        for offset in me.within(range(0, mib * MIB, MIB)):
            file.write(memoryview(BLOB)[place_of(offset, me.number) :][:MIB])
        file.flush()
        os.fsync(file)
        written_mib = file.tell() // MIB
    yield written_mib


def read_large(me: Rank, name: str, mib: int, shift: int = 0) -> Workload:
    """Each rank reads the file of the rank that is ``shift`` after it."""
    buffer, writer, done = memoryview(bytearray(MIB)), me.shifted(shift), 0
    yield 0
    with open(f"{name}-{writer}", "rb") as file:
        for offset in me.within(range(0, mib * MIB, MIB)):
            check(buffer[: file.readinto(buffer)], file.name, place_of(offset, writer), MIB)
            done += 1
    yield done


def load_mapped(me: Rank, name: str, mib: int, shift: int = 0) -> Workload:
    """As :func:`read_large`, but the file is mapped, and its tensors are copied in any order, as safetensors does."""
    writer, done = me.shifted(shift), 0
    order = [at for first in shuffled(range(0, mib, TENSOR_MIB), 3) for at in range(first, mib)[:TENSOR_MIB]]
    yield 0
    with open(f"{name}-{writer}", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as model:
        for at in me.within(order):
            check(model[at * MIB : (at + 1) * MIB], file.name, place_of(at * MIB, writer), MIB)
            done += 1
    yield done


# --- one directory or file for all ranks ------------------------------------------------------------------------------


def hashed_name(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _small(directory: str, number: int, size: int, version: int, name: Callable[[str], str]) -> Sample:
    return Sample(f"{directory}/{name(str(number))}", (number + version) * 4_099 % MIB, size)


def create_files(
    me: Rank,
    directory: str,
    size: int,
    count: int,
    *,
    rename: bool = False,
    hashed: bool = False,
    version: int = 0,
    shift: int = 1,
) -> Workload:
    """Each rank writes up to ``count`` files, and syncs the directory. ``{}`` in its name stands for the rank.
    ``rename``: each file is written under another name first. ``hashed``: the names are hashes instead of numbers.
    Another ``version`` has other bytes. Afterwards each rank checks some files of the rank that is ``shift`` after
    it."""
    own, done, name = directory.format(me.number), 0, hashed_name if hashed else str
    os.makedirs(own, exist_ok=True)
    yield 0
    for index in me.within(range(count)):
        file = _small(own, index * me.total + me.number, size, version, name)
        if rename:
            file._replace(path=f"{file.path}.tmp").write()
            os.rename(f"{file.path}.tmp", file.path)
        else:
            file.write()
        done += 1
    sync_directory(own)
    other = me.shifted(shift)
    written = int((yield done)[other])
    for index in range(written - 1, -1, -max(1, written // _FILES_CHECKED)):
        _small(directory.format(other), index * me.total + other, size, version, name).verify()


def _records(rank: int, ranks: int, count: int, *, interleaved: bool) -> range:
    return range(rank, count * ranks, ranks) if interleaved else range(rank * count, (rank + 1) * count)


def write_records(me: Rank, name: str, mib: int, *, interleaved: bool = False, shift: int = 1) -> Workload:
    """Each rank writes up to ``mib`` of one file, in calls of RECORD_BYTES, and syncs it. ``{}`` in the name stands for
    the rank. Afterwards each rank checks all records of the rank that is ``shift`` after it."""
    count, done = mib * MIB // RECORD_BYTES, 0
    with suppress(FileExistsError):  # MooseFS reports that even without O_EXCL, if another rank is creating the file
        os.close(os.open(name.format(me.number), os.O_WRONLY | os.O_CREAT, 0o666))
    yield 0
    with open(name.format(me.number), "r+b", buffering=0) as file:
        for record in me.within(_records(me.number, me.total, count, interleaved=interleaved)):
            left = memoryview(BLOB)[record * 4_099 % MIB :][:RECORD_BYTES]
            while left:
                left = left[os.pwrite(file.fileno(), left, (record + 1) * RECORD_BYTES - len(left)) :]
            done += 1
        os.fsync(file)
    other = me.shifted(shift)
    written = round((yield done * RECORD_BYTES / MIB)[other] * MIB / RECORD_BYTES)
    with open(name.format(other), "rb", buffering=0) as file:
        for record in _records(other, me.total, count, interleaved=interleaved)[:written]:
            data = os.pread(file.fileno(), RECORD_BYTES, record * RECORD_BYTES)
            check(data, name.format(other), record * 4_099 % MIB, RECORD_BYTES)
