"""Tests over real verbs. They run where SHOAL_TEST_RDMA names an address that a device carries: in the guest."""

import os
import sys
from pathlib import Path

import pytest

from harness.in_process.verbs import be_patient
from shoalfs.cli.commands import status
from shoalfs.host import operator_calls


def pytest_collection_modifyitems(items):
    if "SHOAL_TEST_RDMA" in os.environ:
        return
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.skip(reason="NOT RUN: no RDMA device: ./check rdma boots a guest with one"))


def pytest_runtest_logreport(report):
    """At once, and not only at the end, which a guest whose time is up does not reach."""
    if report.failed and "SHOAL_TEST_RDMA" in os.environ:
        print(f"\n{report.nodeid}: {report.longreprtext}", file=sys.stderr, flush=True)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    be_patient(monkeypatch)


IN_A_GUEST = """#!{python}
import sys
from shoalfs.chunkserver.store import index
from shoalfs.mds.store import capacity
from shoalfs.transport.rdma import negotiation
from shoalfs.transport.rpc import client_pool, server
if {small_maps}:
    index.INDEX_MAP_BYTES = 1 << 30
    capacity.map_bytes = lambda *_: 1 << 30
negotiation.RDMA_PROBE_MS = client_pool.DIAL_TIMEOUT_MS = server.HELLO_TIMEOUT_MS = 60_000
for call in (client_pool.Network.call, server.Connection.call):
    call.__kwdefaults__["timeout_ms"] = 60_000
if "mount" in sys.argv:
    from shoalfs.fs.chunks import read_engine
    read_engine.TIMEOUT_MS, read_engine.IDLE_MS = 60_000, 600_000  # a connection that ends takes its counters along
from shoalfs.__main__ import main
sys.exit(main(sys.argv[4:]))  # after -P -m shoalfs
"""


@pytest.fixture
def python(tmp_path, monkeypatch):
    """What starts the processes: with limits on time that an emulated machine can keep, see be_patient; and under
    User-Mode Linux, where a process has 512 GiB of addresses, with smaller maps for the stores."""
    small_maps = "User Mode Linux" in Path("/proc/cpuinfo").read_text()
    wrapper = tmp_path / "python"
    wrapper.write_text(IN_A_GUEST.format(python=sys.executable, small_maps=small_maps))
    wrapper.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(wrapper))
    for command in (operator_calls, status):
        monkeypatch.setattr(command, "_ASK_MS", 60_000)
