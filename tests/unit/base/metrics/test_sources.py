"""What is counted when disks and certificates go wrong, and that nothing is loaded or timed unless somebody asks."""

import datetime
import errno
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from harness.in_process.memory_carrier import MemoryFabric
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.process.metrics import of_process
from shoalfs.process.settings import Settings
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link_status import ACTIVITY, LINKS, GetActivity, GetLinks
from shoalfs.transport.wire.session import Hello
from unit.base.test_certificate import Authority


@pytest.mark.parametrize(("is_timing", "counted"), [(True, (5, 1)), (False, (0, 0))])
def test_disk_calls_are_timed_on_request_and_only_faults_are_errors(monkeypatch, is_timing, counted):
    monkeypatch.setattr(REGISTRY, "is_timing", is_timing)
    watch = Watch(1000, iter([0, 2, 10, 13]).__next__)
    for number in (errno.EIO, errno.ENOENT):
        with pytest.raises(OSError, match="no"), watch.call("read"):
            raise OSError(number, "no")
    assert (watch.timings["read"].total_s, watch.timings["read"].errors) == counted


@pytest.mark.parametrize("days", [10, -2])
def test_certificate_is_reported_also_when_ended_or_damaged(tmp_path, days):
    ends = datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(days=days)
    paths = Authority(ends).issue(tmp_path, "node", [])
    settings = Settings("mds", None, {"tls.ca": paths.ca, "tls.cert": paths.cert, "tls.key": paths.key})

    def told():
        return [family.values for family in of_process(settings) if family.name.startswith("certificate")]

    assert told() == [{"cert": ends.timestamp(), "ca": ends.timestamp()}, {(): days > 0}]
    lines = Path(paths.cert).read_text().splitlines()
    for damaged in ([], [lines[0], lines[-1]], [*lines[:2], lines[-1]]):
        Path(paths.cert).write_text("\n".join(damaged))
        assert told() == [{}, {(): False}]


@pytest.mark.release
def test_servers_and_mount_do_not_import_the_library():
    modules = "shoalfs.__main__, shoalfs.mds.server, shoalfs.chunkserver.server, shoalfs.fs.fuse.mount"
    subprocess.run(
        [sys.executable, "-c", f"import sys, {modules}; sys.exit('prometheus_client' in sys.modules)"], check=True
    )


async def test_requests_are_timed_only_while_top_is_connected(nursery):
    carriers, service = Carriers(MemoryFabric()), Service()
    address = await nursery.start(serve, carriers, "memory:server", service, Hello(role="mds"))
    async with open_network(carriers, Hello(role="admin", name="busy")) as busy:
        for views in (1, 2):
            await busy.call(address, LINKS, GetLinks())  # not counted
            async with open_network(carriers, Hello(role="admin")) as top:
                await top.call(address, ACTIVITY, GetActivity())
                await busy.call(address, LINKS, GetLinks())
                peers = (await top.call(address, ACTIVITY, GetActivity())).body.peers
            assert [(name, traffic.requests) for name, traffic in peers.values()] == [("busy", views)]
            while len(service.accepted) > 1:
                await trio.sleep(0.01)
