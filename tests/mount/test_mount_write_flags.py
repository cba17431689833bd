"""The flags of each write count, not those of the open: RWF_DSYNC, and O_APPEND that fcntl(2) sets or clears."""

import ctypes
import errno
import fcntl
import mmap
import os
import platform
import random
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.faults.held import needs_resend
from harness.posix import libc
from harness.refusals import failing

_AIO_CALLS = {"x86_64": (206, 209, 208, 207), "aarch64": (0, 2, 4, 1)}  # setup, submit, getevents, destroy


@pytest.fixture
def opened():
    """os.open until the end of the test, and then fcntl(2) if ``later`` is given."""
    with ExitStack() as stack:

        def close(fd: int) -> None:
            with suppress(OSError):  # its mount may have been killed
                os.close(fd)

        def open_(path: Path, flags: int, later: int | None = None) -> int:
            stack.callback(close, fd := os.open(path, flags | os.O_CREAT))
            if later is not None:
                fcntl.fcntl(fd, fcntl.F_SETFL, later)
            return fd

        yield open_


def aligned(data: bytes) -> mmap.mmap:
    memory = mmap.mmap(-1, len(data))
    memory[:] = data
    return memory


def aio_write(fd: int, data: bytes, flags: int = 0, at: int = 0) -> None:
    """One write by io_submit(2), to its end."""
    setup, submit, get_events, destroy = _AIO_CALLS[platform.machine()]
    call, long = ctypes.CDLL(None, use_errno=True).syscall, ctypes.c_long
    context, memory, event = long(), aligned(data), (ctypes.c_int64 * 4)()
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    request = ctypes.create_string_buffer(struct.pack("=QIIHhIQQq16x", 0, 0, flags, 1, 0, fd, address, len(data), at))
    assert call(long(setup), long(1), ctypes.byref(context)) == 0
    try:
        assert call(long(submit), context, long(1), ctypes.byref(ctypes.c_void_p(ctypes.addressof(request)))) == 1
        assert call(long(get_events), context, long(1), long(1), event, None) == 1
    finally:
        call(long(destroy), context)
    if event[2] < 0:
        raise OSError(-event[2], os.strerror(-event[2]))
    assert event[2] == len(data)


def appended(at: Path, opened, data: bytes) -> None:
    libc.write_with_flags(opened(at / "f", os.O_WRONLY | os.O_APPEND), data, 0, libc.RWF_DSYNC)


def in_a_burst(at: Path, opened, data: bytes) -> None:
    """The native extension creates the file, and lets its writes pass the page cache."""
    for number in range(100):
        (at / str(number)).write_bytes(b"small")
        time.sleep(0.005 * (number < 20))  # until it has the directory, and inode numbers
    libc.write_with_flags(opened(at / "f", os.O_WRONLY), data, 0, libc.RWF_SYNC)


def asynchronous(at: Path, opened, data: bytes) -> None:
    """As QEMU writes with FUA. The write before it has the handle's writes gathered."""
    fd = opened(at / "f", os.O_RDWR | os.O_DIRECT)
    os.write(fd, aligned(bytes(len(data))))
    os.fsync(fd)
    os.pwrite(fd, aligned(bytes(len(data))), 0)
    aio_write(fd, data, libc.RWF_DSYNC)


@pytest.mark.parametrize("write", [pytest.param(appended, marks=pytest.mark.essential), in_a_burst, asynchronous])
def test_write_that_asks_to_be_durable_outlives_its_mount(cluster: Cluster, mnt: Path, opened, write):
    """Linux sends no FSYNC after these."""
    point, data = cluster.mount("killed"), random.Random(1).randbytes(32 << 10)
    write(point / mnt.name, opened, data)
    cluster.kill_mount("killed")
    cluster.run("umount", "-l", point, "--state", cluster.state)  # which ends its session
    assert (mnt / "f").read_bytes() == data


@pytest.fixture(params=["", pytest.param("holder", marks=needs_resend)])
def here(cluster: Cluster, mnt: Path, request: pytest.FixtureRequest):
    """The directory ``mnt`` on another mount."""
    yield cluster.mount("flags", request.param) / mnt.name
    cluster.umount("flags")


