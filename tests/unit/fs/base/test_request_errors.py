"""What the kernel is answered when a request fails."""

import errno

import pytest

from shoalfs.base.errors import DeadlineExceeded, PosixError, UnknownMethod, from_wire
from shoalfs.fs.base.request_errors import Faults, errno_of

# What Linux takes for "succeeds, and need not be asked again" after one ENOSYS: fs/fuse/file.c, dir.c, xattr.c.
SWITCHED_OFF = ["open", "opendir", "flush", "fsync", "fsyncdir", "access", "create", "rename", "statx", "lseek"]
OPTIONAL = ["fallocate", "copy_file_range", "copy_file_range_64", "tmpfile", "getxattr", "setxattr", "listxattr"]


@pytest.mark.parametrize("error", [UnknownMethod(), from_wire(errno.ENOSYS, ""), PosixError(errno.ENOSYS)])
def test_what_a_server_does_not_know_switches_nothing_off(error):
    assert {errno_of(request, 7, error) for request in SWITCHED_OFF} == {errno.EIO}
    assert {errno_of(request, 7, error) for request in OPTIONAL} <= {errno.EIO, errno.EOPNOTSUPP}


def test_other_errors_are_told_as_they_are():
    assert errno_of("fsync", 7, PosixError(errno.ENOSPC)) == errno.ENOSPC
    assert errno_of("fsync", 7, DeadlineExceeded()) == errno.ETIMEDOUT
    assert errno_of("fsync", 7, ExceptionGroup("tasks", [PosixError(errno.EFBIG)])) == errno.EFBIG


def test_who_reads_is_not_told_that_there_is_no_room():
    assert {errno_of(request, 7, PosixError(errno.ENOSPC)) for request in ("read", "lseek", "getattr")} == {errno.EIO}


def raised(error):
    try:
        raise error
    except type(error) as caught:
        return caught


@pytest.mark.parametrize("error", [AssertionError(), OverflowError("late"), ExceptionGroup("", [raised(KeyError(3))])])
def test_a_fault_is_eio_and_told_with_what_helps_to_find_it(error, caplog):
    caplog.set_level("DEBUG")
    assert errno_of("lookup", 7, raised(error)) == errno.EIO
    told, traced = caplog.records
    assert told.levelname == "ERROR"
    assert "lookup of 7" in told.message
    assert f"{__file__}:" in told.message
    assert told.exc_info is None
    assert traced.levelname == "DEBUG"
    assert traced.exc_info[1] is error


def test_a_fault_is_told_once_a_minute_and_counted(caplog):
    now = [100.0]
    faults = Faults(lambda: now[0])
    for number in range(50):
        faults.note("readdirplus", number, raised(OverflowError(str(number))))
    assert len(caplog.records) == 1
    faults.note("readdirplus", 1, raised(KeyError("another")))
    assert len(caplog.records) == 2
    now[0] += 61
    faults.note("readdirplus", 50, raised(OverflowError()))
    assert len(caplog.records) == 3
    assert "49 more" in caplog.text
