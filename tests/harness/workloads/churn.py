"""Two mounts change files that fill 70 % of a small pool, while mounts and leaders are killed. Any error fails."""

import ctypes
import json
import os
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

from harness.cluster import Cluster
from harness.waits import wait_until
from shoalfs.base.limits import KIB, MIB

FILES = 3  # of each mount
_PUNCH_HOLE = 0x03
_fallocate = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


@contextmanager
def small_cluster(target_bytes: int, *options: str, release: str = "") -> Iterator[Cluster]:
    """With the settings of a new cluster, but for the size of its targets."""
    with Cluster("--no-ui", *options, release=release) as cluster:
        cluster.up()
        cluster.down()
        described = cluster.state / "cluster.json"
        described.write_text(json.dumps(json.loads(described.read_text()) | {"target_bytes": target_bytes}))
        cluster.up()
        yield cluster


class Writer:
    """Has FILES files of up to ``file_bytes``, and knows what they must contain."""

    def __init__(self, name: str, directory: Path, file_bytes: int, seed: int) -> None:
        self.directory = directory
        self.written = Counter[str]()
        self._chance = Random(f"{name} {seed}")
        self._file_bytes = file_bytes
        self._noise = memoryview(self._chance.randbytes(2 * MIB))
        self._files = {f"{name}{number}": bytearray() for number in range(FILES)}
        for file in self._files:
            self._change(file, "save")

    def run(self, size_bytes: int) -> None:
        until_bytes = self.written.total() + size_bytes
        while self.written.total() < until_bytes:
            (kind,) = self._chance.choices(("save", "remove", "update", "append", "holes"), (1, 1, 8, 2, 2))
            self._change(self._chance.choice(list(self._files)), kind)

    def _change(self, name: str, kind: str) -> None:
        chance, content, whole = self._chance, self._files[name], self._file_bytes
        if kind == "remove":
            (self.directory / name).unlink()
        mode = {"save": "wb", "remove": "xb", "append": "ab"}.get(kind, "r+b")
        with open(self.directory / name, mode, buffering=0) as file:
            if kind in ("update", "holes"):
                length = chance.choice((5 * KIB, 64 * KIB, 300 * KIB, MIB))
                starts = [chance.randrange(whole - length) for _ in range(min(100, whole // 3 // length))]
                for start in starts if kind == "holes" else ():
                    assert _fallocate(file.fileno(), _PUNCH_HOLE, start, length) == 0, os.strerror(ctypes.get_errno())
                    content[start : start + length] = bytes(length)
                ranges = [(start, length) for start in starts[kind == "holes" :]]  # one hole stays
            else:
                del content[chance.randrange(whole * 3 // 4, whole) if kind == "append" else 0 :]
                if kind == "append":
                    file.truncate(len(content))
                ranges = [(start, min(MIB, whole - start)) for start in range(len(content), whole, MIB)]
            for start, length in ranges:
                content[start : start + length] = data = self._noise[chance.randrange(MIB) :][:length]
                assert os.pwrite(file.fileno(), data, start) == length
                self.written[kind] += length
            os.fsync(file.fileno())

    def verify(self, directory: Path) -> None:
        for name, content in self._files.items():
            is_right = (directory / name).read_bytes() == content
            assert is_right, f"{directory / name} has other bytes than were written"


class Churn:
    """``redundancy``: options of `shoal pool create`."""

    def __init__(self, cluster: Cluster, seed: int, *redundancy: str) -> None:
        self._cluster, self._chance = cluster, Random(seed)
        self.faults = Counter[str]()
        self._compacted_bytes = 0  # by leaders that were killed
        cluster.run("pool", "create", "churn", *redundancy, "--state", cluster.state)
        cluster.run("trash", "retention", "1d", "--state", cluster.state)
        (top := cluster.point / "churn").mkdir()
        cluster.run("pool", "use", "churn", top)
        self.pool_bytes = (found := os.statvfs(top)).f_blocks * found.f_frsize
        assert self.pool_bytes < 4096 * MIB, "the files are kept in memory, too"
        file_bytes = self.pool_bytes * 70 // 100 // (2 * FILES)
        self.writers = [Writer("a", top, file_bytes, seed), Writer("b", cluster.mount("b") / "churn", file_bytes, seed)]

    def compacted_bytes(self) -> int:
        return self._compacted_bytes + self._cluster.counters()["compacted_bytes"]

    def one_round(self, fault: str = "") -> None:
        """Write the pool's size once, and read each file through the other mount."""
        if fault == "mount":
            self._kill_mount()
        with ThreadPoolExecutor() as threads:
            running = [threads.submit(writer.run, self.pool_bytes // 2) for writer in self.writers]
            if fault == "leader":
                time.sleep(2 * self._chance.random())
                self._compacted_bytes = self.compacted_bytes()
                self._cluster.kill(f"mds-{self._cluster.status()['leader']}")
                self._cluster.up()
            for one in running:
                one.result()
        self.faults[fault or "none"] += 1
        for writer, other in zip(self.writers, self.writers[::-1], strict=True):
            writer.verify(other.directory)

    def _kill_mount(self) -> None:
        """It has a removed file open, with a tenth of the pool. Its successor is at another mount point, so nothing
        ends its session."""
        writer = self.writers[1]
        descriptor = os.open(writer.directory / "removed", os.O_CREAT | os.O_WRONLY)
        (writer.directory / "removed").unlink()
        for _ in range(self.pool_bytes // 10 // MIB):
            os.write(descriptor, bytes(MIB))
        self._cluster.kill_mount(writer.directory.parent.name)
        with suppress(OSError):
            os.close(descriptor)
        writer.directory = self._cluster.mount(f"b{self.faults['mount']}") / "churn"

    def check(self) -> None:
        wait_until(lambda: not self._cluster.findings(), "fsck is clean", 60)
        self._cluster.run("fsck", "--deep", "--state", self._cluster.state)
