"""An unmount while handlers still wait for the cluster."""

import ctypes
import mmap
import random
import signal

from harness.waits import wait_until
from shoalfs.host import mountpoint, processes, unmounting
from shoalfs.host.state_dir import StateDir

DATA = random.Random(1).randbytes(300_000)
SHORT_DRAIN = """
import sys
from shoalfs.__main__ import main
from shoalfs.fs.fuse import mount
mount._DRAIN_S = 0.2
sys.exit(main(sys.argv[1:]))
"""

libc = ctypes.CDLL(None)  # Python's mmap keeps a descriptor, whose close would wait for the commit
libc.mmap.restype = ctypes.c_void_p


def mapped(path) -> ctypes.c_void_p:
    with path.open("w+b") as file:
        file.truncate(len(DATA))
        size, offset = ctypes.c_size_t(len(DATA)), ctypes.c_long(0)
        return ctypes.c_void_p(libc.mmap(None, size, mmap.PROT_WRITE, mmap.MAP_SHARED, file.fileno(), offset))


def test_last_commit_takes_over_from_waiting_releases(fresh):
    fresh.up()
    point = fresh.mount("ending", program=("-c", SHORT_DRAIN))
    process, session = fresh.process_at(point), StateDir(str(fresh.state)).session_file(str(point))
    servers = [record.process for record in fresh.records() if record.kind == "chunkserver"]
    mappings = [mapped(point / f"mapped-{number}") for number in range(4)]
    assert len(list(fresh.point.iterdir())) == 4  # their creation is committed
    for server in servers:
        processes.send(server, signal.SIGSTOP)
    for mapping in mappings:
        ctypes.memmove(mapping, DATA, len(DATA))
        assert libc.munmap(mapping, ctypes.c_size_t(len(DATA))) == 0
    mountpoint.unmount(str(point), lazy=False)

    wait_until(lambda: unmounting.is_committing(session), "the last commit has begun")
    assert "last close with uncommitted writes" not in fresh.logs(), "it waited until the handlers gave up"
    for server in servers:
        processes.send(server, signal.SIGCONT)
    assert processes.wait_end(process, unmounting.FLUSH_S)
    assert unmounting.take_loss(session) == ""
    assert [path.read_bytes() == DATA for path in fresh.point.iterdir()] == [True] * 4
