"""The credits and bulk slots of one verbs connection, and how a stream is divided into messages. Pure.

Each side posts RDMA_CREDITS receives for the other, and has RDMA_BULK_SLOTS bulk slots in each direction, used in turn,
so that their numbers are not sent. A side returns a credit when the message's receive is posted again, and a slot when
its bytes are copied out. Both travel in the header of the next message, or in a message of their own once half of them
are owed.

A message is never sent without a credit, so a receive is always posted for it.

Why this cannot deadlock: the last RDMA_CREDITS_KEPT credits are only for messages that return credits and slots. Each
of these returns half a window, and before the peer has seen one, it can fill at most two halves of each of the two
windows. So at most four are under way and not yet seen. Once the peer has seen them, it owes their credits like any
other. Then either it has sent a message since, which returned them; or it owes less than half of the window, and more
than RDMA_CREDITS_KEPT credits are left.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from shoalfs.base.errors import ProtocolViolation
from shoalfs.base.limits import KIB, RDMA_BULK_SLOT_BYTES, RDMA_BULK_SLOTS, RDMA_CREDITS, RDMA_CREDITS_KEPT
from shoalfs.transport.rdma.messages import INLINE_BYTES_MAX, MessageHeader

RDMA_BULK_BYTES_MIN: Final = 8 * KIB  # less is sent inline, which needs no second operation

_SMALL_BYTES: Final = INLINE_BYTES_MAX // 2  # a buffer below this is a frame's head, or a small frame


class Flow:
    """Both directions of one side. Raises ProtocolViolation if the peer exceeds its credits or slots."""

    def __init__(self) -> None:
        # Invariant: 0 <= _credits <= RDMA_CREDITS and 0 <= _slots_used <= RDMA_BULK_SLOTS, likewise on the other side.
        self._credits = RDMA_CREDITS
        self._slots_used = 0
        self._slot_next = 0
        self._held = 0  # messages of the peer whose credits are not returned yet
        self._slots_held = 0
        self._credits_owed = 0
        self._slots_owed = 0
        self._landing_next = 0

    @property
    def credits(self) -> tuple[int, int]:
        """Those that this side has, and those that it owes."""
        return self._credits, self._credits_owed

    # --- sending ---
    @property
    def may_send(self) -> bool:
        """Whether there is credit for a message with stream bytes."""
        return self._credits > RDMA_CREDITS_KEPT

    @property
    def may_give_back(self) -> bool:
        return self._credits > 0

    @property
    def slot_free(self) -> bool:
        """Whether a bulk slot is free for sending."""
        return self._slots_used < RDMA_BULK_SLOTS

    @property
    def all_fetched(self) -> bool:
        """Whether the peer has emptied all bulk slots."""
        return self._slots_used == 0

    @property
    def must_give_back(self) -> bool:
        """Whether so much is owed that the peer may be waiting for it."""
        return self._credits_owed >= RDMA_CREDITS // 2 or self._slots_owed >= RDMA_BULK_SLOTS // 2

    def take_slot(self) -> int:
        """The number of the next bulk slot to fill."""
        assert self.slot_free
        slot = self._slot_next
        self._slot_next = (slot + 1) % RDMA_BULK_SLOTS
        self._slots_used += 1
        return slot

    def header(self, inline_bytes: int = 0, bulk_bytes: int = 0, *, end: bool = False) -> MessageHeader:
        """The header of the next message. It takes a credit, and returns all that is owed."""
        assert self._credits > 0
        self._credits -= 1
        header = MessageHeader(inline_bytes, bulk_bytes, self._credits_owed, self._slots_owed, end)
        self._held -= self._credits_owed
        self._slots_held -= self._slots_owed
        self._credits_owed = self._slots_owed = 0
        return header

    # --- receiving ---
    def received(self, header: MessageHeader) -> int | None:
        """Count a received message. Returns the number of its bulk slot, or None if it has none."""
        self._held += 1
        self._credits += header.credits
        self._slots_used -= header.slots
        if self._held > RDMA_CREDITS or self._credits > RDMA_CREDITS or self._slots_used < 0:
            raise ProtocolViolation("verbs credits do not add up")
        if not header.bulk_bytes:
            return None
        self._slots_held += 1
        if self._slots_held > RDMA_BULK_SLOTS:
            raise ProtocolViolation("more bulk slots than there are")
        slot = self._landing_next
        self._landing_next = (slot + 1) % RDMA_BULK_SLOTS
        return slot

    def posted_again(self) -> None:
        """Note that the receive of one message is posted again."""
        self._credits_owed += 1

    def emptied(self) -> None:
        """Note that the oldest full bulk slot of the peer is empty now."""
        self._slots_owed += 1


class Portion(NamedTuple):
    """What one message takes from the stream: bytes in the message, then bytes in a bulk slot."""

    inline_bytes: int
    bulk_bytes: int


def next_portion(sizes: Sequence[int]) -> Portion:
    """What the next message takes from buffers of these sizes, none of which is 0.

    The head of a frame goes into the message and its payload into the slot, so that the receiver can judge the head
    before it moves the payload.
    """
    inline = bulk = at = 0
    while at < len(sizes) and sizes[at] < _SMALL_BYTES and inline + sizes[at] <= INLINE_BYTES_MAX:
        inline += sizes[at]
        at += 1
    while at < len(sizes) and sizes[at] >= _SMALL_BYTES and bulk < RDMA_BULK_SLOT_BYTES:
        bulk += sizes[at]
        at += 1
    if bulk < RDMA_BULK_BYTES_MIN:
        return Portion(inline + min(bulk, INLINE_BYTES_MAX - inline), 0)
    return Portion(inline, min(bulk, RDMA_BULK_SLOT_BYTES))
