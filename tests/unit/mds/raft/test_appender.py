"""The C that writes and syncs the log: its results, the kernel's errors, and the sanitizers."""

import errno
import os
import random
import select
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.native.sanitizers import each_sanitizer, run_sanitized
from shoalfs.mds.raft.journal_files import appender_class
from shoalfs.transport.native.compile import APPENDER

WITH_LITTLE_ROOM = """
import os, resource, sys
from shoalfs.mds.raft.journal_files import appender_class
appender, file = appender_class()(None), os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
appender.write(file, b"record", 0, 1 << 20)
print(os.pread(file, 100, 0))
appender.write(file, bytes(100_000), 6, 0)
"""


def test_submitted_writes_are_in_the_file_when_they_are_reported(tmp_path):
    appender, chance, expected, offset = appender_class()(None), random.Random(1), bytearray(), 0
    with open(tmp_path / "file", "wb") as file, ThreadPoolExecutor() as threads:
        served, poll = threads.submit(appender.serve), select.poll()
        poll.register(appender, select.POLLIN)
        try:
            for _ in range(50):
                data, zeros = chance.randbytes(chance.choice((0, 1, 5000))), chance.choice((0, 1, 65_536, 70_000))
                appender.submit(chance.choice((file.fileno, file.fileno())), data, offset, zeros)
                expected[offset : offset + len(data) + zeros] = data + bytes(zeros)
                offset += len(data)
                assert poll.poll(60_000)
                assert [appender.take_written(), appender.take_written()] == [True, False]
                assert (tmp_path / "file").read_bytes() == expected
            appender.submit(file.fileno(), b"last", 0, 0)
        finally:
            appender.stop()
    served.result()
    assert (tmp_path / "file").read_bytes().startswith(b"last")


@pytest.mark.parametrize(("step", "number"), [("open", errno.ENOENT), ("write", errno.ENOSPC), ("sync", errno.EINVAL)])
def test_a_failed_step_is_not_reported_as_written_and_is_final(tmp_path, step, number):
    appender = appender_class()(None)
    with open("/dev/full" if step == "write" else "/dev/null", "wb") as device:
        appender.submit((tmp_path / "missing").open if step == "open" else device.fileno(), b"record", 0, 0)
        appender.stop()
        with pytest.raises(OSError, match=os.strerror(number)):
            appender.serve()
        assert not appender.take_written()
        with pytest.raises(AssertionError):
            appender.write(device.fileno(), b"record", 0, 0)


def test_zeros_that_do_not_fit_are_left_out_but_records_are_not(tmp_path):
    command = [sys.executable, "-c", WITH_LITTLE_ROOM, tmp_path / "file"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == "b'record'\n"
    assert os.strerror(errno.EFBIG) in done.stderr


@pytest.mark.release
@each_sanitizer
def test_under_sanitizers(tmp_path, sanitizer):
    tests = [__file__, Path(__file__).with_name("test_node.py"), "-k", "not sanitizers and not zeros"]
    run_sanitized(sanitizer, tmp_path, [APPENDER], *tests)
