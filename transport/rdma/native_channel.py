"""Offers a connected queue pair to a native stream, which then posts and polls without Python (verbs_channel.h)."""

import logging
import struct
from array import array
from collections.abc import Callable
from functools import cache
from typing import Final, NamedTuple, Protocol, cast

from shoalfs.base.errors import UserError
from shoalfs.base.limits import RDMA_MESSAGE_BYTES
from shoalfs.transport.native import loading

log: Final = logging.getLogger("shoal.transport.rdma")
_BUFFER: Final = struct.Struct("=QII")  # struct ibv_sge


class ReceiveTable:
    """Where each receive buffer of a queue is, for native threads. It never moves."""

    def __init__(self, count: int) -> None:
        self._table = array("B", bytes(count * _BUFFER.size))
        self.address = self._table.buffer_info()[0]

    def note(self, number: int, address: int, key: int) -> None:
        _BUFFER.pack_into(self._table, number * _BUFFER.size, address, RDMA_MESSAGE_BYTES, key)


class Handover(NamedTuple):
    """``bulk_address``: of the slots that an acceptor sends from, or a dialler receives in. ``landing``: the dialler's,
    as the acceptor knows them."""

    is_acceptor: bool
    inline_bytes_max: int
    local_key: int
    sends_address: int
    bulk_address: int
    landing_address: int
    landing_key: int
    receives_address: int  # of a ReceiveTable
    traffic_address: int  # of four counters, in the order of those of a link
    sends: int
    completed: int
    credits: int
    credits_owed: int

    def packed(self) -> bytes:
        return struct.pack(f"={len(self)}Q", *self)


class Extension(Protocol):
    """``pair`` is the address of a `struct ibv_qp`."""

    def channel(self, pair: int, number: int, handover: bytes, destroy: Callable[[], None], /) -> object:
        """If a stream adopts the channel, ``destroy`` is called when the last reference to the channel goes."""

    def next_event(self, pair: int, timeout_ms: int, /) -> int | None:
        """Take an asynchronous event of the pair's device. Returns the number of the queue pair for which it says
        LAST_WQE_REACHED, 0 for another event, None for none. Raises OSError."""

    def is_adopted(self, channel: object, /) -> bool: ...


@cache
def extension() -> Extension | None:
    """None if it is not there: it is built only where the headers of libibverbs are."""
    try:
        return cast("Extension", loading.load("shoalfs.transport.rdma._verbs_channel", Extension))
    except UserError as error:
        why = error.__cause__
        log.warning("Python reads over RDMA, on one core (%s): install libibverbs-dev, then shoalfs again", why)
        return None


class Offered(NamedTuple):
    """``traffic`` counts what goes through ``channel``. ``leave`` is called in place of closing an adopted pair."""

    channel: object
    traffic: "array[int]"
    leave: Callable[[], None]

    @property
    def is_adopted(self) -> bool:
        return (native := extension()) is not None and native.is_adopted(self.channel)
