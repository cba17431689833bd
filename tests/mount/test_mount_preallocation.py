"""What fallocate has promised can be written, whatever others do with the quota or the pool meanwhile."""

import errno
import mmap
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from io import FileIO
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse
from harness.faults.held import Held, needs_resend
from harness.posix.libc import FALLOC_FL_KEEP_SIZE, FALLOC_FL_ZERO_RANGE, fallocate
from harness.refusals import failing
from harness.waits import sync, wait_until
from harness.workloads.churn import small_cluster
from shoalfs.base.limits import MIB

pytestmark = pytest.mark.long

DATA = random.Random(1).randbytes(20 * MIB)


@pytest.fixture(scope="module")
def limited() -> Iterator[Cluster]:
    """Of this file alone, because of its quotas."""
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        cluster.mount("second")
        yield cluster
        cluster.umount("second")
        cluster.down()


@pytest.fixture
def top(limited: Cluster, tmp_path: Path) -> Iterator[Path]:
    with limited.unhung():
        (directory := limited.point / tmp_path.name).mkdir()
        sync(directory)
        yield directory
        limited.fsck()
        shutil.rmtree(directory)


def limit(cluster: Cluster, top: Path, size: str) -> Path:
    """Returns the directory on the second mount."""
    cluster.run("quota", "set", top, "--size", size, "--state", cluster.state)
    return cluster.root / "second" / top.name


def used_bytes(directory: Path) -> int:
    return int(os.getxattr(directory, "system.shoal.usage").split()[0].partition(b"=")[2])


