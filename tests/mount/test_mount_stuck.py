"""Bytes that cannot be stored hold up what was promised to follow them, and nothing else."""

import fcntl
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.waits import sync, wait_until
from mount.test_mount_outages import DATA, frozen, prepared, waits_in_fuse

MAP = """
import ctypes
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
fd = os.open("shard", os.O_CREAT | os.O_RDWR)
os.ftruncate(fd, 2_000_000)
address = ctypes.c_void_p(libc.mmap(None, 2_000_000, 3, 1, fd, ctypes.c_long(0)))
"""
FILL = "ctypes.memset(address, 7, 2_000_000)"
WRITE = "os.write(os.open('shard', os.O_CREAT | os.O_WRONLY), bytes([7]) * 2_000_000)"
WAYS_TO_LET_GO = {
    "killed": f"{WRITE}; os.kill(os.getpid(), 9)",
    "unmapped": f"{MAP}os.close(fd); {FILL}; libc.munmap(address, 2_000_000); print(flush=True); input()",
    "unmapped and open": f"{MAP}{FILL}; libc.munmap(address, 2_000_000); print(flush=True); input()",
    "mapped at the exit": f"{MAP}os.close(fd); {FILL}; os._exit(0)",
}
MARKERS = (
    "open('made', 'x').close()",
    "os.mkdir('made')",
    "os.rename('old', 'made')",
    "os.unlink('old')",
    "os.truncate('old', 0)",
    "os.write(log, b'done'); os.close(log)",
)
# Even on a busy machine, this mount accepts some more changes before it finds that it is stuck.
STUCK_LATER = """
import sys, shoalfs.__main__, shoalfs.fs.pending.closing.closed_files as closes
closes._HELD_UP_S *= 3
sys.exit(shoalfs.__main__.main(sys.argv[1:]))
"""


def state_of(directory):
    return {path.name: path.stat().st_size for path in directory.iterdir()}


def test_no_change_passes_what_a_program_has_let_go_of(fresh):
    fresh.up()
    point = fresh.mount("writer")
    for way, code in WAYS_TO_LET_GO.items():
        places = [f"{way}/{number}" for number in range(len(MARKERS))]
        for place in (way, *places):
            (point / place).mkdir()
            (point / place / "log").touch()
            (point / place / "old").write_bytes(b"old")
        writer = prepared(point / way, code)
        markers = [prepared(point / place, marker) for place, marker in zip(places, MARKERS, strict=True)]
        with fresh.unhung(90):
            with frozen(fresh, "chunkserver"):
                writer.stdin.write(b"\n")
                if not writer.stdout.readline():
                    writer.wait(30)
                for marker in markers:
                    marker.stdin.write(b"\n")
                time.sleep(0.5)
                assert [marker.poll() for marker in markers] == [None] * len(markers), way
                for place in places[:-1]:  # a file that is still open is in no order
                    assert state_of(fresh.point / place) == {"log": 0, "old": 3}, place
            for program in (*markers, writer):
                program.communicate(b"\n" * (program is writer), timeout=60)
            assert not any(marker.returncode for marker in markers)
        assert (fresh.point / way / "shard").read_bytes() == bytes([7]) * 2_000_000
    fresh.umount("writer")


