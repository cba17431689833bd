"""A cache directory under the calls with which vLLM stores and loads blocks."""

import errno
import fcntl
import hashlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import Cluster, shoal
from harness.waits import wait_until
from shoalfs.base.limits import KIB, MIB

SIZE, BLOCK = 8 * MIB, 256 * KIB
FIT = SIZE // BLOCK


def block(cache: Path, number: int) -> tuple[Path, bytes]:
    name = hashlib.sha256(b"%d" % number).hexdigest()
    return cache / name[:3] / name[3:5] / f"{name}.bin", name.encode() * (BLOCK // len(name))


def used_bytes(cache: Path) -> int:
    return int(os.getxattr(cache, "system.shoal.usage").split()[0].removeprefix(b"size_bytes="))


def try_store(path: Path, data: bytes) -> bool:
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".tmp")
        try:
            temporary.write_bytes(data)
            temporary.replace(path)
        except OSError as error:
            if error.errno not in (errno.EDQUOT, errno.ENOENT):  # eviction is behind, or has overtaken this writer
                raise
            temporary.unlink(missing_ok=True)
            return False
    return True


def store(cache: Path, numbers: range) -> None:
    for number in numbers:
        wait_until(lambda number=number: try_store(*block(cache, number)), "eviction makes room")
        assert used_bytes(cache) <= SIZE * 11 // 10


def was_read(cluster: Cluster, path: Path) -> bool:
    with shoalfs.connect(state=str(cluster.state)) as client:
        return client.stat(path).atime_ns > client.stat(path).ctime_ns


@pytest.mark.release
def test_cache_takes_ten_times_its_size_and_keeps_what_was_read(fresh: Cluster):
    fresh.up()
    here, there = fresh.point / "kv", fresh.mount("other", "noatime") / "kv"
    with fresh.unhung():
        here.mkdir()
        fresh.run("trash", "retention", "1d", "--state", fresh.state)
        assert "only an empty directory" in shoal("scratch", "set", fresh.point, "--evict-above", SIZE).stderr
        fresh.run("scratch", "set", here, "--evict-above", SIZE)
        store(here, range(FIT - 2))
        wait_until(lambda: json.loads(fresh.run("scratch", "get", here, "--json"))["used_bytes"] > MIB, "it counts")
        assert "at once: add --yes" in shoal("scratch", "set", here, "--evict-above", MIB).stderr
        hot, data = block(there, 0)
        assert hot.read_bytes() == data
        wait_until(lambda: was_read(fresh, hot.relative_to(there.parent)), "the leader knows of the read")
        fresh.umount("other")
        fresh.kill("mds")
        fresh.up()
        store(here, range(FIT - 2, FIT + 8))
        assert not block(here, 1)[0].exists()
        fresh.mount("other")
        with hot.open("rb") as opened:
            numbers = iter(range(1_000, 10_000))
            wait_until(lambda: try_store(*block(here, next(numbers))) and not hot.exists(), "it is evicted", 120.0)
            assert opened.read() == data
        wait_until(lambda: used_bytes(here) <= SIZE, "the closed file does not count")
        with ThreadPoolExecutor() as writers:
            list(writers.map(store, (here, there), (range(100, 100 + 5 * FIT), range(500, 500 + 5 * FIT))))
        assert used_bytes(here) > SIZE * 3 // 4
        assert json.loads(fresh.run("scratch", "get", hot.parent, "-o", "json"))["evict_above_bytes"] == SIZE
        assert json.loads(fresh.run("trash", "list", "--state", fresh.state, "-o", "json")) == []
        fresh.fsck()


def test_lock_files_are_not_evicted(cluster: Cluster, mnt: Path):
    cluster.run("scratch", "set", mnt, "--evict-above", SIZE)
    (mnt / "empty").touch()
    for name in ("flock", "fcntl", "free"):
        (mnt / name).write_text("the holder's pid")
    with open(mnt / "flock", "a") as one, open(mnt / "fcntl", "a") as other:
        fcntl.flock(one, fcntl.LOCK_EX)
        fcntl.lockf(other, fcntl.LOCK_EX)
        store(mnt, range(FIT + 8))
        wait_until(lambda: not block(mnt, 0)[0].exists(), "a younger file is evicted")
        assert sorted(path.name for path in mnt.iterdir() if path.is_file()) == ["empty", "fcntl", "flock"]
    cluster.run("scratch", "unset", mnt)
