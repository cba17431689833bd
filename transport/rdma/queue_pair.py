"""Queue pairs over RDMA verbs, each of which carries one connection.

Only this module, device.py and ports.py use pyverbs, which is loaded only where verbs are wanted. A process has one
:class:`Device` for each RDMA device: context, protection domain, and the receive queues of accepted connections.

A dialled pair has a protection domain of its own, in which its bulk slots are registered for the peer: the remote keys
work over this queue pair only, and end with it. An accepted pair exposes no memory.

This module makes, connects and destroys pairs. In between, the extension posts and polls (verbs_channel.h). Any call
of the library may fail, and all do once a driver is unloaded: that ends connections, and never the process.

The code relies on these facts about pyverbs, seen in release 44 and good up to 64:

* Work requests are never freed. So they are made once and used again, which the library allows as soon as they are
  posted.
* :class:`pyverbs.mr.MR` does not keep its memory alive, so the pool must outlive it.
"""

import atexit
import ctypes
import logging
import os
import resource
import secrets
import time
import weakref
from array import array
from contextlib import suppress
from functools import cache
from typing import Any, Final

from pyverbs.addr import GID, AHAttr, GlobalRoute
from pyverbs.cq import CQ, CompChannel
from pyverbs.mr import MR
from pyverbs.pd import PD
from pyverbs.pyverbs_error import PyverbsError
from pyverbs.qp import QPAttr, QPCap, QPInitAttr
from pyverbs.wr import SGE, RecvWR

from shoalfs.base.limits import (
    RDMA_BULK_SLOTS,
    RDMA_CREDITS,
    RDMA_MESSAGE_BYTES,
)
from shoalfs.transport.rdma.device import Device, SharedReceives, native_address
from shoalfs.transport.rdma.memory import BULK_BYTES, IN_AT, OUT_AT, RECEIVE_AT, SEND_AT, SEND_SLOTS, Pool
from shoalfs.transport.rdma.messages import RDMA_VERSION, Endpoint, Offer
from shoalfs.transport.rdma.native_channel import COUNTERS, Layout, ReceiveTable, extension
from shoalfs.transport.rdma.port_table import ANY_FABRIC, Fabric, NoVerbs, Port, gid_text
from shoalfs.transport.rdma.ports import DeviceTable, as_no_verbs, verbs
from shoalfs.transport.rdma.sysfs import find_port

log = logging.getLogger("shoal.transport.rdma")

_SEND_ID: Final = 1 << 56  # the id of a receive is below this: the number of its buffer
# A send queue holds every send whose slot is not free, its write, and the reads.
_WORK_MAX: Final = 2 * SEND_SLOTS + RDMA_BULK_SLOTS
_COMPLETIONS_MAX: Final = _WORK_MAX + 2 * RDMA_CREDITS
_PORT_KEPT_S: Final = 10.0
_DESCRIPTORS_EACH: Final = 6  # the socket, the completion channel, and an eventfd and an epoll for each direction
_DESCRIPTORS_SHARE: Final = 4  # pairs take at most one of this many: a chunkserver needs most for its segments
_READS_AT_ONCE: Final = RDMA_BULK_SLOTS
# An unacknowledged packet is sent again after the fabric's timeout, seven times in all. Soft-RoCE takes a count of 7
# as "for ever". A missing receive is tried again after 0.64 ms, three times; it means a bug, or a hostile peer.
_RETRIES: Final = 6
_RNR_TIMER: Final = 12
_RNR_RETRIES: Final = 3


class Verbs:
    """The RDMA devices and the registered memory of a process. Its methods raise NoVerbs if they cannot do their
    work."""

    def __init__(self) -> None:
        self.native = extension()
        self.table = DeviceTable()
        self.open_pairs = 0
        self._devices: dict[str, Device] = {}
        self._ports: dict[tuple[str, Fabric], tuple[float, Port]] = {}  # by address: when it was found, and it
        self.pairs: weakref.WeakSet[VerbsPair] = weakref.WeakSet()
        self.pool = Pool()

    def close(self) -> None:
        """Close the devices at the end of the process, in the order that the library needs."""
        if any(pair._closing for pair in self.pairs):
            return  # a native thread may still post to that one; the kernel closes all
        for device in self._devices.values():
            if not device.is_retired:
                device.close()
        self._devices.clear()
        self.table.close()

    def pair(self, local_ip: str, name: str, *, pulls: bool, fabric: Fabric = ANY_FABRIC) -> VerbsPair:
        """A queue pair, not connected yet, on the port that ``local_ip`` belongs to."""
        if not _has_descriptors_for(self.open_pairs + 1):
            raise NoVerbs("the limit of open files allows no more queue pairs")
        port = self._port(local_ip, fabric)
        known = self._devices.get(port.device)
        try:
            return self._pair_on(port, name, pulls, fabric)
        except NoVerbs:
            if known is None or not known.is_retired:
                raise
        self._ports.clear()  # the device may be back already, with other addresses
        return self._pair_on(self._port(local_ip, fabric), name, pulls, fabric)

    def _pair_on(self, port: Port, name: str, pulls: bool, fabric: Fabric) -> VerbsPair:
        with as_no_verbs(port.device):
            device = self._devices.get(port.device)
            if device is None or device.is_retired:
                device = self._devices[port.device] = Device(port.device)
            return VerbsPair(self, device, port, f"{name} verbs {port.device}", pulls=pulls, fabric=fabric)

    def _port(self, local_ip: str, fabric: Fabric) -> Port:
        """The port for ``local_ip``, kept for _PORT_KEPT_S: finding it takes milliseconds, but addresses move."""
        now = time.monotonic()
        found_at, port = self._ports.get((local_ip, fabric), (0.0, None))
        device = None if port is None else self._devices.get(port.device)
        if port is None or now - found_at > _PORT_KEPT_S or (device is not None and device.is_retired):
            port = find_port(self.table.read(fabric.device.partition("/")[0]), local_ip, fabric)
            self._ports[local_ip, fabric] = now, port
        return port


