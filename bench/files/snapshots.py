"""What snapshots cost, on mounts (needs root). Each figure is a median; the candidates take turns.

take:  the time to take a snapshot of a thousand files, and of a million.
write: creates and overwrites without snapshots and with 50. Each overwrite is the file's first after a snapshot.
epoch: all files in random order on a new mount, from the live tree and from a snapshot, after a tenth has changed.
"""

import argparse
import os
import random
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

from harness.cluster import Cluster, shoal
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.host.connection import Operator, call, locate
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.write_batch import WriteBatch

_SNAPSHOTS = 50
_SIZES = {"4 KiB": 4 << 10, "110 KiB": 110 << 10}
_DIRECTORIES = 10
_PER_DIRECTORY = 1_000
_READERS = 4
_names = count()


def _started(stack: ExitStack, release: str = "") -> Cluster:
    cluster = stack.enter_context(Cluster("--no-ui"))
    done = shoal("up", cluster.point, "--state", cluster.state, "--mkdir", "-d", "--no-ui", release=release)
    assert done.returncode == 0, done.stderr
    return cluster


def _take(cluster: Cluster) -> tuple[str, float]:
    """The name, and the seconds without the start of a command."""

    async def timed(operator: Operator) -> tuple[str, float]:
        began = time.monotonic()
        made = await SnapshotClient(operator.leader).take(b"/", f"s{next(_names)}")
        return made.name, time.monotonic() - began

    return call(locate(None, None, str(cluster.state)), timed)


def _compare(title: str, rounds: int, candidates: Mapping[str, Callable[[], float]]) -> None:
    results = {name: list[float]() for name in candidates}
    turns = deque(candidates.items())
    for _ in range(rounds):
        turns.rotate()
        for name, measure in turns:
            results[name].append(measure())
    medians = [statistics.median(values) for values in results.values()]
    for (name, values), median, before in zip(results.items(), medians, [None, *medians], strict=False):
        ratio = "" if before is None else f"{median / before:6.2f} of the line above"
        print(f"{title:28}{name:16}{median:10.1f}  ({min(values):.1f} to {max(values):.1f}) {ratio}", flush=True)


def _fill(store: LmdbStore, files: int) -> None:
    """Empty files, by the functions that the operations use."""
    for first in range(0, files, _PER_DIRECTORY):
        with store.write() as txn:
            batch = WriteBatch(txn)
            directory = _make(batch, ROOT_INODE, first, 0o40755)
            for number in range(first, min(first + _PER_DIRECTORY, files)):
                _make(batch, directory, number, 0o100644)
            batch.flush()


def _make(batch: WriteBatch, ino: InodeId, number: int, mode: int) -> InodeId:
    parent = inodes.load(batch, ino)
    child = inodes.make(batch, parent, mode=mode, uid=0, gid=0, now_ns=0, rdev=0, size_bytes=0)
    inodes.store(batch, dentry.insert(batch, parent, b"%09d" % number, child, 0))
    return child.ino


def take(files: int, rounds: int) -> None:
    with ExitStack() as stack:
        candidates = {}
        for number in (1_000, files):
            cluster = _started(stack)
            cluster.down()
            store = LmdbStore.open(str(cluster.state / "data/mds-1/store"))
            _fill(store, number)
            store.checkpoint().write()
            store.close()
            cluster.up()
            _take(cluster)  # the leader connects to the targets
            candidates[f"{number} files"] = lambda cluster=cluster: 1000 * _take(cluster)[1]
        _compare("snapshot, ms", 3 * rounds, candidates)


def _paths(top: Path, files: int) -> list[Path]:
    return [top / str(number * _DIRECTORIES // files) / str(number) for number in range(files)]


def _write(paths: Iterable[Path], size_bytes: int) -> float:
    """Files per second, until all are committed."""
    paths, data = list(paths), os.urandom(size_bytes)
    directories = {path.parent for path in paths}
    for directory in directories:
        directory.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    for path in paths:
        path.write_bytes(data)
    for directory in directories:
        os.fsync(opened := os.open(directory, os.O_RDONLY))
        os.close(opened)
    return len(paths) / (time.monotonic() - began)


def write(files: int, rounds: int, before: str) -> None:
    with ExitStack() as stack:
        clusters = {"before": _started(stack, before)} if before else {}
        clusters |= {"no snapshots": _started(stack), f"{_SNAPSHOTS} snapshots": (kept := _started(stack))}
        for cluster in clusters.values():
            olds = [(_paths(cluster.point / name, files // 20), size_bytes) for name, size_bytes in _SIZES.items()]
            for paths, size_bytes in olds:
                _write(paths, size_bytes)
            for turn in range(_SNAPSHOTS):
                if cluster is kept:
                    _take(cluster)
                for paths, size_bytes in olds:
                    _write(paths[turn::_SNAPSHOTS], size_bytes)

        def measure(cluster: Cluster, name: str, *, creates: bool) -> float:
            if cluster is kept:
                _take(cluster)
            number = files // 20 if not creates else files // 8 if _SIZES[name] > 20_000 else files
            return _write(_paths(cluster.point / (f"new-{next(_names)}" if creates else name), number), _SIZES[name])

        for name in _SIZES:
            for verb, creates in (("creates", True), ("overwrites", False)):
                candidates = {key: partial(measure, one, name, creates=creates) for key, one in clusters.items()}
                _compare(f"{verb}/s, {name}", 2 * rounds - 1 if creates else rounds, candidates)


def _epoch(cluster: Cluster, options: str, files: int) -> float:
    point = cluster.mount("reader", options)
    began = time.monotonic()
    paths = [Path(directory, name) for directory, _, names in os.walk(point) for name in names]
    random.Random(1).shuffle(paths)
    with ThreadPoolExecutor(_READERS) as pool:
        shares = [paths[at::_READERS] for at in range(_READERS)]
        read = sum(pool.map(lambda share: sum(bool(path.read_bytes()) for path in share), shares))
    took_s = time.monotonic() - began
    cluster.umount("reader")
    assert read == files
    return files / took_s


def epoch(files: int, rounds: int) -> None:
    with ExitStack() as stack:
        cluster = _started(stack)
        for at, (name, size_bytes) in enumerate(_SIZES.items()):
            number = files if size_bytes > 20_000 else 3 * files
            _write(paths := _paths(cluster.point / str(at), number), size_bytes)
            snapshot, _ = _take(cluster)
            _write(paths[::10], size_bytes)
            ways = {"live": f"ro,subdir=/{at}", "snapshot": f"snapshot={snapshot},subdir=/{at}"}
            _compare(
                f"files/s, {name}", rounds, {key: partial(_epoch, cluster, one, number) for key, one in ways.items()}
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", choices=("take", "write", "epoch"))
    parser.add_argument("--files", type=int, help="1,000,000 for take; else 4,000, of which each row takes a multiple")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--before", default="", metavar="DIR", help="for write: also the package shoalfs in DIR")
    arguments = parser.parse_args()
    if arguments.what == "take":
        take(arguments.files or 1_000_000, arguments.rounds)
    elif arguments.what == "write":
        write(arguments.files or 4_000, arguments.rounds, arguments.before)
    else:
        epoch(arguments.files or 4_000, arguments.rounds)


if __name__ == "__main__":
    main()