@pytest.mark.in_ci("")
def test_append_that_is_set_later_loses_no_line_of_two_mounts(here: Path, mnt: Path, opened):
    fds, lines = [opened(top / "log", os.O_RDWR, os.O_APPEND) for top in (here, mnt)], b""
    for number in range(120):
        fd = fds[number // 3 % 2]
        lines += (line := b"line %d" % number * 20 + b"\n")
        assert os.write(fd, line) == len(line)
        if number % 5 == 0:  # the kernel has put the line into its own last page
            assert os.pread(fd, 1 << 20, 0) == lines, number
    assert [(top / "log").read_bytes() for top in (here, mnt)] == [lines] * 2

    def append(fd: int) -> None:
        for number in range(100):
            os.write(fd, b"%07d %07d\n" % (fd, number))  # within one page, so Linux does not split it

    os.ftruncate(fds[0], 0)
    os.fstat(fds[1])
    with ThreadPoolExecutor() as pool:
        list(pool.map(append, fds))
    found = [tuple(map(int, line.split())) for line in (here / "log").read_bytes().splitlines()]
    assert sorted(found, key=lambda line: line[0]) == [(fd, number) for fd in sorted(fds) for number in range(100)]


@pytest.mark.in_ci("across the end")
@pytest.mark.parametrize("way", ["append", "at the end", "across the end"])
def test_write_behind_the_stores_of_a_mapping_keeps_its_bytes_and_is_no_store(mnt: Path, there: Path, opened, way):
    before = 6 * (way == "across the end")
    for name in map(str, range(10)):  # Linux 6.18 clears a write in about one file of three
        (mnt / name).write_bytes(b"012e")
        fd = opened(mnt / name, os.O_RDWR, os.O_APPEND * (way == "append"))
        other = opened(there / name, os.O_WRONLY | os.O_APPEND)
        with mmap.mmap(fd, 4) as mapped:
            for turn in range(5):
                os.write(other, b"there")
                mapped[0:1] = b"M"
                os.pwrite(fd, b"herethere"[9 - before :] + b"here", 9 + 9 * turn - before)
            mapped.flush()
        assert (there / name).read_bytes() == (mnt / name).read_bytes() == b"M12e" + b"therehere" * 5


def test_write_goes_to_its_offset_once_append_is_cleared(mnt: Path, opened):
    fd, reader = opened(mnt / "f", os.O_WRONLY | os.O_APPEND), opened(mnt / "f", os.O_RDONLY)
    os.write(fd, b"....body")
    assert os.pread(reader, 99, 0) == b"....body"
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
    os.pwrite(fd, b"HEAD", 0)
    assert os.pread(reader, 99, 0) == b"HEADbody"
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
    os.pwrite(fd, b"tail", 0)
    assert os.pread(reader, 99, 0) == b"HEADbodytail"


@pytest.mark.parametrize("is_set_later", [False, True])
def test_parts_of_a_large_asynchronous_append_keep_their_order(mnt: Path, opened, is_set_later: bool):
    flags, data = os.O_WRONLY | os.O_DIRECT | os.O_APPEND, random.Random(1).randbytes(8 << 20)
    aio_write(opened(mnt / "f", *((os.O_WRONLY, flags) if is_set_later else (flags,))), data)
    assert (mnt / "f").read_bytes() == data


BEYOND = 1 << 50  # the largest file; a full quota would do as well


@pytest.mark.in_ci("100-False-*", "1048576-True-17408")
@pytest.mark.parametrize("flags", [os.O_DIRECT, os.O_APPEND, os.O_APPEND | os.O_DIRECT])
@pytest.mark.parametrize("is_asynchronous", [False, True])
@pytest.mark.parametrize("size_elsewhere", [100, 1 << 20])
def test_failed_direct_write_leaves_the_size_that_another_mount_has_set(
    mnt: Path, there: Path, opened, flags: int, is_asynchronous: bool, size_elsewhere: int
):
    """Linux follows it by a truncation to the size that it knows."""
    (mnt / "f").write_bytes(b"x" * 4096)
    fd = opened(mnt / "f", os.O_WRONLY | flags, flags & os.O_DIRECT)
    os.fstat(fd)
    os.truncate(there / "f", size_elsewhere)
    if is_asynchronous:
        assert failing(aio_write, fd, bytes(4096), 0, BEYOND) == errno.EFBIG
    else:
        assert failing(os.pwrite, fd, aligned(bytes(4096)), BEYOND) == errno.EFBIG
    assert (there / "f").stat().st_size == os.fstat(fd).st_size == size_elsewhere


@pytest.mark.parametrize("flags", [os.O_DIRECT, os.O_APPEND])
@pytest.mark.parametrize("size", [0, 4096, 8192, 1 << 20])
def test_truncation_of_a_program_after_its_failed_write_is_carried_out(mnt: Path, there: Path, opened, flags, size):
    fd = opened(mnt / "f", os.O_WRONLY | flags, flags & os.O_DIRECT)
    os.write(fd, aligned(b"x" * 8192))
    assert failing(os.pwrite, fd, aligned(bytes(4096)), BEYOND) == errno.EFBIG
    assert ctypes.CDLL(None).ftruncate(fd, ctypes.c_long(size)) == 0  # Python would repeat it after EINTR
    assert (there / "f").read_bytes() == (b"x" * 8192).ljust(size, b"\0")[:size]


@pytest.mark.parametrize("write_back", ["msync", "munmap", "close", "another mount", "an own append"])
def test_real_zeros_behind_a_page_that_was_written_back_are_accepted(mnt: Path, there: Path, opened, write_back):
    (mnt / "f").write_bytes(b"head")
    fd = opened(mnt / "f", os.O_RDWR)
    with mmap.mmap(fd, 4) as mapped:
        act = {
            "msync": mapped.flush,
            "munmap": lambda: mmap.mmap(fd, 4).close(),
            "close": lambda: os.close(os.dup(fd)),
            "another mount": lambda: (os.pwrite(opened(there / "f", os.O_WRONLY), b"e", 1), os.pread(fd, 1, 0)),
            "an own append": lambda: os.write(fd, b"own"),
        }[write_back]
        refusals = 0
        for _ in range(5):
            os.lseek(fd, 0, os.SEEK_END)
            mapped[0:1] = b"H"
            act()
            mapped[0:1] = b"H"
            if ctypes.CDLL(None).write(fd, bytes(10), 10) != 10:
                refusals += 1
                assert os.write(fd, bytes(10)) == 10
    # The mount drops the page again some time after another mount's write, and that may really overlap a call.
    assert refusals <= (4 if write_back == "another mount" else 0)
    os.fsync(fd)
    assert (there / "f").read_bytes() == b"Head" + (b"own" * (write_back == "an own append") + bytes(10)) * 5


@pytest.mark.in_ci("1024")
@pytest.mark.long
@pytest.mark.parametrize("flags", [0, os.O_APPEND])
def test_records_that_are_appended_during_write_backs_get_no_zeros(mnt: Path, there: Path, opened, flags: int):
    """It takes a kernel with the fault of `fs/fuse/cleared_tails.py`, as in the release check."""
    record, count, appended = b"r" * 23 + b"?", 150, [1]
    (mnt / "f").write_bytes(record)
    fd, libc = opened(mnt / "f", os.O_RDWR, flags), ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    size, access = ctypes.c_size_t(count * len(record)), mmap.PROT_READ | mmap.PROT_WRITE
    address = ctypes.c_void_p(libc.mmap(None, size, access, mmap.MAP_SHARED, fd, ctypes.c_long()))

    def mark_and_write_back() -> None:
        while appended:
            for done in appended[:]:
                ctypes.memset(address.value + done * len(record) - 1, ord("!"), 1)
            libc.sync_file_range(fd, ctypes.c_long(), ctypes.c_long(), 2)  # SYNC_FILE_RANGE_WRITE
            time.sleep(0.001)

    with ThreadPoolExecutor() as pool:
        marking = pool.submit(mark_and_write_back)
        try:
            for done in range(1, count):
                ctypes.memset(address.value + done * len(record) - 1, ord("!"), 1)
                assert os.pwrite(fd, record, done * len(record)) == len(record)
                appended[0] = done + 1
        finally:
            appended.clear()
        marking.result()
    assert libc.munmap(address, size) == 0
    os.fsync(fd)
    assert (there / "f").read_bytes()[:-1] == (record.replace(b"?", b"!") * count)[:-1]


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_WRONLY])
@pytest.mark.long
def test_records_across_pages_stay_whole_beside_another_mount(mnt: Path, there: Path, opened, flags):
    """Through the page cache, Linux would send most of these in two parts."""
    fds = [opened(mnt / "log", os.O_RDWR | os.O_APPEND), opened(there / "log", flags | os.O_APPEND)]

    def records(fd: int) -> list[bytes]:
        return [(b"%d %d" % (fd, number)).ljust(3_071, b".") + b"\n" for number in range(60)]

    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda fd: [os.write(fd, record) for record in records(fd)], fds))
    for top in (mnt, there):
        found = (top / "log").read_bytes().splitlines(keepends=True)
        assert len(found) == 120
        assert all([line for line in found if line.startswith(b"%d " % fd)] == records(fd) for fd in fds)


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DIRECT])
def test_read_into_a_mapping_that_is_written_back_keeps_its_bytes(mnt: Path, there: Path, opened, flags: int):
    """The kernel drops pages when a stat shows it a new mtime, and a direct read would lose its bytes then."""
    block, count, is_reading = b"d" * (64 << 10), 60, [True]
    (there / "source").write_bytes(block * count)
    source, target = opened(mnt / "source", os.O_RDWR | flags), opened(mnt / "target", os.O_RDWR)
    os.ftruncate(target, len(block) * count)

    def write_back_and_stat() -> None:
        while is_reading:
            os.close(os.dup(target))
            os.fstat(target)

    with mmap.mmap(target, 0) as mapped, memoryview(mapped) as view, ThreadPoolExecutor() as pool:
        neighbour = pool.submit(write_back_and_stat)
        try:
            for at in range(0, len(view), len(block)):
                assert os.preadv(source, [view[at : at + len(block)]], at) == len(block)
        finally:
            is_reading.clear()
        neighbour.result()
    assert (there / "target").read_bytes().count(b"d") == len(block) * count