def _has_descriptors_for(pairs: int) -> bool:
    """Whether there are descriptors enough for so many queue pairs, after raising the soft limit if needed.

    A program that uses the Python client often has a limit of 1,024.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = pairs * _DESCRIPTORS_EACH * _DESCRIPTORS_SHARE
    if soft < needed <= hard:
        with suppress(OSError, ValueError):  # above fs.nr_open
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 2 * needed), hard))
    return needed <= resource.getrlimit(resource.RLIMIT_NOFILE)[0]


@cache
def process_verbs() -> Verbs:
    """This process's verbs. All connections share the registered memory, which is bounded."""
    made = Verbs()
    atexit.register(made.close)
    return made


def _forget_in_child() -> None:
    """A forked process makes verbs of its own. It must never free those of its parent, not even at its exit: that would
    destroy the parent's queues, and unmap whatever is now at the addresses of the pool, which it has not inherited."""
    if process_verbs.cache_info().currsize:
        inherited = process_verbs()
        process_verbs.cache_clear()
        atexit.unregister(inherited.close)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((inherited, *inherited.pairs)))


os.register_at_fork(after_in_child=_forget_in_child)


def attributes_of(port: Port) -> Any:
    """Return the attributes of a queue pair that depend on its port alone."""
    attributes = QPAttr(port_num=port.number)
    attributes.pkey_index = port.partition_index
    return attributes


def address_of(peer: Endpoint, port: Port, fabric: Fabric) -> Any:
    """How packets from ``port`` reach the peer. Raises PyverbsError."""
    route = GlobalRoute(
        dgid=GID(gid_text(peer.gid)), sgid_index=port.gid_index, hop_limit=64, traffic_class=fabric.traffic_class
    )
    return AHAttr(gr=route, is_global=1, port_num=port.number, dlid=peer.lid, sl=fabric.service_level)


