"""What a mount has just written is read again from memory, and never in the place of what others have written."""

import errno
import os
import random
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.daemons.scraping import MOUNT_METRICS, value
from harness.refusals import failing
from harness.waits import wait_until
from shoalfs.base.limits import KIB, MIB
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.fs.fuse.page_helper import TOUCH_ATIME_NS
from shoalfs.host import processes
from shoalfs.host.connection import Operator, call, locate

LARGE = random.Random(1).randbytes(20 * MIB + 1234)

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="NOT TESTED: needs root")


def events(name: str) -> float:
    return value(MOUNT_METRICS, "shoal_mount_events_total", event=name) or 0


def read_bytes() -> float:
    """What the kernel has asked the mount for."""
    return value(MOUNT_METRICS, "shoal_mount_read_bytes_total")


def fetches(cluster: Cluster) -> int:
    """The GETs that chunkservers have answered, and the chunks that they have located for reads of their disks."""
    addresses = {target["address"] for target in cluster.status()["targets"]}

    async def ask(operator: Operator) -> int:
        counted = [(await ChunkClient(operator.network).status(address)).counters for address in addresses]
        return sum(counters.get("gets", 0) + counters.get("chunks_located", 0) for counters in counted)

    return call(locate(None, None, str(cluster.state)), ask)


def until_kept(write: Callable[[], object]) -> None:
    """A close waits only for a moment, and a mount that stood still has no lease."""

    def is_kept() -> bool:
        before = events("written_files_kept")
        write()
        return events("written_files_kept") > before

    wait_until(is_kept, "the kernel keeps the pages")


def until_read_from_pages(path: Path, write: Callable[[], object]) -> None:
    def is_read_from_pages() -> bool:
        write()
        before = read_bytes()
        assert path.read_bytes() == LARGE
        return read_bytes() - before <= os.sysconf("SC_PAGESIZE")  # the kernel keeps no page that was written in part

    wait_until(is_read_from_pages, "the kernel asks for no bytes")


def parent_of(pid: str) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    except OSError:
        return 0  # it has ended


def errand_of(cluster: Cluster) -> processes.Identity:
    pid = cluster.process_at(cluster.root / "written").pid
    children = [number for number in filter(str.isdigit, os.listdir("/proc")) if parent_of(number) == pid]
    (child,) = [number for number in children if b"page_helper" in Path(f"/proc/{number}/cmdline").read_bytes()]
    return processes.identity(int(child))


@pytest.fixture
def here(cluster: Cluster, mnt: Path) -> Iterator[Path]:
    """The directory ``mnt`` in a mount with metrics."""
    yield cluster.mount("written", f"metrics={MOUNT_METRICS}") / mnt.name
    cluster.umount("written")


def test_small_files_are_read_again_without_chunkservers_also_after_a_checkpoint(fresh: Cluster):
    fresh.up()
    chance = random.Random(2)
    files = {fresh.point / f"{number}": chance.randbytes(100 * KIB + number) for number in range(40)}
    with fresh.unhung():
        for path, content in files.items():
            path.write_bytes(content)
        with open(fresh.point / "unpacked", "wb", buffering=0) as file:  # as tar(1) does, with pages written in part
            files[fresh.point / "unpacked"] = LARGE[: 5 * MIB]
            file.writelines(LARGE[at : at + 10 * KIB] for at in range(0, 5 * MIB, 10 * KIB))
        (fresh.point / "checkpoint").write_bytes(LARGE * 4)  # more than the cache has for what was written
        other = fresh.mount("other")
        assert all((other / path.name).read_bytes() == content for path, content in files.items())
        fresh.umount("other")
        before = fetches(fresh)
        assert before >= len(files)
        assert all(path.read_bytes() == content for path, content in files.items())
        assert fetches(fresh) == before


@needs_root
def test_a_large_file_is_read_again_from_the_pages_of_its_writer(here: Path, mnt: Path):
    path = here / "f"

    def save() -> None:
        with open(here / "tmp", "wb", buffering=0) as file:
            os.posix_fallocate(file.fileno(), 0, len(LARGE))
            for start in range(0, len(LARGE), MIB):
                file.write(LARGE[start : start + MIB])
            os.fsync(file.fileno())
        os.rename(here / "tmp", path)
        assert (mnt / "f").stat().st_mtime_ns == path.stat().st_mtime_ns

    until_read_from_pages(path, save)
    (mnt / "f").write_bytes(LARGE[::-1])
    assert path.read_bytes() == LARGE[::-1]
    until_read_from_pages(path, lambda: path.write_bytes(LARGE))


@needs_root
def test_keeping_the_pages_changes_nothing_of_the_file(here: Path, mnt: Path):
    capability = bytes.fromhex("0100000200200000000000000000000000000000")

    def copy() -> None:
        with open(here / "f", "wb", buffering=0) as file:
            file.write(LARGE)
            os.fchmod(file.fileno(), 0o6755)
            os.setxattr(file.fileno(), "security.capability", capability)
            os.utime(file.fileno(), ns=(10**18, 10**18 + 1))
            changed_ns.append(os.fstat(file.fileno()).st_ctime_ns)

    changed_ns: list[int] = []
    until_kept(copy)
    for path in (here / "f", mnt / "f"):
        found = path.stat()
        assert (found.st_atime_ns, found.st_mtime_ns, found.st_ctime_ns) == (10**18, 10**18 + 1, changed_ns[-1])
        assert found.st_mode & 0o7777 == 0o6755
        assert os.getxattr(path, "security.capability") == capability


@needs_root
def test_a_touch_is_refused_once_another_mount_has_written(here: Path, mnt: Path):
    def touch() -> None:
        os.utime(here / "f", ns=(TOUCH_ATIME_NS, 0))

    until_kept(lambda: (here / "f").write_bytes(LARGE))
    with open(mnt / "f", "r+b") as file:
        file.write(b"other")
    (here / "f").stat()
    assert failing(touch) == errno.EAGAIN
    with open(here / "f", "r+b") as file:
        file.write(b"own")
    assert failing(touch) == errno.EAGAIN
    assert (here / "f").read_bytes() == b"owner" + LARGE[5:]


@needs_root
def test_closes_go_on_while_the_process_that_touches_stands_still_or_is_killed(cluster: Cluster, here: Path):
    def write() -> None:
        (here / "f").write_bytes(LARGE[: 2 * MIB])

    until_kept(write)
    errand = errand_of(cluster)
    os.kill(errand.pid, signal.SIGSTOP)
    try:
        write()
        write()
    finally:
        os.kill(errand.pid, signal.SIGCONT)
    until_read_from_pages(here / "f", lambda: (here / "f").write_bytes(LARGE))
    os.kill(errand.pid, signal.SIGKILL)
    write()
    assert (here / "f").read_bytes() == LARGE[: 2 * MIB]


@needs_root
def test_the_process_that_touches_ends_with_a_mount_that_is_killed(cluster: Cluster, mnt: Path):
    point = cluster.mount("written", f"metrics={MOUNT_METRICS}")
    until_kept(lambda: (point / mnt.name / "f").write_bytes(LARGE[: 2 * MIB]))
    errand = errand_of(cluster)
    cluster.kill_mount("written")
    cluster.run("umount", point, "--state", cluster.state)
    assert processes.wait_end(errand, 60)
