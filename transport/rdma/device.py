"""An opened RDMA device: its queue pairs, and the receive queues that accepted connections share. Uses pyverbs."""

import ctypes
import errno
import logging
import secrets
from functools import partial
from typing import Any, Final

from pyverbs.base import PyverbsCM
from pyverbs.device import Context
from pyverbs.mr import MR
from pyverbs.pd import PD
from pyverbs.pyverbs_error import PyverbsError, PyverbsRDMAError
from pyverbs.qp import QP, QPAttr, QPInitAttr
from pyverbs.srq import SRQ, SrqAttr, SrqInitAttr
from pyverbs.wr import SGE, RecvWR

from shoalfs.base.limits import RDMA_CREDITS, RDMA_MESSAGE_BYTES
from shoalfs.transport.rdma.last_receives import LastReceives
from shoalfs.transport.rdma.memory import BLOCK_BYTES, Block, Pool
from shoalfs.transport.rdma.native_channel import ReceiveTable, extension
from shoalfs.transport.rdma.port_table import NoVerbs
from shoalfs.transport.rdma.ports import release, verbs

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
    """One opened device. Raises NoVerbs, PyverbsError.

    It is *retired* when it was removed, or when a failure has left its queues in an unknown state. It then gets no new
    pairs, and is closed with its last one. The next pair opens the device again.
    """

    def __init__(self, name: str) -> None:
        if not _HAS_ACCESSOR and not _IS_AS_DECLARED:
            raise NoVerbs("this pyverbs is unknown: install release 39 or newer")
        self._inline_bytes: tuple[int, ...] = _INLINE_BYTES
        self.context = Context(name=name)
        try:
            self._shares_receives = self.context.query_device().max_srq > 0
            self.domain = PD(self.context)
        except PyverbsError:
            release(self.context)
            raise
        self.is_retired = False
        self.last_receives = LastReceives()
        self._registered: dict[int, Any] = {}  # by the number of the block; for local access only
        self._receives: list[SharedReceives] = []
        self._pairs = 0
        self._unreleased = 0  # objects that could not be closed
        self._held: list[tuple[Pool, Block]] = []  # the device may write to them until it is closed
        self._vector = secrets.randbelow(1 << 16)  # the processes of a machine begin with different ones

    def next_vector(self) -> int:
        """Choose the vector for a new completion queue. A vector is one interrupt, which one core handles."""
        self._vector += 1
        return self._vector % max(1, int(self.context.num_comp_vectors))

    def join_receives(self, pool: Pool) -> SharedReceives | None:
        """The receive queue for one more accepted connection, until it leaves. None: the device has no shared ones.
        Raises NoVerbs, PyverbsError."""
        receives = next((receives for receives in self._receives if receives.has_room), None)
        if receives is None and self._shares_receives:
            try:
                receives = SharedReceives(self)
                self._receives.append(receives)
            except PyverbsRDMAError as error:
                if error.error_code not in (errno.EOPNOTSUPP, errno.ENOSYS):
                    raise
                self._shares_receives = False
        if receives is not None:
            receives.join(pool)
        return receives

    def hold(self, pool: Pool, block: Block) -> None:
        """Give the block back when the device is closed."""
        self._held.append((pool, block))

    def add_pair(self) -> None:
        self._pairs += 1

    def remove_pair(self) -> None:
        self._pairs -= 1
        if self.is_retired and not self._pairs:
            self.close()

    def release(self, thing: Any) -> bool:
        """As :func:`ports.release`, for an object of this device."""
        if not (is_released := release(thing)):
            self._unreleased += 1
            self.retire("a queue or a registration cannot be destroyed")
        return is_released

    def check(self, port: int) -> None:
        """A call has failed. Most causes, such as the limit of locked memory, are not in the device."""
        try:
            self.context.query_port(port)
        except PyverbsError as error:
            self.retire(str(error))

    def retire(self, why: str) -> None:
        """Make new connections open the device again. It must have a queue pair."""
        if not self.is_retired:
            log.warning("%s: %s: new connections open the device again", self.context.name, why)
        self.is_retired = True

    def close(self) -> None:
        """The kernel destroys with the context what could not be destroyed before."""
        self.is_retired = True
        for thing in (*(receives.queue for receives in self._receives), *self._registered.values(), self.domain):
            self.release(thing)
        # A context first closes what is left of it, and forgets one such object with each attempt that fails.
        if any(release(self.context) for _ in range(self._unreleased + 2)):
            while self._held:
                pool, block = self._held.pop()
                pool.give_back(block)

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
        """Wait until the device reports the last receive of an accepted pair in the error state. Raises OSError."""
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
        """Provide receives for one more connection. Raises NoVerbs, PyverbsError."""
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

    def post(self, number: int) -> None:
        """Give a receive buffer back to the queue. Raises PyverbsError."""
        try:
            self.queue.post_recv(self._requests[number])
        except PyverbsError as error:
            self._device.retire(str(error))  # the queue lacks a buffer
            raise

    def _fill(self, pool: Pool) -> None:
        """Divide a whole block into receive buffers. Raises NoVerbs."""
        block = pool.take()
        if block is None:
            raise NoVerbs("all registered memory is in use")
        try:
            key = self._device.register(block).lkey
        except PyverbsError:  # the limit of locked memory, which each further dialler meets again
            pool.give_back(block)
            raise
        self._device.hold(pool, block)
        for start in range(0, BLOCK_BYTES - RDMA_MESSAGE_BYTES + 1, RDMA_MESSAGE_BYTES):
            self._fresh.append((block.address + start, key))
