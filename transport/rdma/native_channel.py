"""The interface of the extension that drives connected queue pairs (verbs_channel.h)."""

import enum
import struct
from array import array
from collections.abc import Callable
from functools import cache
from typing import Final, NamedTuple, Protocol, cast

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import UserError
from shoalfs.base.limits import RDMA_MESSAGE_BYTES
from shoalfs.transport.native import loading
from shoalfs.transport.rdma.port_table import NoVerbs

COUNTERS: Final = ("messages_sent", "messages_received", "bulk_sent_bytes", "bulk_received_bytes")
_BUFFER: Final = struct.Struct("=QII")  # struct ibv_sge


class ReceiveTable:
    """Where each receive buffer of a queue is, for native threads. It never moves."""

    def __init__(self, count: int) -> None:
        self._table = array("B", bytes(count * _BUFFER.size))
        self._count = 0
        self.address = self._table.buffer_info()[0]

    def note(self, number: int, address: int, key: int) -> None:
        _BUFFER.pack_into(self._table, number * _BUFFER.size, address, RDMA_MESSAGE_BYTES, key)
        self._count = max(self._count, number + 1)

    @property
    def has_lost_buffer(self) -> bool:
        """Whether a shared queue has refused one. The extension then sets its length to 0."""
        return 0 in memoryview(self._table).cast("I")[2::4][: self._count]


class Direction(enum.IntEnum):
    SENDING = 0
    RECEIVING = 1


class Layout(NamedTuple):
    """Where the memory of a pair is. The last four are those of the dialler's offer, for an acceptor."""

    is_acceptor: bool
    inline_bytes_max: int
    local_key: int
    sends_address: int
    in_address: int
    out_address: int
    receives_address: int  # of a ReceiveTable
    traffic_address: int  # of the values of COUNTERS
    landing_address: int
    landing_key: int
    outgoing_address: int
    outgoing_key: int

    def packed(self) -> bytes:
        return struct.pack(f"={len(self)}Q", *self)


class Extension(Protocol):
    """The extension that drives connected queue pairs. ``pair`` is the address of a `struct ibv_qp`."""

    def channel(self, pair: int, number: int, socket: int, layout: bytes, destroy: Callable[[], None], /) -> object:
        """Make a channel for a connected queue pair.

        If a stream adopts the channel, ``destroy`` is called when the last reference to the channel goes. For the
        functions here it is closed from then on, as None is. Raises OSError.
        """

    def descriptors(self, channel: object, /) -> tuple[int, int]:
        """Return for each direction the descriptor that becomes readable after :meth:`expect` has returned False."""

    def expect(self, channel: object, direction: Direction, was_woken: bool, /) -> bool: ...

    def move(self, channel: object, direction: Direction, buffers: tuple[Buffer, ...], /) -> int:
        """Move as many bytes as possible without waiting, and return their number.

        Raises OSError; with EBADMSG if the peer has broken the protocol.
        """

    def flush(self, channel: object, is_end: bool, /) -> None: ...

    def end(self, channel: object, /) -> None: ...

    def next_event(self, pair: int, timeout_ms: int, /) -> int | None:
        """Take an asynchronous event of the pair's device. Returns the number of the queue pair for which it says
        LAST_WQE_REACHED, 0 for another event, None for none. Raises OSError."""

    def is_adopted(self, channel: object, /) -> bool: ...


@cache
def extension() -> Extension:
    """Load the RDMA extension. Raises NoVerbs: it is built only where the headers of libibverbs are."""
    try:
        return cast("Extension", loading.load("shoalfs.transport.rdma._verbs_channel", Extension))
    except UserError as error:
        raise NoVerbs(f"no RDMA extension ({error.__cause__}): install libibverbs-dev, then shoalfs again") from error