class VerbsPair:
    """A :class:`~shoalfs.transport.rdma.link.QueuePair` of a real device. Making one raises NoVerbs or PyverbsError."""

    def __init__(
        self, verbs_of_process: Verbs, device: Device, port: Port, name: str, *, pulls: bool, fabric: Fabric
    ) -> None:
        verbs_of_process.pairs.add(self)
        self.name = name
        self.pulls = pulls
        self.device = port.device
        self.native = verbs_of_process.native
        self.traffic = array("Q", [0] * len(COUNTERS))
        self.port = port
        self._fabric = fabric
        self._device = device
        self._is_connected = False
        self._pool = verbs_of_process.pool
        self._peer_slots = (0, 0, 0, 0)
        self._first_psn = secrets.randbelow(1 << 24)
        self._verbs = verbs_of_process
        self._receives: SharedReceives | None = None
        self._pair: Any = None
        self._closing: list[Any] = []  # in the order in which they have to be closed
        block = self._pool.take()
        if block is None:
            raise NoVerbs("all registered memory is in use")
        self._block = block
        device.add_pair()
        verbs_of_process.open_pairs += 1
        try:
            self._make(device)
        except BaseException:
            device.check(port.number)
            self._destroy()
            raise

    def _make(self, device: Device) -> None:
        if self.pulls:
            self._receives = device.join_receives(self._pool)
        channel = CompChannel(device.context)
        self._closing.insert(0, channel)
        self._queue = CQ(device.context, _COMPLETIONS_MAX, None, channel, device.next_vector())
        self._closing.insert(0, self._queue)
        self._register(device)
        cap = QPCap(max_send_wr=_WORK_MAX, max_recv_wr=RDMA_CREDITS)
        attributes = QPInitAttr(
            qp_type=verbs.IBV_QPT_RC,
            scq=self._queue,
            rcq=self._queue,
            srq=None if self._receives is None else self._receives.queue,
            cap=cap,
            sq_sig_all=0,
        )
        initial = attributes_of(self.port)
        initial.qp_access_flags = (
            0 if self.pulls else verbs.IBV_ACCESS_REMOTE_READ | verbs.IBV_ACCESS_REMOTE_WRITE
        ) | verbs.IBV_ACCESS_LOCAL_WRITE
        self._pair = device.queue_pair(self._domain, attributes, initial)
        self._closing.insert(0, self._pair)
        self._inline_bytes = attributes.max_inline_data
        self._post_first_receives()

    def _register(self, device: Device) -> None:
        if self.pulls:
            self._domain = device.domain
            self._key = device.register(self._block).lkey
            return
        self._domain = PD(device.context)
        self._closing.insert(1, self._domain)
        at, local = self._block.address, verbs.IBV_ACCESS_LOCAL_WRITE
        messages = MR(self._domain, IN_AT - RECEIVE_AT, local, address=at + RECEIVE_AT)
        self._closing.insert(0, messages)
        landing = MR(self._domain, BULK_BYTES, local | verbs.IBV_ACCESS_REMOTE_WRITE, address=at + IN_AT)
        self._closing.insert(0, landing)
        outgoing = MR(self._domain, BULK_BYTES, local | verbs.IBV_ACCESS_REMOTE_READ, address=at + OUT_AT)
        self._closing.insert(0, outgoing)
        self._key = messages.lkey
        self.landing, self.outgoing = landing, outgoing

    def _post_first_receives(self) -> None:
        if self._receives is not None:
            self._table = self._receives.table
            return
        start = self._block.address + RECEIVE_AT
        self._own_receives = [
            RecvWR(wr_id=n, num_sge=1, sg=[SGE(start + n * RDMA_MESSAGE_BYTES, RDMA_MESSAGE_BYTES, self._key)])
            for n in range(RDMA_CREDITS)
        ]
        self._table = ReceiveTable(RDMA_CREDITS)
        for number, request in enumerate(self._own_receives):
            self._table.note(number, start + number * RDMA_MESSAGE_BYTES, self._key)
            self._pair.post_recv(request)

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self._pair.qp_num, self._first_psn, self.port.gid, self.port.mtu, self.port.lid)

    @property
    def offer(self) -> Offer:
        """The offer that a dialler sends."""
        at = self._block.address
        return Offer(RDMA_VERSION, self.endpoint, at + IN_AT, self.landing.rkey, at + OUT_AT, self.outgoing.rkey)

    def connect(self, peer: Endpoint, offer: Offer | None = None) -> None:
        """Connect to the peer's queue pair. An acceptor passes the dialler's ``offer``. Raises NoVerbs."""
        if offer is not None:
            self._peer_slots = offer.landing_address, offer.landing_key, offer.outgoing_address, offer.outgoing_key
        with as_no_verbs(self.port.device):
            attributes = attributes_of(self.port)
            attributes.path_mtu = min(peer.mtu, self.port.mtu)
            attributes.dest_qp_num = peer.queue_pair
            attributes.rq_psn = peer.first_psn
            attributes.sq_psn = self._first_psn
            attributes.max_rd_atomic = attributes.max_dest_rd_atomic = _READS_AT_ONCE
            attributes.min_rnr_timer = _RNR_TIMER
            attributes.timeout = self._fabric.timeout
            attributes.retry_cnt = _RETRIES
            attributes.rnr_retry = _RNR_RETRIES
            attributes.ah_attr = address_of(peer, self.port, self._fabric)
            self._pair.to_rts(attributes)
        self._is_connected = True

    @property
    def is_memory_short(self) -> bool:
        return self._pool.is_half_taken or not _has_descriptors_for(2 * self._verbs.open_pairs)

    def channel(self, socket: int) -> object:
        at = self._block.address
        layout = Layout(
            self.pulls,
            self._inline_bytes,
            self._key,
            at + SEND_AT,
            at + IN_AT,
            at + OUT_AT,
            self._table.address,
            self.traffic.buffer_info()[0],
            *self._peer_slots,
        )
        return self.native.channel(native_address(self._pair), self._pair.qp_num, socket, layout.packed(), self.close)

    def close(self) -> None:
        if self._receives is not None:
            try:
                self._pair.modify(QPAttr(qp_state=verbs.IBV_QPS_ERR), verbs.IBV_QP_STATE)
                if self._is_connected:
                    self._device.await_last_receive(self._pair)
            except (PyverbsError, OSError) as error:
                self._device.retire(str(error))  # the pair may take shared receives with it
            self._device.last_receives.forget(self._pair.qp_num)
            self._return_receives()
        self._destroy()

    def _return_receives(self) -> None:
        """Post the shared receives again that this pair has used."""
        if self._receives is None:
            return
        try:
            while completions := self._queue.poll(RDMA_CREDITS)[1]:
                for completion in completions:
                    if completion.wr_id < _SEND_ID:
                        self._receives.post(completion.wr_id)
        except PyverbsError as error:
            self._device.retire(str(error))
        if self._receives.table.has_lost_buffer:
            self._device.retire("a shared queue has refused a receive buffer")

    def _destroy(self) -> None:
        is_in_use = False
        for thing in self._closing:
            is_released = self._device.release(thing)
            if thing is self._pair:
                is_in_use = not is_released
                self._return_receives()  # of a device that has not reported its last one
        self._closing.clear()
        if self._receives is not None:
            self._receives.leave()
        if is_in_use:
            self._device.hold(self._pool, self._block)
        else:
            self._pool.give_back(self._block)
        self._verbs.open_pairs -= 1
        self._device.remove_pair()
