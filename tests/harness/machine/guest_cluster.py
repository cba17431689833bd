"""A cluster with two mounts, for the tests of Debian's kernel in the emulated guest."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster import NEW_CLUSTER
from shoalfs.base.limits import MIB
from shoalfs.process.config import render

WAIT_S = 240  # an emulated machine
GATEWAY_OPTIONS = "names=durable"
PATIENT = """
import gc, os, sys, time
from shoalfs.__main__ import main
from shoalfs.transport.rpc import client_pool, server
client_pool.DIAL_TIMEOUT_MS = server.HELLO_TIMEOUT_MS = 60_000
for call in (client_pool.Network.call, server.Connection.call):
    call.__kwdefaults__["timeout_ms"] = 60_000
"""
# Forks, because importing the program takes an emulated machine longer than the test.
_CLUSTER = f"""{PATIENT}
import shoalfs.fs.fuse.mount, shoalfs.mds.server, shoalfs.chunkserver.server, shoalfs.cli.commands.mount
config, socket, direct, gateway = sys.argv[1:]
mounts = [["mount", "--wait", "240", *one] for one in ((direct,), ("-o", "{GATEWAY_OPTIONS}", gateway))]
gc.freeze()
for command in (["mds", "run"], ["chunkserver", "run"], *mounts):
    if not os.fork():
        sys.exit(main([*command, "--config", config]))
    while not os.path.exists(socket):
        time.sleep(0.2)
os.wait()
"""

needs_debians_kernel = pytest.mark.skipif(
    "guest=qemu" not in Path("/proc/cmdline").read_text().split(), reason="NOT RUN: needs Debian's kernel in the guest"
)


class GuestCluster(NamedTuple):
    config: Path
    direct: Path
    gateway: Path


def eventually(condition):
    give_up = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < give_up
        time.sleep(0.5)


@contextmanager
def running(place: Path) -> Iterator[GuestCluster]:
    mds, config, points = f"unix:{place}/mds.sock", place / "shoal.toml", (place / "direct", place / "gateway")
    targets = [{"path": str(place / "chunks"), "size": 512 * MIB}]
    tables = {
        "cluster": {"id": "5d" * 16},
        "mds": {"listen": mds, "data_dir": str(place / "metadata"), "replicas": 1},
        "chunkserver": {"name": "one", "listen": f"unix:{place}/one.sock", "targets": targets, "mds": [mds]},
        "mount": {"mds": [mds], **NEW_CLUSTER},
    }
    config.write_text(render(tables))
    with ExitStack() as stack:
        for point in points:
            point.mkdir()
            stack.callback(subprocess.run, ["umount", "-i", "-l", point], check=False)
        command = [sys.executable, "-c", _CLUSTER, config, place / "mds.sock", *points]
        cluster = stack.enter_context(subprocess.Popen(command, start_new_session=True))
        stack.callback(os.killpg, cluster.pid, signal.SIGKILL)
        eventually(lambda: all(os.path.ismount(point) and os.statvfs(point).f_blocks for point in points))
        yield GuestCluster(config, *points)
