"""Which calls wait for their commits (fs/fuse/bursts.py). The mount's timers send nothing, so the leader has only what
a call has waited for."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster import PATIENT
from harness.waits import sync
from shoalfs.client.mounted.system_calls import syncfs
from shoalfs.fs.fuse.bursts import WAITING_CALLS

pytestmark = pytest.mark.essential


@pytest.fixture(scope="module")
def root(session_cluster):
    if session_cluster is None:
        pytest.skip("this is about shoalfs itself")
    yield session_cluster.mount("bursts", program=(PATIENT, "--bursts"))
    session_cluster.umount("bursts")


@pytest.fixture
def here(root, mnt):
    """A directory in which the native extension has begun to create files."""
    (directory := root / mnt.name / "here").mkdir()
    for number in range(40):
        (directory / f"old{number}").write_bytes(b"old")
    sync(directory)
    return directory


def is_all_committed(cluster, directory):
    """Whether an fsync finds nothing to send."""
    before = cluster.counters()["mutations"]
    sync(directory)
    return cluster.counters()["mutations"] == before


def in_new_thread(work, *arguments):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(work, *arguments).result()


def save(path, size=10, mode="wb"):
    with open(path, mode, buffering=0) as file:
        file.write(bytes(size))


def burst(here):
    """Returns its last file."""
    names = [os.urandom(8).hex() for _ in range(20)]
    for name in names:
        save(here / name)
    return here / names[-1]


CALLS = {
    "a new file": lambda here: save(here / "new"),
    "a new file with chunks": lambda here: save(here / "new", 500_000),
    "an overwrite": lambda here: save(here / "old1"),
    "an append": lambda here: save(here / "old1", mode="ab"),
    "a truncation": lambda here: save(here / "old1", 0),
    "a file that is created for reading": lambda here: os.close(os.open(here / "new", os.O_RDONLY | os.O_CREAT)),
    "mkdir": lambda here: (here / "new").mkdir(),
    "symlink": lambda here: (here / "new").symlink_to("old1"),
    "link": lambda here: os.link(here / "old1", here / "new"),
    "unlink": lambda here: (here / "old1").unlink(),
    "rename": lambda here: (here / "old1").rename(here / "old2"),
    "chmod": lambda here: (here / "old1").chmod(0o600),
    "setxattr": lambda here: os.setxattr(here / "old1", "user.step", b"7"),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_single_call_waits_for_its_commit(cluster, here, call):
    in_new_thread(CALLS[call], here)
    assert is_all_committed(cluster, here)


@pytest.mark.parametrize("size", [0, 10, 500_000, 3_000_000])
def test_a_single_rename_of_an_open_file_waits_for_its_commit(cluster, here, size):
    with open(here / "new.tmp", "wb", buffering=0) as file:
        file.write(bytes(size))
        in_new_thread(os.rename, here / "new.tmp", here / "new")
        assert is_all_committed(cluster, here / "new")


def test_the_calls_of_a_burst_do_not_wait(cluster, here):
    """A slow machine may interrupt any one burst."""
    assert any(burst(here) and not is_all_committed(cluster, here) for _ in range(20))


@pytest.mark.parametrize("change", [lambda path: path.chmod(0o600), lambda path: path.rename(f"{path}.done")])
def test_a_single_change_of_a_buffered_file_waits_for_its_commit(cluster, here, change):
    in_new_thread(change, burst(here))
    assert is_all_committed(cluster, here)


def test_the_first_calls_of_a_thread_wait_beside_the_burst_of_another(cluster, here):
    burst(here)
    in_new_thread(lambda: [save(here / f"shard{number}") for number in range(WAITING_CALLS)])
    assert is_all_committed(cluster, here)


def test_syncfs_commits_the_end_of_a_burst_and_open_files(cluster, here):
    if "syncfs do not reach" in (cluster.state / "log/bursts.log").read_text():
        pytest.skip("this kernel does not pass syncfs(2) on")
    with open(here / "old1", "r+b", buffering=0) as log:
        log.write(bytes(100))
        burst(here)
        syncfs(log.fileno())
        assert is_all_committed(cluster, here / "old1")
