"""The workloads, each a function of a :class:`Tree` on one filesystem. What is read is verified."""

import hashlib
import logging
import mmap
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.ladder.load import Measured, Stopwatch, in_processes
from bench.ladder.place import Place

MIB: Final = 1 << 20
KIB: Final = 1 << 10
FILES_PER_DIRECTORY: Final = 500
STEP_S: Final = 0.25  # what an accelerator computes on one batch
BATCH: Final = 32
COPIERS: Final = ("tar", "cp -a", "rsync -a")
SOURCE_TOOLS: Final = ("tar x", "cp -r", "git clone", "rm -r")


@dataclass(frozen=True)
class Sizes:
    files: int
    listed: int
    large_mib: int
    checkpoint_mib: int
    procs: int


class Tree:
    """One filesystem under test, with what the workloads before have left on it."""

    def __init__(self, place: Place, root: Path, sizes: Sizes, seed: int) -> None:
        self.place, self.root, self.sizes = place, root, sizes
        self.chance = random.Random(seed)
        self.block = self.chance.randbytes(MIB)

    def content(self, size_bytes: int) -> bytes:
        return self.block[:size_bytes]

    def names(self, kind: str, count: int) -> list[Path]:
        return [self.root / kind / f"d{n // FILES_PER_DIRECTORY:03}" / f"f{n:06}" for n in range(count)]

    def shuffled(self, paths: list[Path]) -> list[Path]:
        return self.chance.sample(paths, len(paths))


# --- small files -----------------------------------------------------------------------------------------------------


