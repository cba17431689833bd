"""What can be checked against pyverbs without a device. It is loaded in another process: other tests need it absent."""

import os
import subprocess
import sys

import pytest

from harness.native import pyverbs_site
from shoalfs.process.config import NetTable
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rdma.port_table import DevicePort, Fabric, Gid, NoVerbs, choose_port, gid_of, gid_text

PROGRAM = """
import ctypes, os, sys, weakref
from shoalfs.transport.rdma import queue_pair
from shoalfs.transport.rdma.messages import Endpoint
from shoalfs.transport.rdma.port_table import Fabric, Port, gid_of

port = Port("rxe0", 1, gid_of("10.0.0.1"), 1, 5, 0, False, 0x8005, 2)
address = queue_pair.address_of(Endpoint(1, 1, gid_of("10.1.2.3"), 5, 0), port, Fabric("", 106, 3))
print(address.dgid, address.traffic_class, address.sl, queue_pair.attributes_of(port).pkey_index, flush=True)

class Pair:
    def __del__(self, write=os.write, getpid=os.getpid, parent=os.getpid()):
        write(1, b"freed by the parent\\n" if getpid() == parent else b"freed by the child\\n")

pair = Pair()
queue_pair.extension = lambda: None  # it may have been installed before the headers were
queue_pair.process_verbs().pairs.add(pair)
before = weakref.ref(queue_pair.process_verbs())
if os.fork() == 0:
    del pair
    queue_pair.process_verbs().pool.take().view[0] = 1
    print("new:", queue_pair.process_verbs() is not before(), "kept:", before() is not None)
    sys.exit()
print(os.wait()[1], flush=True)
del pair
"""


@pytest.mark.release
def test_address_has_the_configured_priority_and_a_forked_process_has_verbs_of_its_own():
    if obstacle := pyverbs_site.obstacle():
        pytest.skip(obstacle)
    environment = {**os.environ, "PYTHONPATH": str(pyverbs_site.site())}
    done = subprocess.run(
        [sys.executable, "-Werror::UserWarning", "-c", PROGRAM],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.splitlines() == [
        "0000:0000:0000:0000:0000:ffff:0a01:0203 106 3 2",
        "new: True kept: True",
        "0",
        "freed by the parent",
    ], done.stderr


def test_gid_of_an_ipv4_address_has_eight_groups():
    assert gid_text(gid_of("10.1.2.3")) == "0000:0000:0000:0000:0000:ffff:0a01:0203"


def test_configured_device_or_port_is_chosen_among_several_fabrics():
    table = [
        DevicePort(device, number, "active", True, 5, 7, (Gid(0, bytes(16), False),))
        for device, number in (("mlx5_0", 1), ("mlx5_1", 1), ("mlx5_1", 2))
    ]
    chosen = [choose_port(table, "10.1.2.3", device) for device in ("", "mlx5_1", "mlx5_1/2")]
    assert [(port.device, port.number) for port in chosen] == [("mlx5_0", 1), ("mlx5_1", 1), ("mlx5_1", 2)]
    with pytest.raises(NoVerbs, match="is mlx5_2, but the ports here are mlx5_0/1, mlx5_1/1, mlx5_1/2"):
        choose_port(table, "10.1.2.3", "mlx5_2")


def test_keys_of_the_configuration_reach_the_carrier():
    net = NetTable(
        rdma_device="mlx5_1", rdma_traffic_class=106, rdma_service_level=3, rdma_partition=7, rdma_timeout=20
    )
    carrier = Carriers.standard(None, net.transport, net.fabric)._by_scheme["tcp"]
    assert carrier._choice.fabric == Fabric("mlx5_1", 106, 3, 7, 20)
