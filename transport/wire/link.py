"""The interface of all carriers: a link moves bytes both ways in order, and a listener accepts links.

A carrier knows nothing of frames. It reports every failure of a link as PeerUnreachable, or as NotAllowed when the
peer's certificate is refused.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Protocol

import trio

from shoalfs.base.buffers import Buffer, Payload
from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import STALL_TIMEOUT_MS


class Stalled(PeerUnreachable):
    """The peer takes no bytes. The link is intact."""


@dataclass(frozen=True, slots=True)
class LinkInfo:
    """How a link moves bytes, for people.

    ``carrier`` is "unix", "tcp", "tls", "cleartext" (TCP after a TLS handshake), "verbs" or "memory". ``device`` and
    ``counters`` are those of verbs. ``reason`` says why it is not verbs; it is empty where they were not an option.
    ``peer`` is the identity of the other end as the kernel or a certificate proves it, else empty. ``may_serve``: its
    certificate, if it has one, is not for clients only. ``peer_until`` is when that expires. ``roles``: what its
    certificate lets it say in a hello; None: anything.
    """

    carrier: str
    device: str = ""
    reason: str = ""
    counters: Mapping[str, int] = field(default_factory=dict)
    peer: str = ""
    may_serve: bool = True
    peer_until: datetime | None = None
    roles: frozenset[str] | None = None


class Link(Protocol):
    """One connection. At most one task receives and one sends."""

    @property
    def name(self) -> str:
        """What the link is and where it leads, for the log."""
        ...

    @property
    def info(self) -> LinkInfo:
        """How it moves bytes. Final once the first bytes have come."""
        ...

    async def handshake(self) -> None:
        """What the carrier needs before bytes can flow. Call it once, before any other method."""
        ...

    async def receive_into(self, view: memoryview) -> int:
        """Wait for bytes and write them to ``view``. Returns how many; 0 at the end of the stream. If cancelled, none
        is lost.

        Lets other tasks run, also if bytes keep coming.
        """
        ...

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        """Take all ``buffers``, none of them empty. Returns True if all bytes are handed over.

        After False, :meth:`drain` sends the rest and must return before the next ``send_now``. Until then the buffers
        must not change.
        """
        ...

    async def drain(self) -> None:
        """Send what ``send_now`` left. Raises Stalled if the peer takes no byte for STALL_TIMEOUT_MS. After that or
        a cancellation, call it again or close the link."""
        ...

    def allow_pauses(self, allowed: bool) -> None:
        """Say whether the carrier should keep the link while the peer takes no bytes, because it is known to be
        alive."""
        ...

    def close(self) -> None:
        """Close at once. Bytes that are not handed over are lost. No other method may be waiting, or be called
        again."""
        ...


class Listener(Protocol):
    @property
    def address(self) -> str:
        """The full address, with the port that was really taken."""
        ...

    async def accept(self) -> Link:
        """The next link. Raises OSError if this process or machine is out of descriptors or memory."""
        ...

    def close(self) -> None:
        """Stop listening. Accepted links stay open."""
        ...


class Carrier(Protocol):
    """One way of moving bytes. ``place`` is the part of an address after the scheme."""

    @property
    def scheme(self) -> str: ...

    async def dial(self, place: str) -> Link:
        """Connect to a place. Raises PeerUnreachable, or UserError if the address can never work."""
        ...

    async def listen(self, place: str) -> Listener:
        """Accept links at a place. Raises UserError if that is not possible."""
        ...


def buffers_of(payload: Payload) -> list[Buffer]:
    """The buffers of a payload that are not empty."""
    if isinstance(payload, (bytes, bytearray, memoryview)):
        return [payload] if len(payload) else []
    return [buffer for buffer in payload if len(buffer)]


def size_of(buffers: Sequence[Buffer]) -> int:
    """How many bytes these buffers hold."""
    size_bytes = 0
    for buffer in buffers:  # every message comes here with one or two, too few to pay for a generator
        size_bytes += buffer.nbytes if isinstance(buffer, memoryview) else len(buffer)
    return size_bytes


def unsent_part(buffers: Sequence[Buffer], sent_bytes: int) -> list[Buffer]:
    """Return ``buffers`` without their first ``sent_bytes`` bytes."""
    for index, buffer in enumerate(buffers):
        view = memoryview(buffer).cast("B")
        if sent_bytes < view.nbytes:
            return [view[sent_bytes:], *buffers[index + 1 :]]
        sent_bytes -= view.nbytes
    return []


@contextmanager
def stall_limit(link: Link) -> Iterator[None]:
    """Limit the ``with`` block to STALL_TIMEOUT_MS. Raises Stalled if it takes longer."""
    try:
        with trio.fail_after(STALL_TIMEOUT_MS / 1000):
            yield
    except trio.TooSlowError:
        raise Stalled(f"{link.name}: no byte moved for {STALL_TIMEOUT_MS} ms") from None
