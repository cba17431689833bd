"""All calls on files that a mount writes, in random order and beside a local directory; and what they cost the leader.

`test_mount_holder.py` makes the same calls while the mount is killed."""

import fcntl
import mmap
import os
import random
import re
import subprocess
import time
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from harness import counted_cluster
from harness.cluster import PATIENT
from harness.faults import shrunken_run
from harness.faults.catalogue import FAULTS, SEEDS
from harness.faults.mirrored import mirrored
from harness.routes.choice import forced, seeds_on_routes
from harness.users import run_as
from harness.waits import sync
from sim.broken import Broken

session_cluster, mnt = counted_cluster.session_cluster, counted_cluster.mnt

FILES = 20
FIELDS = ("mode", "uid", "gid", "size", "nlink", "atime_ns", "mtime_ns", "ctime_ns")


@pytest.fixture(scope="module")
def patient_root(session_cluster):
    yield session_cluster and session_cluster.mount("patient", program=(PATIENT,))
    if session_cluster:
        session_cluster.umount("patient")


@pytest.fixture
def patient(cluster, mnt, patient_root):
    """``mnt`` on a mount whose changes stay uncommitted for as long as they can."""
    return patient_root / mnt.name


def set_quota(cluster, stack, directory):
    cluster.run("quota", "set", directory, "--size", "1TiB", "--state", cluster.state)
    stack.callback(cluster.run, "quota", "remove", directory, "--state", cluster.state)


def store(fd, data):
    with mmap.mmap(fd, len(data)) as view:
        view[:] = data


def save(way, path, data):
    """Make the calls of ``way`` on a new file, which ends at ``path`` with ``data``."""
    half = len(data) // 2
    first = path.parent / "stage" / path.name if "move" in way else path
    first = path.with_suffix(".tmp") if "rename" in way or "link" in way else first
    fd = os.open(first, os.O_RDWR | os.O_CREAT | os.O_EXCL)

    def reopen(flags):
        nonlocal fd
        os.close(fd)
        fd = os.open(first, os.O_RDWR | flags)

    calls = {
        "write": lambda: os.write(fd, data),
        "head": lambda: os.pwrite(fd, data[:half], 0),
        "tail": lambda: os.pwrite(fd, data[half:], half),
        "size": lambda: os.ftruncate(fd, len(data)),
        "oversize": lambda: os.ftruncate(fd, 2 * len(data)),
        "allocate": lambda: os.posix_fallocate(fd, 0, len(data)),
        "store": lambda: store(fd, data),
        "read": lambda: os.pread(fd, len(data), 0),
        "stat": lambda: os.fstat(fd),
        "lock": lambda: fcntl.flock(fd, fcntl.LOCK_EX),
        "touch": lambda: os.utime(fd),
        "xattr": lambda: os.setxattr(fd, "user.sum", b"1"),
        "rename": lambda: os.rename(first, path),
        "move": lambda: os.rename(first, path),
        "link": lambda: (os.link(first, path), os.unlink(first)),
        "reopen": lambda: reopen(0),
        "O_TRUNC": lambda: reopen(os.O_TRUNC),
        "O_APPEND": lambda: reopen(os.O_APPEND),
    }
    for call in way.split():
        calls[call]()
    os.close(fd)


WAYS = (
    "size write rename",
    "allocate stat write",
    "size tail read head",
    "oversize write size",
    "write write size",
    "size store",
    "lock write touch",
    "write xattr",
    "write move",
    "write link",
    "xattr write",
    "move write",
    "O_TRUNC write",
    "head O_APPEND tail",
    "size reopen store",
    "write read head reopen head",
)


def entries_for(cluster, directory, work):
    """Log entries for each file."""
    before = cluster.counters()["entries"]
    for number in range(FILES):
        work(directory / str(number))
    sync(directory)
    return (cluster.counters()["entries"] - before) / FILES


@pytest.mark.parametrize("size_bytes", [3_000, 200_000])
def test_files_are_committed_in_batches_however_they_are_saved(cluster, patient, mnt, size_bytes):
    data, costs = random.Random(1).randbytes(size_bytes), {}
    for way in WAYS:
        (patient / way / "stage").mkdir(parents=True)
        costs[way] = entries_for(cluster, patient / way, partial(save, way, data=data))
    for way in WAYS:
        assert all((mnt / way / str(number)).read_bytes() == data for number in range(0, FILES, 6)), way
    assert {way: cost for way, cost in costs.items() if cost > 0.4} == {}


@pytest.mark.parametrize("size_bytes", [3_000, 200_000])
def test_files_are_replaced_in_batches_under_a_quota(cluster, mnt, size_bytes):
    """The leases of the old files end after seconds. Only a mount that counts as quick requests them again."""
    with ExitStack() as stack:
        with forced("fast"):
            patient = cluster.mount("quick", program=(PATIENT,)) / mnt.name
        stack.callback(cluster.umount, "quick")
        set_quota(cluster, stack, mnt)
        (patient / "d").mkdir()
        for data in (b"old", bytes([7]) * size_bytes):
            assert entries_for(cluster, patient / "d", partial(save, "write rename", data=data)) <= 0.4
        assert {path.read_bytes() for path in (mnt / "d").iterdir()} == {data}