def fill(path: Path, code: int) -> None:
    """Write until not even a small piece fits."""
    for size_bytes in (MIB, MIB // 16):
        with suppress(OSError), path.open("ab", 0) as file:
            assert failing(lambda: [file.write(DATA[:size_bytes]) for _ in range(100)]) == code  # noqa: B023 - at once


def test_two_ranks_cannot_preallocate_the_same_room_of_a_quota(limited, top):
    there = limit(limited, top, "30MiB")
    with (top / "0").open("w+b") as file:
        os.posix_fallocate(file.fileno(), 0, len(DATA))
        mapped = mmap.mmap(file.fileno(), 0)
    with (there / "1").open("w+b") as file:
        assert failing(os.posix_fallocate, file.fileno(), 0, len(DATA)) == errno.EDQUOT
    fill(there / "ballast", errno.EDQUOT)
    with mapped:
        mapped[:] = DATA
    assert (there / "0").read_bytes() == DATA
    assert used_bytes(top) <= 30 * MIB


@pytest.mark.parametrize("mode", [0, FALLOC_FL_KEEP_SIZE, FALLOC_FL_ZERO_RANGE])
def test_reserved_room_outlasts_a_leader_and_a_lower_limit_and_is_only_for_its_range(limited, top, mode):
    limit(limited, top, "30MiB")
    with (top / "file").open("wb", 0) as file:
        file.write(DATA[: 2 * MIB])
        for _ in range(2):
            fallocate(file.fileno(), mode, 0, 8 * MIB)
        assert used_bytes(top) == 8 * MIB
        if not mode:
            limited.kill("mds")
            limited.up()
        limit(limited, top, "1MiB")
        assert failing(os.pwrite, file.fileno(), DATA[:MIB], 10 * MIB) == errno.EDQUOT
        assert os.pwrite(file.fileno(), DATA[: 8 * MIB], 0) == 8 * MIB
    assert (top / "file").read_bytes() == DATA[: 8 * MIB]
    assert used_bytes(top) == 8 * MIB


def test_reserved_room_ends_with_a_truncation_and_with_the_last_close(limited, top):
    there = limit(limited, top, "30MiB")
    with (top / "file").open("wb", 0) as file:
        os.posix_fallocate(file.fileno(), 0, 20 * MIB)
        with (there / "file").open("r+b", 0) as other:
            other.write(DATA[:MIB])
        assert used_bytes(top) == 20 * MIB
        file.truncate(5 * MIB)
        assert used_bytes(top) <= 6 * MIB
    wait_until(lambda: used_bytes(top) == MIB, "the rest is free")


def test_small_files_keep_their_room_without_a_request(limited, top):
    """The native extension has created the last ones."""
    there, size_bytes = limit(limited, top, "1GiB"), 100_000
    with ExitStack() as stack:
        files = [stack.enter_context((top / "0").open("wb", 0))]
        os.posix_fallocate(files[0].fileno(), 0, size_bytes)
        for number in range(40):
            (top / f"empty{number}").touch()
        files.append(stack.enter_context((top / "last").open("wb", 0)))
        os.posix_fallocate(files[1].fileno(), 0, size_bytes)
        limit(limited, top, "1KiB")
        assert files[1].write(DATA[: size_bytes // 2]) == size_bytes // 2
        wait_until(lambda: used_bytes(there) == 2 * size_bytes, "the leader knows of the room")
        for file in files:
            assert os.pwrite(file.fileno(), DATA[:size_bytes], 0) == size_bytes
        assert failing(files[0].write, DATA[:MIB]) == errno.EDQUOT
    assert [(there / name).read_bytes() for name in ("0", "last")] == [DATA[:size_bytes]] * 2


@pytest.mark.release
def test_many_small_files_cannot_preallocate_much_more_than_their_quota(limited, top):
    limit(limited, top, "300MiB")
    with ExitStack() as stack:

        def preallocate() -> None:
            for number in range(350):
                os.posix_fallocate(stack.enter_context((top / str(number)).open("wb", 0)).fileno(), 0, MIB)

        assert failing(preallocate) == errno.EDQUOT


def small_files(stack: ExitStack, directory: Path, size_bytes: int, kept_bytes: int) -> list[FileIO]:
    """Two open files with room. The native extension has created the second."""
    files = []
    for name, others in (("first", 0), ("last", 40)):
        for number in range(others):
            (directory / f"empty{number}").touch()
        files.append(stack.enter_context((directory / name).open("wb", 0)))
        os.posix_fallocate(files[-1].fileno(), 0, size_bytes)
        if kept_bytes < size_bytes:
            files[-1].truncate(kept_bytes)
    return files


def test_truncation_of_a_small_file_frees_its_room(limited, top):
    there = limit(limited, top, "1GiB")
    with ExitStack() as stack:
        small_files(stack, top, 500_000, 100_000)
        wait_until(lambda: used_bytes(there) == 200_000, "the leader knows of the room that is left")


@pytest.mark.parametrize("written_bytes", [0, MIB // 4])
def test_leader_learns_of_the_whole_pages_that_a_small_file_was_promised(limited, top, written_bytes):
    there = limit(limited, top, "1GiB")
    with (top / "file").open("wb", 0) as file:
        file.truncate(MIB // 2)
        os.pwrite(file.fileno(), DATA[:written_bytes], MIB // 4)
        os.posix_fallocate(file.fileno(), 0, 128 * 1024 - 100)
        wait_until(lambda: used_bytes(there) == 128 * 1024 + written_bytes, "the leader knows of the room")


@needs_resend
def test_room_of_small_files_outlasts_a_takeover(limited, top):
    there, size_bytes = limit(limited, top, "1GiB"), 100_000
    with Held(limited) as held, ExitStack() as stack:
        files = small_files(stack, held.point / top.name, size_bytes, size_bytes)
        held.kill()
        limit(limited, top, "1KiB")
        assert files[0].write(DATA[: size_bytes // 2]) == size_bytes // 2
        wait_until(lambda: used_bytes(there) == 2 * size_bytes, "the leader knows of the room")
        for file in files:
            assert os.pwrite(file.fileno(), DATA[:size_bytes], 0) == size_bytes
    assert [(there / name).read_bytes() for name in ("first", "last")] == [DATA[:size_bytes]] * 2


def test_slice_of_a_mapped_file_has_room_for_its_first_and_last_page(limited, top):
    limit(limited, top, "30MiB")
    start, end = MIB + 100, 2 * MIB + 100
    with (top / "file").open("w+b", 0) as file:
        file.truncate(3 * MIB)
        os.posix_fallocate(file.fileno(), start, end - start)
        limit(limited, top, "1KiB")
        with mmap.mmap(file.fileno(), 0) as mapped:
            mapped[start:end] = DATA[:MIB]
            mapped.flush()
    assert (top / "file").read_bytes()[start:end] == DATA[:MIB]


@pytest.mark.release
def test_other_writers_leave_the_reserved_room_of_a_pool():
    """The range begins behind a header, within a page."""
    require_fuse()
    with small_cluster(48 * MIB, "--nodes", "1") as cluster, cluster.unhung(300):
        there = cluster.mount("second")
        with (cluster.point / "array").open("w+b") as file, (there / "rival").open("wb") as rival:
            file.write(DATA[:128])
            file.flush()
            os.posix_fallocate(file.fileno(), 128, len(DATA) - 128)
            assert failing(os.posix_fallocate, rival.fileno(), 0, 30 * MIB) == errno.ENOSPC
            shown = "; fallocate has reserved 20.0 MiB more"
            wait_until(lambda: shown in cluster.run("status", "--state", cluster.state), "status shows the room")
            fill(there / "ballast", errno.ENOSPC)
            assert (there / "ballast").stat().st_size > 20 * MIB
            with mmap.mmap(file.fileno(), 0) as mapped:
                mapped[128:] = bytes(100) + DATA[228:]
                mapped.flush()
                mapped[: MIB // 10] = DATA[: MIB // 10]  # as if the write-back had caught these pages half filled
                mapped.flush()
        assert (there / "array").read_bytes() == DATA
        cluster.umount("second")
