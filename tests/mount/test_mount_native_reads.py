"""Large files are read by the native extension: programs get what Python would give."""

import errno
import mmap
import os
import random
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.daemons.scraping import MOUNT_METRICS, native_answers, value
from harness.faults.damage import flipped, occurrences
from harness.faults.gated_hashes import Gate
from harness.faults.held import Held, needs_resend
from harness.posix.libc import FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, fallocate
from harness.refusals import failing
from harness.waits import wait_until

MIB = 1 << 20
SIZE = 20 * MIB + 1234
AT = 5 * MIB


def events(name: str) -> float:
    return value(MOUNT_METRICS, "shoal_mount_events_total", event=name) or 0


def uncached(fd: int, offset: int = AT, size: int = 4096) -> bytes:
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(fd, size, offset)


def until_native(fd: int, offset: int = AT) -> None:
    before = native_answers("read")
    wait_until(lambda: bool(uncached(fd, offset)) and native_answers("read") > before, "a READ is answered natively")


@contextmanager
def mounted(cluster: Cluster, options: str = "", program=("-m", "shoalfs")) -> Iterator[Path]:
    root = cluster.mount("reads", f"metrics={MOUNT_METRICS},{options}", program)
    try:
        yield root
    finally:
        cluster.umount("reads")


@pytest.fixture
def content(mnt: Path, request: pytest.FixtureRequest) -> bytes:
    """Of the file ``f``, and of no other."""
    data = random.Random(request.node.name).randbytes(SIZE)
    (mnt / "f").write_bytes(data)
    return data


@pytest.fixture
def here(cluster: Cluster, mnt: Path) -> Iterator[Path]:
    """The directory ``mnt`` in a mount that has cached nothing."""
    with mounted(cluster) as root:
        yield root / mnt.name


