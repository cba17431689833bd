"""`x-systemd.automount`: a mount that is made when somebody looks. Nothing here goes over verbs; the guest has
autofs."""

import ctypes
import fcntl
import os
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from shoalfs.host.processes import Starting
from shoalfs.process.config import render

READY, FAIL = 0x9360, 0x9361  # AUTOFS_IOC_READY and AUTOFS_IOC_FAIL of linux/auto_fs.h
PACKET = struct.Struct("=iiI")  # the beginning of struct autofs_v5_packet: version, type, token
START_S = 240  # an emulated machine


@pytest.fixture
def source(tmp_path: Path):
    """A metadata node, which is enough for small files."""
    address = f"unix:{tmp_path}/mds.sock"
    config = tmp_path / "mds.toml"
    config.write_text(render({"mds": {"listen": address, "data_dir": str(tmp_path / "metadata"), "replicas": 1}}))
    node = Starting("mds", ["mds", "run", "--config", str(config)], str(tmp_path / "log"))
    node.wait_ready(START_S)
    yield address
    node.process.terminate()
    node.process.wait()


@pytest.mark.release
@pytest.mark.timeout(900)
def test_it_is_mounted_when_somebody_looks(tmp_path: Path, source: str):
    """As systemd does it: the kernel tells who is to mount, and lets only his process group there until it is done."""
    point = tmp_path / "on demand"
    point.mkdir()
    if not os.getpgrp():  # the guest's first process has begun none
        os.setpgrp()
    asked, told = os.pipe()
    options = f"fd={told},pgrp={os.getpgrp()},minproto=5,maxproto=5,direct".encode()
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.mount(b"test", os.fsencode(point), b"autofs", 0, options) == 0, os.strerror(ctypes.get_errno())
    os.close(told)
    place = os.open(point, os.O_RDONLY)
    try:
        command = ["sh", "-c", 'echo data >"$1/file" && cat "$1/file"', "sh", point]
        with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as looking:
            token = PACKET.unpack_from(os.read(asked, 4096))[2]
            mount = ["mount", "-d", "--wait", str(START_S), "-o", "x-systemd.automount,_netdev", source, str(point)]
            command = [sys.executable, "-m", "shoalfs", *mount]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
            fcntl.ioctl(place, FAIL if done.returncode else READY, token)
            assert done.returncode == 0, done.stderr
            assert looking.communicate(timeout=START_S)[0] == b"data\n"
    finally:
        os.close(place)
        os.close(asked)
        for _ in range(2):  # what was mounted, and what it was mounted on
            subprocess.run(["umount", "-l", point], check=False)
