"""An opened RDMA device: its queue pairs, and the receive queues that accepted connections share. Uses pyverbs."""

import ctypes
import errno
import logging
from functools import partial
from typing import Any, Final

from pyverbs.base import PyverbsCM
from pyverbs.device import Context
from pyverbs.mr import MR
from pyverbs.pd import PD
from pyverbs.pyverbs_error import PyverbsRDMAError
from pyverbs.qp import QP, QPAttr, QPInitAttr
from pyverbs.srq import SRQ, SrqAttr, SrqInitAttr
from pyverbs.wr import SGE, RecvWR

from shoalfs.base.limits import RDMA_CREDITS, RDMA_MESSAGE_BYTES
from shoalfs.transport.rdma.last_receives import LastReceives
from shoalfs.transport.rdma.memory import BLOCK_BYTES, Block, Pool
from shoalfs.transport.rdma.native_channel import ReceiveTable, extension
from shoalfs.transport.rdma.port_table import NoVerbs
from shoalfs.transport.rdma.ports import verbs

log: Final = logging.getLogger("shoal.transport.rdma")

# How many bytes of a message are copied into its work request, so that the device does not have to fetch them. The
# largest number that the device takes is used: Mellanox takes 220 and more, Broadcom 96, Intel 101, some Chelsio 64. A
# device that takes less refuses the queue pair.
_INLINE_BYTES: Final = (220, 96, 64, 0)
# A device limits the receives of one queue, so further connections get another one.
_CONNECTIONS_PER_QUEUE: Final = 128

# QP.qp is public from release 61 on. Releases 39 to 60 declare it for Cython only (qp.pxd), all alike: as the first of
# ten pointers and two ints that follow the base class.
_DECLARED_BYTES: Final = 10 * ctypes.sizeof(ctypes.c_void_p) + 2 * ctypes.sizeof(ctypes.c_int)
_HAS_ACCESSOR: Final = hasattr(QP, "qp")
_IS_AS_DECLARED: Final = QP.__base__ is PyverbsCM and QP.__basicsize__ == PyverbsCM.__basicsize__ + _DECLARED_BYTES


def native_address(pair: QP) -> int:
    """Where the pair's `struct ibv_qp` is; 0 once it is closed."""
    if _HAS_ACCESSOR:
        return int(pair.qp)
    return ctypes.c_size_t.from_address(id(pair) + PyverbsCM.__basicsize__).value


class Device:
    """One opened device. Raises NoVerbs, PyverbsError."""

    def __init__(self, name: str) -> None:
        if not _HAS_ACCESSOR and not _IS_AS_DECLARED:
            raise NoVerbs("this pyverbs is unknown: install release 39 or newer")
        self._inline_bytes: tuple[int, ...] = _INLINE_BYTES
        self.context = Context(name=name)
        self.domain = PD(self.context)
        self.last_receives = LastReceives()
        self._registered: dict[int, Any] = {}  # by the number of the block; for local access only
        self._receives: list[SharedReceives] = []

    def join_receives(self, pool: Pool) -> "SharedReceives":
        """The receive queue for one more accepted connection, until it leaves. Raises NoVerbs, PyverbsError."""
        receives = next((receives for receives in self._receives if receives.has_room), None)
        if receives is None:
            receives = SharedReceives(self)
            self._receives.append(receives)
        receives.join(pool)
        return receives

    def close(self) -> None:
        for receives in self._receives:
            receives.close()
        for region in self._registered.values():
            region.close()
        self.domain.close()
        self.context.close()

    def queue_pair(self, domain: Any, attributes: QPInitAttr, initial: QPAttr) -> Any:
        """Make a queue pair. ``attributes.max_inline_data`` is then what it takes. Raises NoVerbs, PyverbsError."""
        for inline_bytes in self._inline_bytes:
            attributes.max_inline_data = inline_bytes
            try:
                pair = QP(domain, attributes, initial)
            except PyverbsRDMAError as error:
                if error.error_code == errno.EOPNOTSUPP:
                    raise NoVerbs(f"{self.context.name} has no reliable connections (RC), like AWS EFA") from error
                if error.error_code != errno.EINVAL:
                    raise
                refusal = error
            else:
                self._inline_bytes = (inline_bytes,)
                return pair
        raise refusal

    def await_last_receive(self, pair: QP) -> None:
        """For an accepted pair in the error state. Raises OSError."""
        if not self.last_receives.wait(pair.qp_num, partial(extension().next_event, native_address(pair))):
            log.debug("%s has not reported the last receive of queue pair %d", self.context.name, pair.qp_num)

    def register(self, block: Block) -> Any:
        """The block's registration in the common domain, made once and kept for the block's next user."""
        region = self._registered.get(block.number)
        if region is None:
            region = MR(self.domain, BLOCK_BYTES, verbs.IBV_ACCESS_LOCAL_WRITE, address=block.address)
            self._registered[block.number] = region
        return region


class SharedReceives:
    """A receive queue of up to _CONNECTIONS_PER_QUEUE accepted connections, and its buffers.

    Invariant: for each connection at least RDMA_CREDITS buffers are posted or in use, so a peer that keeps to its
    credits always finds one. Buffers never leave the queue: those of an ended connection serve the next one.
    """

    def __init__(self, device: Device) -> None:
        self._device = device
        attributes = SrqInitAttr(SrqAttr(max_wr=_CONNECTIONS_PER_QUEUE * RDMA_CREDITS, max_sge=1))
        self.queue = SRQ(device.domain, attributes)
        self.table = ReceiveTable(_CONNECTIONS_PER_QUEUE * RDMA_CREDITS)
        self._requests: list[Any] = []
        self._fresh: list[tuple[int, int]] = []  # never posted: address, key
        self._spare = 0

    @property
    def has_room(self) -> bool:
        return len(self._requests) - self._spare < _CONNECTIONS_PER_QUEUE * RDMA_CREDITS

    def join(self, pool: Pool) -> None:
        """Provide receives for one more connection. Raises NoVerbs."""
        if self._spare >= RDMA_CREDITS:
            self._spare -= RDMA_CREDITS
            return
        if len(self._fresh) < RDMA_CREDITS:
            self._fill(pool)
        for _ in range(RDMA_CREDITS):
            address, key = self._fresh.pop()
            number = len(self._requests)
            self._requests.append(RecvWR(wr_id=number, num_sge=1, sg=[SGE(address, RDMA_MESSAGE_BYTES, key)]))
            self.table.note(number, address, key)
            self.post(number)

    def leave(self) -> None:
        self._spare += RDMA_CREDITS

    def close(self) -> None:
        self.queue.close()

    def post(self, number: int) -> None:
        self.queue.post_recv(self._requests[number])

    def _fill(self, pool: Pool) -> None:
        """Divide a whole block into receive buffers. Raises NoVerbs."""
        block = pool.take()
        if block is None:
            raise NoVerbs("all registered memory is in use")
        try:
            key = self._device.register(block).lkey
        except PyverbsRDMAError:  # the limit of locked memory, which each further dialler meets again
            pool.give_back(block)
            raise
        for start in range(0, BLOCK_BYTES - RDMA_MESSAGE_BYTES + 1, RDMA_MESSAGE_BYTES):
            self._fresh.append((block.address + start, key))