@pytest.mark.in_ci("")
@pytest.mark.parametrize("options", ["", "memory=256MiB"])
def test_reads_have_the_bytes_of_the_last_change_elsewhere(cluster: Cluster, mnt: Path, content: bytes, options: str):
    chance, expected = random.Random(1), bytearray(content)
    with (
        mounted(cluster, options) as root,
        open(root / mnt.name / "f", "rb", buffering=0) as file,
        open(mnt / "f", "r+b", buffering=0) as writer,
    ):
        fd, times = file.fileno(), os.stat(mnt / "f")

        def overwrite() -> None:
            expected[AT + 5 : AT + 9] = new = chance.randbytes(4)
            os.pwrite(writer.fileno(), new, AT + 5)
            os.utime(mnt / "f", ns=(times.st_atime_ns, times.st_mtime_ns))  # the kernel sees no change

        def punch() -> None:
            expected[AT + MIB : AT + 2 * MIB] = bytes(MIB)
            fallocate(writer.fileno(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, AT + MIB, MIB)

        def cut() -> None:
            del expected[17 * MIB + 1 :]
            writer.truncate(17 * MIB + 1)

        for change in (overwrite, overwrite, punch, cut):
            until_native(fd)
            for offset in (chance.randrange(SIZE) for _ in range(20)):
                assert uncached(fd, offset, 300_000) == expected[offset : offset + 300_000]
            change()
            assert os.pread(fd, 2 * SIZE, 0) == expected, change.__name__


def test_reads_have_what_this_mount_has_written(content: bytes, here: Path):
    with open(here / "f", "rb", buffering=0) as file:
        until_native(file.fileno())
        with open(here / "f", "r+b", buffering=0) as writer:
            for round_ in range(20):  # long enough for another offer
                os.pwrite(writer.fileno(), bytes([round_]) * 4, AT)
                assert uncached(file.fileno()) == bytes([round_]) * 4 + content[AT + 4 : AT + 4096]
        until_native(file.fileno())
        assert uncached(file.fileno(), size=4) == bytes([19]) * 4
        os.truncate(here / "f", AT + 10)
        os.truncate(here / "f", SIZE)
        assert uncached(file.fileno(), AT + 10) == bytes(4096)


def test_a_damaged_block_is_never_read(fresh: Cluster):
    """In a cluster of its own: the chunk counts as lost from then on, which status and fsck would tell later tests."""
    fresh.up()
    content = random.Random(1).randbytes(SIZE)
    (fresh.point / "f").write_bytes(content)
    with mounted(fresh) as here, fresh.unhung(), open(here / "f", "rb", buffering=0) as file, ExitStack() as damage:
        fd, at = file.fileno(), 14 * MIB
        until_native(fd)
        for segment in fresh.state.glob("data/chunkserver-*/segments/*"):
            damage.enter_context(flipped(segment, *occurrences(segment, content[at : at + 64])))

        def is_returned() -> bool:
            assert failing(uncached, fd, at) == errno.EIO
            return events("native_reads_returned") > 0

        wait_until(is_returned, "the extension meets the damage")
        assert uncached(fd) == content[AT : AT + 4096]


@contextmanager
def read_in_flight(gate: Gate, fd: int) -> Iterator[Callable[[], bytes]]:
    """A thread of the engine has the bytes, and does not answer until the block ends. Yields the program's wait."""
    until_native(fd, 2 * AT)
    with ThreadPoolExecutor(1) as pool, gate.closed():
        reading = pool.submit(uncached, fd)
        wait_until(gate.is_reached, "a READ is held up")
        yield reading.result


def test_a_recall_that_meets_a_read_leaves_no_old_page(cluster: Cluster, mnt: Path, content: bytes, tmp_path: Path):
    gate = Gate(tmp_path)
    with mounted(cluster, program=gate.program) as root, open(root / mnt.name / "f", "rb", buffering=0) as file:
        with read_in_flight(gate, file.fileno()) as result, open(mnt / "f", "r+b") as writer:
            os.pwrite(writer.fileno(), b"new", AT)
        assert result()[3:] == content[AT + 3 : AT + 4096]
        assert os.pread(file.fileno(), 3, AT) == b"new"


@pytest.mark.release
def test_a_read_whose_disk_hangs_comes_from_the_server(cluster: Cluster, mnt: Path, content: bytes, tmp_path: Path):
    gate = Gate(tmp_path)
    with (
        mounted(cluster, program=gate.program) as root,
        open(root / mnt.name / "f", "rb", buffering=0) as file,
        read_in_flight(gate, file.fileno()) as result,
    ):
        assert result() == content[AT : AT + 4096]


@needs_resend
def test_a_successor_answers_a_read_in_flight(cluster: Cluster, mnt: Path, content: bytes, tmp_path: Path):
    gate = Gate(tmp_path)
    with (
        Held(cluster, options=f"metrics={MOUNT_METRICS}", program=gate.program) as held,
        open(held.point / mnt.name / "f", "rb", buffering=0) as file,
    ):
        with read_in_flight(gate, file.fileno()) as result:
            held.kill()
        assert result() == content[AT : AT + 4096]
        until_native(file.fileno())


# --- mapped files ----------------------------------------------------------------------------------------------------

MODEL_MIB = 96


@pytest.fixture
def model(mnt: Path, here: Path) -> Path:
    """Each MiB begins with its number."""
    with open(mnt / "model", "wb") as file:
        for number in range(MODEL_MIB):
            file.write(struct.pack("=Q", number).ljust(MIB, b"x"))
    return here / "model"


def scattered() -> list[int]:
    """MiBs, of which none is next to the one before; the last ones of the file are not among them."""
    return random.Random(1).sample(range(2, MODEL_MIB - 16, 2), 32)


def test_scattered_faults_get_the_right_pages(model: Path):
    with open(model, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        for number in scattered():
            assert struct.unpack_from("=Q", mapped, number * MIB) == (number,)
        assert [struct.unpack_from("=Q", mapped, n * MIB)[0] for n in range(MODEL_MIB)] == list(range(MODEL_MIB))
