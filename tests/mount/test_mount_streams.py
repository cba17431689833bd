"""Large sequential writes are not recorded. If the server dies with some, their program hears of it and is fenced;
a handover loses none."""

import errno
import json
import mmap
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.faults.held import Held, needs_resend
from harness.refusals import failing
from mount.test_mount_holder import DYING, MIB, opened, switch, uncached  # noqa: F401 - fixtures

pytestmark = needs_resend

DATA = random.Random(1).randbytes(6 * MIB)


@pytest.fixture
def held(cluster: Cluster, mnt: Path, switch: Path):  # noqa: F811 - that fixture
    """Nothing is committed for its age."""
    with Held(cluster, options=f"subdir=/{mnt.name}", program=(DYING, switch)) as mount:
        yield mount


def stream(fd: int, size_bytes: int = MIB, data: bytes = DATA) -> None:
    for start in range(0, len(data), size_bytes):
        os.write(fd, data[start : start + size_bytes])


def lost(held: Held) -> list[tuple[str, str]]:
    listed = json.loads(shoal("acknowledge", held.point, "--list", "--json").stdout)
    return [(one["call"], os.path.basename(one["path"])) for one in listed["changes"]]


@pytest.mark.in_ci("overwritten")
@pytest.mark.parametrize("way", ["new", "overwritten", "small writes", "appended", "mapped"])
def test_a_lost_stream_gives_eio_and_fences_its_writer(held: Held, mnt: Path, opened, way: str):  # noqa: F811
    old = bytes(len(DATA)) if way in ("overwritten", "mapped") else b""
    if old:
        (mnt / "large").write_bytes(old)
    for number in range(20):  # until files are created locally
        (held.point / str(number)).touch()
    os.write(log := opened(held.point / "log"), b"step 1")
    fd = os.open(held.point / "large", os.O_RDWR | os.O_CREAT | os.O_APPEND * (way == "appended"))
    if way == "mapped":
        with mmap.mmap(fd, len(DATA), trackfd=False) as mapped:
            mapped[:] = DATA
    else:
        stream(fd, 4_096 if way == "small writes" else MIB, DATA[: 3 * MIB] if way == "appended" else DATA)
    held.has_lost = True
    for _ in range(2):
        held.kill()
        assert failing(os.write, fd, b"more") == failing(os.fsync, fd) == errno.EIO
        assert failing(os.mkdir, held.point / "_SUCCESS") == errno.EIO
    assert failing(os.close, fd) == errno.EIO
    assert lost(held) == [("write", "large")]
    assert shoal("acknowledge", held.point).returncode == 0
    os.write(log, b", step 2")
    assert (mnt / "log").read_bytes() == b"step 1, step 2"
    assert (held.point / "large").read_bytes() == (mnt / "large").read_bytes() != DATA, "the kernel has no lost pages"
    (held.point / "large").write_bytes(b"again")
    assert (mnt / "large").read_bytes() == b"again"


def test_streams_that_are_committed_and_other_writes_survive(held: Held, mnt: Path, opened):  # noqa: F811
    synced, scattered, read = (opened(held.point / name) for name in ("synced", "scattered", "read"))
    for fd in (synced, read):
        stream(fd)
    os.fsync(synced)
    os.write(synced, b"a trailer")
    assert (mnt / "read").read_bytes() == DATA
    for page in random.Random(2).sample(range(len(DATA) // 8_192), len(DATA) // 8_192):
        os.pwrite(scattered, DATA[page * 8_192 :][:8_192], page * 8_192)
    stream(opened(held.point / "one MiB"), 100_000, DATA[:MIB])
    held.kill()
    assert [uncached(fd) == DATA + end for fd, end in ((synced, b"a trailer"), (scattered, b""), (read, b""))] == [
        True
    ] * 3
    assert (mnt / "one MiB").read_bytes() == DATA[:MIB]
    assert lost(held) == []


def test_a_handover_in_the_middle_of_a_stream_loses_nothing(held: Held, mnt: Path, tmp_path: Path):
    script = """if True:
        import os, sys, time
        with open(sys.argv[1], "wb", 0) as file:
            for number in range(100_000):
                os.pwrite(file.fileno(), bytes([number % 251]) * 2**20, number % 16 << 20)
                if number == 15:
                    print(flush=True)
                if os.path.exists(sys.argv[2]) and number % 16 == 15:
                    break
                time.sleep(0.005)
        print(number)
    """
    command = [sys.executable, "-c", script, held.point / "large", tmp_path / "stop"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        try:
            held.cluster.run("handover", held.point, "--state", held.cluster.state)
        finally:
            (tmp_path / "stop").touch()
        last = int(writer.stdout.read())
    assert held.status.takeovers == 1
    assert (mnt / "large").read_bytes() == b"".join(
        bytes([number % 251]) * MIB for number in range(last - 15, last + 1)
    )