@pytest.mark.parametrize("flags", [os.O_APPEND, os.O_DIRECT])
def test_stat_after_a_write_back_drops_no_page_that_a_direct_read_may_fill(mnt: Path, there: Path, opened, flags: int):
    target, libc, is_cached = opened(mnt / "target", os.O_RDWR), ctypes.CDLL(None), ctypes.c_ubyte()
    opened(mnt / "source", os.O_RDWR | flags)
    os.ftruncate(target, 4096)
    with mmap.mmap(target, 0) as mapped:
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        for turn in range(1, 4):
            before_ns, mapped[0] = os.fstat(target).st_mtime_ns, turn
            mapped.flush()
            assert (mnt / "target").stat().st_mtime_ns > before_ns
            assert all(entry.stat() for entry in os.scandir(mnt))
            assert (libc.mincore(address, ctypes.c_size_t(1), ctypes.byref(is_cached)), is_cached.value & 1) == (0, 1)
        for mode, is_allowed in (0o700, True), (0o600, False), (0o700, True):
            (there / "target").chmod(mode)
            assert os.access(mnt / "target", os.X_OK) == is_allowed


@pytest.mark.long
@pytest.mark.parametrize("size", [4096, 1 << 20], ids=["inline", "in chunks"])
def test_direct_reads_that_the_extension_takes_stop_nothing_while_their_target_is_dropped(
    mnt: Path, there: Path, opened, size: int
):
    """Who replies waits for the target's pages, these for their WRITE, and that for a read of what they had before."""
    (there / "source").write_bytes(b"d" * size)
    (there / "target").write_bytes(b"t" * (64 << 10))
    target, other, is_reading = opened(mnt / "target", os.O_RDWR), opened(there / "target", os.O_WRONLY), [True]
    (mnt / "source").read_bytes()
    fcntl.fcntl(source := os.open(mnt / "source", os.O_RDONLY), fcntl.F_SETFL, os.O_DIRECT)

    def change_elsewhere() -> None:
        while is_reading:
            os.pwrite(other, b"o", 8192)
            os.fsync(other)

    with mmap.mmap(target, 4096) as mapped, ThreadPoolExecutor() as pool:
        neighbour = pool.submit(change_elsewhere)
        try:
            for turn in range(200):
                mapped[0] = turn
                assert os.preadv(source, [mapped], turn * 4096 % size) == 4096
        finally:
            is_reading.clear()
            os.close(source)
        neighbour.result()


@pytest.mark.parametrize("is_set_later", [False, True])
@pytest.mark.parametrize("size_elsewhere", [100, 1 << 20])
def test_direct_write_from_a_bad_address_leaves_the_size_that_another_mount_has_set(
    mnt: Path, there: Path, opened, is_set_later: bool, size_elsewhere: int
):
    """The mount gets no WRITE, only the truncation that follows it."""
    (mnt / "f").write_bytes(b"x" * 4096)
    fd = opened(mnt / "f", os.O_WRONLY | os.O_DIRECT * (not is_set_later), os.O_DIRECT)
    os.fstat(fd)
    os.truncate(there / "f", size_elsewhere)
    with mmap.mmap(-1, 4096, prot=0) as unreadable:
        for _ in range(2):
            assert failing(os.pwrite, fd, unreadable, 2 << 20) == errno.EFAULT
            assert (there / "f").stat().st_size == size_elsewhere
    assert ctypes.CDLL(None).ftruncate(fd, ctypes.c_long(4096)) == 0
    assert (there / "f").stat().st_size == 4096