def ingest(tree: Tree, size_kib: int, procs: int) -> Measured:
    paths = tree.names(f"{size_kib}k-{procs}", tree.sizes.files)
    for directory in sorted({path.parent for path in paths}):
        directory.mkdir(parents=True)
    content = tree.content(size_kib * KIB)

    def write(path: Path) -> None:
        with open(path, "wb", buffering=0) as file:
            file.write(content)

    # Each process fills directories of its own, as an ingest that was split by hand would.
    per = -(-len(paths) // procs)
    split = [paths[start : start + per] for start in range(0, len(paths), per)]
    interleaved = [path for row in zip(*split, strict=False) for path in row]
    return in_processes(write, interleaved, procs)


def ingest_tree(tree: Tree, per_directory: int, procs: int) -> Measured:
    """Files of 4 KiB into directories that are made on the way."""
    content = tree.content(4 * KIB)

    def fill(number: int) -> None:
        directory = tree.root / f"tree-{per_directory}-{procs}-{number}"
        directory.mkdir()
        for file in range(per_directory):
            (directory / f"f{file}").write_bytes(content)

    done = in_processes(fill, range(max(procs, tree.sizes.files // per_directory)), procs)
    return Measured(done.amount * per_directory, done.seconds, done.cpu_s)


def _ingested(tree: Tree, size_kib: int) -> list[Path]:
    """What :func:`ingest` by all processes has left. It runs now if it was not chosen."""
    paths = tree.names(f"{size_kib}k-{tree.sizes.procs}", tree.sizes.files)
    if not paths[0].parent.exists():
        ingest(tree, size_kib, tree.sizes.procs)
    return [path for path in paths if path.exists()]


def stat_storm(tree: Tree) -> Measured:
    paths = tree.shuffled(_ingested(tree, 4))
    tree.place.make_cold()

    def look(path: Path) -> None:
        assert os.stat(path).st_size == 4 * KIB

    return in_processes(look, paths, tree.sizes.procs)


def stat_again(tree: Tree) -> Measured:
    paths = tree.shuffled(_ingested(tree, 4))

    def look(path: Path) -> None:
        assert os.stat(path).st_size == 4 * KIB

    in_processes(look, paths, 1)
    return in_processes(look, paths, tree.sizes.procs)


def list_large(tree: Tree, *, again: bool = False, names_only: bool = False) -> Measured:
    """`ls -l`, or `ls`, of one directory."""
    directory = tree.root / "listed"
    if not directory.exists():
        directory.mkdir()
        in_processes(lambda n: (directory / f"entry-{n:07}").touch(), range(tree.sizes.listed), tree.sizes.procs)
    if not again:
        tree.place.make_cold()
    with Stopwatch() as watch:
        count = sum(1 for entry in os.scandir(directory) if names_only or entry.stat().st_size == 0)
    assert count == tree.sizes.listed, f"{count} entries listed"
    return Measured(count, watch.seconds, watch.cpu_s)


def git_status(tree: Tree) -> Measured:
    """Of a repository with nothing to say, for the second time."""
    repository = tree.root / "repository"
    git = ["git", "-C", repository, "-c", "user.name=bench", "-c", "user.email=bench", "-c", "gc.auto=0"]
    if not repository.exists():
        for number in range(tree.sizes.files):
            path = repository / f"d{number // 50:03}" / f"f{number:06}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(tree.content(KIB))
        subprocess.run([*git, "init", "-q"], check=True)
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "-qm", "all"], check=True)
    status = [*git, "status", "--porcelain"]
    assert not subprocess.run(status, check=True, capture_output=True).stdout
    with Stopwatch() as watch:
        assert not subprocess.run(status, check=True, capture_output=True).stdout
    return Measured(tree.sizes.files, watch.seconds, watch.cpu_s)


def _reader(tree: Tree, size_kib: int) -> Callable[[Path], None]:
    content = tree.content(size_kib * KIB)

    def read(path: Path) -> None:
        with open(path, "rb", buffering=0) as file:
            assert file.read() == content, path

    return read


def read_cold(tree: Tree, size_kib: int, procs: int) -> Measured:
    paths = tree.shuffled(_ingested(tree, size_kib))
    tree.place.make_cold()
    return in_processes(_reader(tree, size_kib), paths, procs)


def read_listed(tree: Tree, size_kib: int) -> Measured:
    """Cold, after each directory was looked into."""
    paths = tree.shuffled(_ingested(tree, size_kib))
    tree.place.make_cold()
    for directory in {path.parent for path in paths}:
        assert all(entry.stat().st_size for entry in os.scandir(directory))
    return in_processes(_reader(tree, size_kib), paths, tree.sizes.procs)


def read_again(tree: Tree, size_kib: int) -> Measured:
    """The second epoch."""
    paths = tree.shuffled(_ingested(tree, size_kib))
    read = _reader(tree, size_kib)
    in_processes(read, paths, tree.sizes.procs)
    return in_processes(read, tree.shuffled(paths), tree.sizes.procs)


def read_written(tree: Tree) -> Measured:
    """Files of 100 KiB, that were just written and synced; 49 MiB at most."""
    paths, content = tree.names("written", min(tree.sizes.files, FILES_PER_DIRECTORY)), tree.content(100 * KIB)
    paths[0].parent.mkdir(parents=True)
    for path in paths:
        path.write_bytes(content)
    subprocess.run(["sync", paths[0].parent], check=True)
    return in_processes(_reader(tree, 100), paths, 1)


def open_latency(tree: Tree) -> Measured:
    """open, read, close of one file after the other, by one process, cold."""
    return read_cold(tree, 4, 1)


# --- names -----------------------------------------------------------------------------------------------------------


def rename_all(tree: Tree) -> Measured:
    paths = _ingested(tree, 16)
    done = in_processes(lambda path: os.rename(path, path.with_suffix(".renamed")), paths, tree.sizes.procs)
    in_processes(lambda path: os.rename(path.with_suffix(".renamed"), path), paths, tree.sizes.procs)
    return done


def make_directories(tree: Tree) -> Measured:
    (tree.root / "made").mkdir()
    return in_processes(lambda n: (tree.root / "made" / f"{n}").mkdir(), range(tree.sizes.files // 4), tree.sizes.procs)


def remove_directories(tree: Tree) -> Measured:
    if not (tree.root / "made").exists():
        make_directories(tree)
    return in_processes(lambda n: (tree.root / "made" / f"{n}").rmdir(), range(tree.sizes.files // 4), tree.sizes.procs)


def unlink_all(tree: Tree) -> Measured:
    return in_processes(os.unlink, _ingested(tree, 16), tree.sizes.procs)


def copy_in(tree: Tree, tool: str) -> Measured:
    """A directory of files of 4 KiB, from memory, with owners, modes and times, by a program that people copy with."""
    count = tree.sizes.files // 2
    into = tree.root / f"copied by {tool}"
    into.mkdir()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
        source = Path(scratch) / "source"
        source.mkdir()
        for number in range(count):
            (source / f"f{number:06}").write_bytes(tree.content(4 * KIB))
        subprocess.run(["tar", "cf", f"{scratch}/tar", "-C", source, "."], check=True)
        commands = {
            "tar": ["tar", "xf", f"{scratch}/tar", "-C", into],
            "cp -a": ["cp", "-aT", source, into],
            "rsync -a": ["rsync", "-a", f"{source}/", into],
        }
        with Stopwatch() as watch:
            subprocess.run(commands[tool], check=True)
        for copied in source.iterdir():
            assert (into / copied.name).read_bytes() == copied.read_bytes()
            assert int((into / copied.name).stat().st_mtime) == int(copied.stat().st_mtime)
    return Measured(count, watch.seconds, watch.cpu_s)


def source_tree(tree: Tree, tool: str) -> Measured:
    """A tree like a program's source, from memory: eight files of 1 to 32 KiB in a directory, three levels deep. The
    time includes an fsync of the top. `rm -r` removes a tree that the mount has not seen."""
    count, into = tree.sizes.files // 2, tree.root / f"source by {tool}"
    with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
        source = Path(scratch) / "source"
        files = [Path(f"a{n // 512}/b{n // 64 % 8}/c{n // 8 % 8}/f{n}") for n in range(count)]
        for number, file in enumerate(files):
            (source / file).parent.mkdir(parents=True, exist_ok=True)
            (source / file).write_bytes(tree.block[number : number + (KIB << number % 6)])
        git = "git -c user.name=bench -c user.email=bench -c gc.auto=0 -C source"
        before, command = {
            "tar x": ('tar cf tar -C source . && mkdir "$0"', 'tar xf tar -C "$0"'),
            "cp -r": ("true", 'cp -r source "$0"'),
            "git clone": (
                f"{git} init -q && {git} add . && {git} commit -qm all && {git} gc -q",
                'git clone -q source "$0"',
            ),
            "rm -r": ('cp -r source "$0"', 'rm -r "$0"'),
        }[tool]
        subprocess.run(["sh", "-c", before, into], cwd=scratch, check=True)
        if tool == "rm -r":
            tree.place.make_cold()
        with Stopwatch() as watch:
            subprocess.run(["sh", "-c", f'{command} && sync "$1"', into, tree.root], cwd=scratch, check=True)
        if tool == "rm -r":
            assert not into.exists()
        else:
            assert all((into / file).read_bytes() == (source / file).read_bytes() for file in files)
    return Measured(count, watch.seconds, watch.cpu_s)


# --- logs ------------------------------------------------------------------------------------------------------------


def log_lines(tree: Tree) -> Measured:
    logger, path = logging.Logger("train"), tree.root / "train.log"
    handler = logging.FileHandler(path)
    logger.addHandler(handler)
    with Stopwatch() as watch:
        for step in range(tree.sizes.files):
            logger.info("step %d: loss 0.25, learning rate 0.001", step)
        handler.close()
    assert path.read_text().count("\n") == tree.sizes.files
    return Measured(tree.sizes.files, watch.seconds, watch.cpu_s)


def append_synced(tree: Tree) -> Measured:
    count, content, path = tree.sizes.files // 4, tree.content(4 * KIB), tree.root / "journal"
    with Stopwatch() as watch, open(path, "ab", buffering=0) as file:
        for _ in range(count):
            file.write(content)
            os.fsync(file.fileno())
    assert path.read_bytes() == content * count
    return Measured(count, watch.seconds, watch.cpu_s)


# --- large files -----------------------------------------------------------------------------------------------------


def _write_large(tree: Tree, path: Path, size_mib: int) -> None:
    with open(path, "wb", buffering=0) as file:
        for number in range(size_mib):
            file.write(number.to_bytes(8, "little") + tree.block[8:])
        os.fsync(file.fileno())


def write_large(tree: Tree) -> Measured:
    with Stopwatch() as watch:
        _write_large(tree, tree.root / "large", tree.sizes.large_mib)
    return Measured(tree.sizes.large_mib, watch.seconds, watch.cpu_s)


def read_large(tree: Tree) -> Measured:
    tree.place.make_cold()
    return _read_large(tree, tree.root / "large")


def read_large_written(tree: Tree) -> Measured:
    path = tree.root / "large written"
    _write_large(tree, path, tree.sizes.large_mib)
    measured = _read_large(tree, path)
    path.unlink()
    return measured


def _read_large(tree: Tree, path: Path) -> Measured:
    digest = hashlib.blake2b(tree.block[8:], digest_size=8).digest()
    buffer = memoryview(bytearray(MIB))
    checked = 0
    with Stopwatch() as watch, open(path, "rb", buffering=0) as file:
        for number in range(tree.sizes.large_mib):
            assert file.readinto(buffer) == MIB
            assert buffer[:8] == number.to_bytes(8, "little")
            if number % 16 == 0:  # hashing all of it would be measured instead
                checked += hashlib.blake2b(buffer[8:], digest_size=8).digest() == digest
    assert checked == -(-tree.sizes.large_mib // 16)
    return Measured(tree.sizes.large_mib, watch.seconds, watch.cpu_s)


def read_random(tree: Tree) -> Measured:
    """4 KiB at random places of the large file, cold."""
    offsets = [tree.chance.randrange(tree.sizes.large_mib * MIB // 4096) * 4096 for _ in range(tree.sizes.files)]
    tree.place.make_cold()
    path = tree.root / "large"

    def read(offset: int) -> None:
        descriptor = files.get(os.getpid()) or files.setdefault(os.getpid(), os.open(path, os.O_RDONLY))
        inside = offset % MIB
        got = os.pread(descriptor, 4096, offset)
        assert got[8 if inside == 0 else 0 :] == tree.block[inside + (8 if inside == 0 else 0) : inside + 4096]

    files: dict[int, int] = {}
    return in_processes(read, offsets, tree.sizes.procs)


def map_model(tree: Tree) -> Measured:
    """The large file is mapped, cold, and its pieces of 4 MiB are touched in random order, as tensors are loaded."""
    pieces = tree.chance.sample(range(tree.sizes.large_mib // 4), tree.sizes.large_mib // 4)
    tree.place.make_cold()
    with (
        Stopwatch() as watch,
        open(tree.root / "large", "rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as model,
    ):
        for piece in pieces:
            assert model[piece * 4 * MIB + 8 : (piece + 1) * 4 * MIB : 4096] == tree.block[8::4096] * 4
    return Measured(4 * len(pieces), watch.seconds, watch.cpu_s)


def checkpoint(tree: Tree) -> Measured:
    """Written to a temporary file, synced, renamed over the last one."""
    with Stopwatch() as watch:
        _write_large(tree, tree.root / "checkpoint.tmp", tree.sizes.checkpoint_mib)
        os.rename(tree.root / "checkpoint.tmp", tree.root / "checkpoint")
    return Measured(tree.sizes.checkpoint_mib, watch.seconds, watch.cpu_s)


# --- training --------------------------------------------------------------------------------------------------------


def data_loader(tree: Tree) -> Measured:
    """Workers read shuffled samples of 100 to 300 KiB; an accelerator takes a batch of 32 each quarter of a second. The
    amount is the number of accelerators that so many samples would have kept busy, per second and core: the rate is
    accelerators that one core feeds."""
    directory = tree.root / "samples"
    count = max(BATCH, tree.sizes.files // 8)
    if not directory.exists():
        directory.mkdir()
        sizes = [tree.chance.randrange(100 * KIB, 300 * KIB) for _ in range(count)]
        for number, size_bytes in enumerate(sizes):
            (directory / f"{number:06}").write_bytes(tree.content(size_bytes))
    paths = tree.shuffled(sorted(directory.iterdir()))
    tree.place.make_cold()

    def load(path: Path) -> None:
        with open(path, "rb", buffering=0) as file:
            data = file.read()
        assert data == tree.block[: len(data)]

    done = in_processes(load, paths, tree.sizes.procs)
    cores = os.cpu_count() or 1
    return Measured(len(paths) / BATCH * STEP_S / cores, done.seconds, done.cpu_s, done.latencies_s)


@dataclass(frozen=True)
class Workload:
    name: str
    unit: str
    run: Callable[[Tree], Measured]


def ladder(procs: int) -> list[Workload]:
    """All of them, in an order in which each finds what it needs."""
    small = [
        Workload(f"ingest {size} KiB, {n} proc", "files/s", lambda tree, size=size, n=n: ingest(tree, size, n))  # type: ignore[misc]
        for size in (4, 16, 100)
        for n in sorted({1, procs})
    ]
    cold = [
        Workload(f"read {size} KiB cold, {n} proc", "files/s", lambda tree, size=size, n=n: read_cold(tree, size, n))  # type: ignore[misc]
        for size in (4, 16, 100)
        for n in sorted({1, procs})
    ]
    return [
        *small,
        *(
            Workload(
                f"tree, {per} in a directory, {n} proc", "files/s", partial(ingest_tree, per_directory=per, procs=n)
            )
            for per, n in sorted({(5, 1), (50, 1), (50, procs)})
        ),
        Workload("append a log line", "lines/s", log_lines),
        Workload("append 4 KiB, fsync", "syncs/s", append_synced),
        *(Workload(f"copy by {tool}", "files/s", lambda tree, tool=tool: copy_in(tree, tool)) for tool in COPIERS),  # type: ignore[misc]
        *(Workload(f"source tree, {tool}", "files/s", partial(source_tree, tool=tool)) for tool in SOURCE_TOOLS),
        Workload("stat, cold", "files/s", stat_storm),
        Workload("stat, again", "files/s", stat_again),
        Workload("ls, cold", "entries/s", partial(list_large, names_only=True)),
        Workload("ls -l, cold", "entries/s", list_large),
        Workload("ls -l, again", "entries/s", lambda tree: list_large(tree, again=True)),
        Workload("git status", "files/s", git_status),
        *cold,
        Workload("read 4 KiB cold, listed", "files/s", lambda tree: read_listed(tree, 4)),
        Workload("read 4 KiB, 2nd epoch", "files/s", lambda tree: read_again(tree, 4)),
        Workload("read 100 KiB, 2nd epoch", "files/s", lambda tree: read_again(tree, 100)),
        Workload("read 100 KiB, just written", "files/s", read_written),
        Workload("open+read+close, cold", "files/s", open_latency),
        Workload("rename", "files/s", rename_all),
        Workload("mkdir", "dirs/s", make_directories),
        Workload("rmdir", "dirs/s", remove_directories),
        Workload("write large, fsync", "MiB/s", write_large),
        Workload("read large, just written", "MiB/s", read_large_written),
        Workload("read large, cold", "MiB/s", read_large),
        Workload("map large, cold", "MiB/s", map_model),
        Workload("read 4 KiB at random", "reads/s", read_random),
        Workload("checkpoint", "MiB/s", checkpoint),
        Workload("data loader", "accel/core", data_loader),
        Workload("unlink", "files/s", unlink_all),
    ]


def run(workload: Workload, tree: Tree) -> Measured:
    time.sleep(0.05)  # what the one before has left behind settles
    return workload.run(tree)
