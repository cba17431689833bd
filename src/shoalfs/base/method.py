"""A remote method: its number on the wire, and the types of its request and its reply. Pure."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from shoalfs.base.limits import CONTROL_BYTES_MAX, PAYLOAD_BYTES_MAX


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=False):
    """Base of everything that is sent as msgpack: an array of the fields in their order.

    New fields are only added at the end, with a default. So an old reader skips what it does not know, and a new reader
    fills in what an old writer did not send.
    """


class Nothing(Message, frozen=True):
    """The empty message."""


@dataclass(frozen=True, slots=True)
class Method[Q: msgspec.Struct, A: msgspec.Struct]:
    """One remote method.

    ``number`` is 1..65535 and never reused; 100.. metadata, 200.. chunkserver, 300.. Raft peers.
    ``request_payload_bytes_max`` and ``reply_payload_bytes_max`` bound the raw bytes that may follow the message.
    ``roles`` are the peers that may call it (see :class:`~shoalfs.transport.wire.session.Hello`). A service cannot
    offer a method without roles. ``has_long_reply``: the reply describes the whole cluster, and may be as long as a
    payload. ``fetched_bytes``: about how much payload the reply to a request has. It is given only for methods whose
    requests may be repeated and may overtake each other, so that they can take any path to their server.
    ``may_be_cleartext``: whether a request may travel outside of TLS; given only for reads and writes of chunks.
    """

    number: int
    name: str
    request: type[Q]
    reply: type[A]
    request_payload_bytes_max: int = 0
    reply_payload_bytes_max: int = 0
    roles: frozenset[str] = frozenset()
    has_long_reply: bool = False
    fetched_bytes: Callable[[Q], int] | None = None
    may_be_cleartext: Callable[[Q], bool] | None = None
    reply_bytes_max: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "reply_bytes_max", PAYLOAD_BYTES_MAX if self.has_long_reply else CONTROL_BYTES_MAX)

    def __repr__(self) -> str:
        return f"<{self.name}>"


AnyMethod = Method[Any, Any]