def work_in(directory, name):
    """Calls of all kinds, on names of its own."""
    path = directory / name
    with open(path, "wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(DATA)
    sync(path)
    path.chmod(0o600)
    assert path.rename(directory / f"{name}.moved").read_bytes() == DATA
    (directory / f"{name}.moved").unlink()
    path.mkdir()
    assert os.listdir(path) == []
    os.statvfs(directory)


@pytest.fixture
def coded(fresh):
    """The directory `coded` has a pool that needs all chunkservers. The default pool can spare one."""
    fresh.run("up", fresh.point, "--state", fresh.state, "--mkdir", "-d", "--nodes", 3, "--replicas", 2)
    fresh.run("pool", "create", "coded", "--erasure", "2+1", "--state", fresh.state)
    (fresh.point / "coded").mkdir()
    fresh.run("pool", "use", "coded", fresh.point / "coded")
    return fresh


def kill_a_chunkserver(cluster):
    cluster.kill(next(record.name for record in cluster.records() if record.name.startswith("chunkserver")))


@pytest.mark.release
def test_a_pool_that_lacks_a_server_holds_up_only_its_own_writers(coded):
    point, large = coded.mount("writer"), DATA * 500
    with coded.unhung(90), ThreadPoolExecutor(200) as threads, open(point / "coded/begun", "wb", buffering=0) as begun:
        begun.write(DATA)
        kill_a_chunkserver(coded)
        waiting = [threads.submit((point / "coded/large").write_bytes, large)]
        wait_until(lambda: "waiting for chunkserver" in str(coded.status()["notes"]), "the mount knows of the outage")
        waiting += [threads.submit((point / f"coded/{number}").write_bytes, DATA) for number in range(140)]
        waiting.append(threads.submit(begun.close))
        wait_until(lambda: len(os.listdir(coded.point / "coded")) == len(waiting), "all have begun")
        work_in(point, "here")
        work_in(coded.point, "there")
        (point / "large").write_bytes(large)
        assert not any(one.done() for one in waiting)
        coded.up()
        for one in waiting:
            one.result()
    assert [(coded.point / "coded" / name).read_bytes() for name in ("large", "begun", "139")] == [large, DATA, DATA]
    coded.umount("writer")


@pytest.mark.release
def test_other_mounts_wait_only_for_the_names_that_a_stuck_mount_owes(coded):
    point, other = coded.mount("stuck", "close=early", program=("-c", STUCK_LATER)), coded.point
    (point / "common/below").mkdir(parents=True)  # names in the other's kernel would keep it from its write lease
    (point / "common/below/old").write_bytes(b"old")
    sync(point / "common")
    for name in ("idle", "apart", "apart/shared"):  # or `common` would be shared beside it
        (other / name).mkdir()
    (other / "idle/log").touch()
    late = prepared(point / "idle", "open('late', 'x')")
    with coded.unhung(90), ThreadPoolExecutor() as threads:
        for number, mount in enumerate((point, other) * 4):
            (mount / f"apart/shared/{number}").touch()
        with frozen(coded, "chunkserver-1"):
            (point / "coded/file").write_bytes(DATA)
            (point / "common/new").write_bytes(b"owed")
            (point / "common/directory").mkdir()
            (point / "apart/shared/claimed").touch(exist_ok=False)
            (point / "apart/shared/made").mkdir()
            owed = [threads.submit((other / "coded/file").read_bytes)]
            assert (other / "common/below/old").read_bytes() == b"old"
            before = (point / "common").stat()
            work_in(other / "common", "theirs")
            late.stdin.write(b"\n")
            wait_until(lambda: waits_in_fuse(late), "a later change waits")
            assert os.listdir(other / "idle") == ["log"]
            assert (point / "common/below/old").read_bytes() == b"old"
            assert (point / "common/theirs").is_dir()
            during = (point / "common").stat()
            assert during.st_mtime_ns == (other / "common").stat().st_mtime_ns > before.st_mtime_ns
            work_in(other / "apart/shared", "theirs")
            for mount in (point, other):
                subprocess.run(["df", mount / "common", mount / "apart/shared"], check=True)  # opens them, as tar does
            owed += [threads.submit((other / "common/new").read_bytes), threads.submit(os.listdir, other / "common")]
            owed.append(threads.submit((other / "apart/shared/made").is_dir))
            time.sleep(0.5)
            assert not any(one.done() for one in owed)
        assert [one.result() for one in owed[:2]] == [DATA, b"owed"]
        assert sorted(owed[2].result()) == ["below", "directory", "new", "theirs"]
        assert owed[3].result()
        late.communicate(timeout=60)
        assert late.returncode == 0
    for mount in (point, other):
        wait_until(lambda mount=mount: (mount / "common").stat().st_nlink == 5, "the link count is known again")
        assert (mount / "common").stat().st_ctime_ns >= during.st_ctime_ns
    coded.umount("stuck")
