"""The frames of one connection, which wire.c encodes, cuts out of a stream of bytes, and checks. Pure.

A frame is a fixed header, then the control bytes (msgpack, or UTF-8 text in an error), then the raw payload.
docs/internals/transport.md has the fields of the header. A length is always checked before memory is allocated for it.
"""

import enum
from collections.abc import Callable
from typing import Final, Protocol

from shoalfs.base.buffers import aligned, unfilled
from shoalfs.base.limits import ALIGNED_PAYLOAD_BYTES_MIN, RECEIVE_SCRATCH_BYTES

FRAME_VERSION: Final = 1
MAGIC: Final = b"\x89SHL"  # not ASCII, so that no text protocol opens with it
HEADER_BYTES: Final = 36
LARGE_BODY_BYTES: Final = RECEIVE_SCRATCH_BYTES // 2
"""A frame with a longer body gets a buffer of its own. Shorter ones always fit the scratch buffer and are copied."""


class Kind(enum.IntEnum):
    HELLO = 1  # the first frame of each side
    REQUEST = 2  # is answered by exactly one REPLY or ERROR with the same request id
    REPLY = 3
    ERROR = 4  # answers a request; with request id 0 it is about the connection, which is then closed
    NOTIFY = 5  # one way
    WAIT = 6  # only a header: the sender is alive, and the receiver's requests make progress


class State(enum.IntEnum):
    GREETING = 0
    OPEN = 1
    CLOSED = 2


class Wire(Protocol):
    """Encodes and decodes the frames of one connection, without any I/O.

    The methods that encode return the bytes that precede the payload. To receive::

        wire.received(receive_into(wire.writable()))
        while (frame := wire.next_frame(now, wants_payload)) is not None: ...
        if wire.large: allocate_body(wire)

    After ``violation`` was raised, nothing may be received any more.
    """

    state: int
    may_request: bool  # there is credit for another request
    in_flight: int  # requests, in both directions, that are not answered yet
    inside_frame: bool  # a frame has begun and is not taken yet
    large: tuple[int, int, int] | None  # kind, control bytes and payload bytes of a frame that waits for a buffer

    def __init__(self, own_credits: int, violation: type[Exception], /) -> None: ...

    def open(self, peer_credits: int, /) -> None: ...

    def close(self) -> None: ...

    def drop_buffer(self) -> None:
        """Between two frames: nothing will be received any more."""

    def writable(self) -> memoryview: ...

    def received(self, count: int, /) -> None: ...

    def use_buffer(self, body: memoryview, /) -> None: ...

    def next_frame(
        self, now: float, wants_payload: Callable[[int, int], bool], /
    ) -> tuple[int, int, int, bytes, memoryview | None, float] | None:
        """Kind, method or error code, request id, control, payload, and a time: the deadline of a request, or when an
        answer's request was sent. ``wants_payload(method, size)`` judges a request by its header; an unwanted payload
        is skipped, as is that of an abandoned request's answer."""

    def request(
        self,
        method: int,
        control: bytes,
        payload_bytes: int,
        timeout_ms: int,
        now: float,
        reply_bytes_max: int,
        reply_payload_bytes_max: int,
        /,
    ) -> tuple[int, bytes]:
        """Encode a request. Returns its id, too."""

    def answer(self, request_id: int, error_code: int, control: bytes, payload_bytes: int, /) -> bytes:
        """A REPLY if ``error_code`` is 0."""

    def one_way(self, kind: Kind, method: int, control: bytes, payload_bytes: int, /) -> bytes: ...

    def abandon(self, request_id: int, /) -> None: ...

    def overdue(self, now: float, moved_at: float, /) -> tuple[list[int], float]:
        """Return the requests whose timeout has passed, and the next deadline of the others.

        A timeout has to pass both since the request was sent and since ``moved_at``. Abandoned requests do not count.
        """


def allocate_body(wire: Wire) -> None:
    """Give the wire's ``large`` frame its buffer."""
    assert wire.large is not None
    _, control_bytes, payload_bytes = wire.large
    size_bytes = control_bytes + payload_bytes
    is_for_disks = payload_bytes >= ALIGNED_PAYLOAD_BYTES_MIN
    wire.use_buffer(aligned(size_bytes, control_bytes) if is_for_disks else unfilled(size_bytes))