def test_a_size_that_is_not_filled_is_a_hole_everywhere(patient, mnt):
    (patient / "d").mkdir()
    with open(patient / "d/f", "w+b", buffering=0) as file:
        for size_bytes in (5_000, 1 << 40):
            file.truncate(size_bytes)
            shown = attributes_of(file.fileno())
            time.sleep(0.15)  # a commit that comes so late notes the times again
            assert attributes_of(mnt / "d/f") == shown | {"ctime_ns": pytest.approx(shown["ctime_ns"], abs=2)}
            assert (shown["size"], (mnt / "d/f").stat().st_blocks) == (size_bytes, 0)


@pytest.mark.in_ci("2-True")
@pytest.mark.parametrize(("seed", "has_quota"), [(1, False), (2, True)])
def test_random_calls_give_the_results_of_a_local_directory(cluster, patient, mnt, seed, has_quota):
    with TemporaryDirectory(dir="/var/tmp") as local, ExitStack() as stack:  # /tmp may have no xattrs
        if has_quota:
            set_quota(cluster, stack, mnt)
        calls = mirrored([patient, mnt], Path(local), seed)
        stack.callback(calls.close)
        assert sum(islice(filter(None, calls), 10)) == 10


@pytest.fixture(scope="module")
def extensions(tmp_path_factory):
    """The workers of a run share what they compile."""
    own = tmp_path_factory.getbasetemp()
    place = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "extensions"
    place.mkdir(exist_ok=True)
    return place


@pytest.mark.parametrize(("route", "seed"), seeds_on_routes(SEEDS, range(8)))
def test_random_calls_give_the_same_results_with_tiny_limits(fresh, extensions, route, seed):
    shrunken_run.run(seed, SEEDS.get(seed, 12), extensions, route=route)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", FAULTS)
def test_random_calls_find_an_earlier_fault(fresh, extensions, name):
    """A seed gives the same calls each time, but timers may fire at other moments."""
    fault = FAULTS[name]
    if shrunken_run.Setup.of(fault.seed).holder == "" and "takeover" in name:
        pytest.skip("no FUSE_NOTIFY_RESEND")

    def search():
        for _ in range(3):
            shrunken_run.run(fault.seed, SEEDS[fault.seed], extensions, name)

    with pytest.raises(Broken) as found:
        search()
    assert re.search(fault.verdict, str(found.value)), found.value


def test_close_keeps_the_times_of_a_new_file_that_python_has_appended_to(patient, mnt):
    fd = os.open(patient / "log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.write(fd, b"x")
    shown = attributes_of(fd)
    os.close(fd)
    assert attributes_of(mnt / "log") == shown


def attributes_of(file):
    found = os.stat(file)
    return {field: getattr(found, f"st_{field}") for field in FIELDS}


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")
@pytest.mark.parametrize("uid", [0, 1000])
def test_the_leader_gives_new_files_the_attributes_that_their_mount_has_shown(patient, mnt, uid):
    """Most of them are created by the native extension, and those with O_DIRECT by Python."""
    patient.chmod(0o755)
    directories = ("plain", "other", "group", "listed")
    for name, mode in zip(directories, (0o777, 0o755 if uid == 0 else 0o1777, 0o2777, 0o2777), strict=True):
        (patient / name).mkdir()
        os.chown(patient / name, 0, 77)
        (patient / name).chmod(mode)
    subprocess.run(["setfacl", "-m", "d:u:5:r-x,d:o::r--", patient / "listed"], check=True)

    def work():
        chance, shown = random.Random(uid), {}
        for number in range(450):
            name = f"{chance.choice(directories)}/{number}"
            os.umask(chance.randrange(0o1000))
            flags = os.O_CREAT | os.O_WRONLY | chance.choice((0, os.O_APPEND, os.O_DIRECT))
            fd = os.open(patient / name, flags, chance.randrange(0o2000))
            calls = [
                partial(os.write, fd, b"x"),
                partial(os.ftruncate, fd, 1),
                partial(os.utime, fd),
                partial(os.chmod, fd, chance.randrange(0o2000)),
                partial(os.chown, fd, chance.choice((-1, 1000)), chance.choice((-1, uid, 78))),
                partial(os.utime, fd, ns=(chance.randrange(-(10**18), 10**18), chance.randrange(10**18))),
            ]
            for call in chance.sample(calls, chance.randrange(4)):
                call()
            if chance.random() < 0.3:
                os.rename(patient / name, patient / (name := f"{chance.choice(directories)}/{number}.moved"))
            shown[name] = attributes_of(fd)
            os.close(fd)
        shown |= {name: attributes_of(patient / name) for name in directories}
        for name, attributes in shown.items():
            assert attributes_of(mnt / name) == attributes, name

    run_as(work, uid=uid, gid=uid, groups=[78])
