"""Queue pairs without a device: the real extension, over harness/native/verbs_device.c."""

import ctypes
import importlib.util
import tempfile
from array import array
from functools import cache
from pathlib import Path

import pytest

from harness.programs import ROOT
from shoalfs.base.limits import RDMA_CREDITS, RDMA_MESSAGE_BYTES
from shoalfs.transport.native.compile import VERBS, for_this_machine
from shoalfs.transport.rdma import negotiation
from shoalfs.transport.rdma.memory import IN_AT, OUT_AT, RECEIVE_AT, SEND_AT, Pool
from shoalfs.transport.rdma.messages import RDMA_VERSION, Endpoint, Offer
from shoalfs.transport.rdma.native_channel import Layout, ReceiveTable
from shoalfs.transport.rdma.port_table import ANY_FABRIC, NoVerbs, choose_port
from shoalfs.transport.rpc import client_pool, server

_OPEN = set()  # the device may write to their memory


def be_patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """An emulated machine on a busy one is a hundred times slower: limits that a test is not about are wide."""
    monkeypatch.setattr(negotiation, "RDMA_PROBE_MS", 60_000)
    monkeypatch.setattr(client_pool, "DIAL_TIMEOUT_MS", 60_000)
    monkeypatch.setattr(server, "HELLO_TIMEOUT_MS", 60_000)
    for call in (client_pool.Network.call, server.Connection.call):
        monkeypatch.setitem(call.__kwdefaults__, "timeout_ms", 60_000)


@cache
def _compiled():
    """The extension, and the functions of its device."""
    if VERBS not in for_this_machine():
        pytest.skip("the package libibverbs-dev is not installed")
    with tempfile.TemporaryDirectory() as folder:
        path = VERBS.compile(Path(folder), ("-O0", "-fno-lto", f"{ROOT}/tests/harness/native/verbs_device.c"))
        device = ctypes.CDLL(path)
        device.pair_open.restype = ctypes.c_void_p
        return importlib.util.module_from_spec(importlib.util.spec_from_file_location(VERBS.module, path)), device


class SimulatedPair:
    is_memory_short = False

    def __init__(self, devices, number, port, name, pulls):
        self.name, self.device, self.pulls = f"{name} verbs {port.device}", port.device, pulls
        self.native, self._device = _compiled()
        self.traffic = array("Q", [0] * 4)
        self.closed = False
        self._devices, self._block, self._table = devices, devices.pool.take(), ReceiveTable(RDMA_CREDITS)
        at = self._block.address
        for n in range(RDMA_CREDITS):
            self._table.note(n, at + RECEIVE_AT + n * RDMA_MESSAGE_BYTES, 0)
        self._pair = ctypes.c_void_p(self._device.pair_open(number, ctypes.c_void_p(self._table.address), RDMA_CREDITS))
        self.endpoint = Endpoint(number, 0, port.gid, 5)
        self.offer = Offer(RDMA_VERSION, self.endpoint, at + IN_AT, 0, at + OUT_AT, 0)
        _OPEN.add(self)

    def connect(self, peer, offer=None):
        self._slots = (offer.landing_address, 0, offer.outgoing_address, 0) if offer else (0, 0, 0, 0)
        if not self._devices.cut:
            self._device.pair_connect(self._pair, self._devices.made[peer.queue_pair]._pair)

    def channel(self, socket):
        places = [self._block.address + at for at in (SEND_AT, IN_AT, OUT_AT)]
        layout = Layout(self.pulls, 0, 0, *places, self._table.address, self.traffic.buffer_info()[0], *self._slots)
        return self.native.channel(self._pair.value, self.endpoint.queue_pair, socket, layout.packed(), self.close)

    def fail(self):
        self._device.pair_fail(self._pair)

    def close(self):
        _OPEN.remove(self)
        self.closed = True
        self._device.pair_close(self._pair)
        self._devices.pool.give_back(self._block)


class SimulatedDevices:
    """The devices of one machine, for connections to itself: ``table`` says which there are. ``cut``: queue pairs can
    be made, and nothing that they send arrives."""

    def __init__(self, table):
        _compiled()
        self.table = table
        self.cut = False
        self.pool = Pool(8)
        self.made = {}

    def pair(self, local_ip, name, *, pulls, fabric=ANY_FABRIC):
        port = choose_port(self.table, local_ip, fabric.device)
        if len(self.made) == 8:
            raise NoVerbs("all registered memory is in use")
        number = len(self.made) + 1
        self.made[number] = SimulatedPair(self, number, port, name, pulls)
        return self.made[number]
