"""The messages that set up a verbs connection. Pure.

The set-up goes over the TCP connection, before the first frame. Each message is a magic number, a length and msgpack:

1. :class:`Offer`, dialler to acceptor: the dialler has a queue pair.
2. :class:`Answer`, acceptor to dialler: the acceptor has one, too, or a reason why not.
3. :class:`Verdict`, dialler to acceptor: the probe arrived, or it did not and the connection stays on TCP.

A dialler that does not want verbs sends none of these. Their magic number differs from that of a frame, so the acceptor
can distinguish them after four bytes.
"""

import struct
from typing import Annotated, Final

import msgspec

from shoalfs.base.errors import ProtocolViolation
from shoalfs.base.limits import RDMA_BULK_SLOT_BYTES, RDMA_BULK_SLOTS, RDMA_CREDITS, RDMA_MESSAGE_BYTES
from shoalfs.base.method import Message

RDMA_SETUP_BYTES_MAX: Final = 1_024  # one message of the set-up, which comes before the hello

MAGIC: Final = b"\x89SHR"
RDMA_VERSION: Final = 1
_PREFIX: Final = struct.Struct("<4sH")
PREFIX_BYTES: Final = _PREFIX.size
_Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class Endpoint(Message, frozen=True):
    """One side's queue pair, as the other needs it to connect. ``gid`` is 16 bytes. ``mtu`` is the code of verbs, 1..5
    for 256..4096 bytes. ``lid`` is 0 except on InfiniBand."""

    queue_pair: int
    first_psn: int
    gid: bytes
    mtu: int
    lid: int = 0


class Offer(Message, frozen=True):
    """What the dialler offers for a verbs connection.

    ``landing`` and ``outgoing`` are addresses and remote keys of the dialler's bulk slots: the acceptor writes into the
    first and reads from the second. The acceptor exposes no memory. The four sizes must equal the acceptor's own.
    """

    version: int
    endpoint: Endpoint
    landing_address: _Unsigned
    landing_key: _Unsigned
    outgoing_address: _Unsigned
    outgoing_key: _Unsigned
    credits: int = RDMA_CREDITS
    message_bytes: int = RDMA_MESSAGE_BYTES
    bulk_slots: int = RDMA_BULK_SLOTS
    bulk_slot_bytes: int = RDMA_BULK_SLOT_BYTES

    @property
    def fits(self) -> bool:
        """Whether both sides have the same version and sizes."""
        return (self.version, self.credits, self.message_bytes, self.bulk_slots, self.bulk_slot_bytes) == (
            RDMA_VERSION,
            RDMA_CREDITS,
            RDMA_MESSAGE_BYTES,
            RDMA_BULK_SLOTS,
            RDMA_BULK_SLOT_BYTES,
        )


class Answer(Message, frozen=True):
    """The answer to an offer of verbs: an ``endpoint``, or None and the ``reason``."""

    endpoint: Endpoint | None = None
    reason: str = ""


class Verdict(Message, frozen=True):
    """The last message of the set-up: what follows goes over ``verbs``, or else over TCP for this ``reason``."""

    verbs: bool
    reason: str = ""


def encode_setup(message: Message) -> bytes:
    body = msgspec.msgpack.encode(message)
    assert len(body) <= RDMA_SETUP_BYTES_MAX, len(body)
    return _PREFIX.pack(MAGIC, len(body)) + body


def setup_length(prefix: bytes) -> int:
    """How many bytes follow a prefix of PREFIX_BYTES. Raises ProtocolViolation."""
    magic, length = _PREFIX.unpack(prefix)
    if magic != MAGIC or length > RDMA_SETUP_BYTES_MAX:
        raise ProtocolViolation("malformed set-up of a verbs connection")
    return int(length)


def decode_setup[T: Message](kind: type[T], body: bytes) -> T:
    """Decode and check a message of the set-up. Raises ProtocolViolation."""
    try:
        message = msgspec.msgpack.decode(body, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ProtocolViolation(f"{kind.__name__}: {error}") from None
    endpoint = getattr(message, "endpoint", None)
    if endpoint is not None and (len(endpoint.gid) != 16 or not 1 <= endpoint.mtu <= 5):
        raise ProtocolViolation(f"{kind.__name__}: a malformed end point")
    return message
