"""The protocol of one connection: hello, roles, and the messages in frames. Pure: no sockets, no clock.

Its :class:`~shoalfs.transport.wire.frame.Wire` keeps the frames, credits and deadlines, and enforces the rules below.

Both sides run the same state machine; only the dialler speaks first. Either side may send requests, and each answers
the methods in its table.

Every request is answered exactly once, by a REPLY or an ERROR, however it ends. It follows that

* a request id is remembered until its answer comes, also if no caller waits for it any more;
* a peer never has more than ``credits`` requests outstanding;
* an answer to an id that is not outstanding is a violation.

=========  ============================  ==========================================
state      frames allowed                leaves it
=========  ============================  ==========================================
GREETING   HELLO, ERROR                  a good HELLO -> OPEN
OPEN       all but HELLO                 :meth:`Session.close` -> CLOSED
CLOSED     none
=========  ============================  ==========================================

Every ShoalError that :meth:`Session.next_event` raises ends the connection.
:meth:`Session.refusal` makes the frame with the reason for the peer.
"""

import errno
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from shoalfs.base.errors import (
    BadMessage,
    NotAllowed,
    PeerUnreachable,
    ProtocolViolation,
    ShoalError,
    UnknownMethod,
    VersionMismatch,
    WrongCluster,
    from_wire,
    wire_code,
)
from shoalfs.base.limits import (
    CONTROL_BYTES_MAX,
    CREDITS_DEFAULT,
    CREDITS_MAX,
    ERROR_TEXT_BYTES_MAX,
    LINK_REASON_CHARS_MAX,
    REQUEST_TIMEOUT_MS_MAX,
)
from shoalfs.base.method import AnyMethod, Message
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_RELEASE, OLDEST_VERSION
from shoalfs.transport.wire.frame import Kind, State, Wire
from shoalfs.transport.wire.link_status import HostList
from shoalfs.version import __version__

# What a hello offers at least. So even the oldest server answers it, and this side can say how to upgrade.
PROTOCOL_VERSION: Final = 5
UPGRADE_FIRST: Final = f"upgrade the cluster to {OLDEST_RELEASE} first, and run its `shoal cluster upgrade finish`"
_SAME_RELEASE: Final = "install the newer release of shoalfs on both sides"


class Hello(Message, frozen=True):
    """The first message of each side.

    ``cluster_id`` is 16 bytes, or empty, which fits any cluster, if the sender does not know it yet. ``role`` is
    "client", "chunkserver", "mds" or "admin"; ``name`` is for people. ``credits`` is how many requests the receiver of
    this hello may have outstanding at its sender. ``no_verbs`` says why a dialler that may use verbs does not; else it
    is empty. ``release`` is the sender's release of shoalfs.

    The sender speaks the versions from ``version`` to ``newest``; a session fills that in. In the hello that it keeps
    of its peer, ``version`` is the one that both have agreed on.

    ``reads_only``: the dialler sends only GET and GET_MANY, or the requests for readers, and accepts Declined. It
    gets no WAIT frames. ``takes_waits`` is unused.

    ``hosts``: the addresses of a server that has several, without the port; it is known by the first. ``takes_paths``:
    it answers the methods of rpc/port_reports.py. ``token``: random bytes by which the dialler names this connection.

    ``cleartext``: the dialler asks that the connection leaves TLS after both hellos; the acceptor agrees.
    """

    version: int = PROTOCOL_VERSION
    cluster_id: bytes = b""
    role: str = "client"
    name: str = ""
    credits: int = CREDITS_DEFAULT
    no_verbs: str = ""
    release: str = ""
    newest: int = 0
    reads_only: bool = False
    takes_waits: bool = False
    hosts: HostList = ()
    takes_paths: bool = False
    token: bytes = b""
    cleartext: bool = False


# --- what a received frame means -------------------------------------------------------------------------------------
class Greeted(msgspec.Struct, frozen=True):
    """The peer's hello is good. ``answer`` is this side's hello to send; empty if it was sent before."""

    answer: bytes


class Asked(msgspec.Struct, frozen=True):
    """A request to carry out and answer; with request id 0 a notification, which has no answer."""

    request_id: int
    method: AnyMethod
    request: Any
    payload: memoryview
    deadline: float  # on the clock of `now`; a notification has none (inf)
    arrived: float  # on the same clock


class Answered(msgspec.Struct, frozen=True):
    """The answer to a request of this side, with its credit. ``outcome`` is the reply or the error."""

    request_id: int
    outcome: Any
    payload: memoryview
    asked_at: float


class Late(msgspec.Struct, frozen=True):
    """The answer to an abandoned request. Its credit is back."""


class Waiting(msgspec.Struct, frozen=True):
    """The peer says that the requests of this side make progress."""


class Rejected(msgspec.Struct, frozen=True):
    """A request that is not carried out. ``answer`` is to be sent; empty for a notification."""

    answer: bytes
    reason: ShoalError


class Refused(msgspec.Struct, frozen=True):
    """The peer closes the connection for this reason."""

    reason: ShoalError


Event = Greeted | Asked | Answered | Late | Waiting | Rejected | Refused

_encode: Final = msgspec.msgpack.Encoder().encode
_NO_PAYLOAD: Final = memoryview(b"")
_CARRY_REQUESTS: Final = frozenset({Kind.REQUEST.value, Kind.NOTIFY.value})
_REPLY: Final = Kind.REPLY.value
_CLOSED: Final = "the connection is closed"
_OPEN: Final = State.OPEN.value
_decoders: Final[dict[type[Any], Callable[[bytes], Any]]] = {}  # one for each type of message, made at its first use


def _decode(kind: type[Any], control: bytes) -> Any:
    decode = _decoders.get(kind)
    if decode is None:
        decode = _decoders[kind] = msgspec.msgpack.Decoder(kind).decode
    try:
        return decode(control)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadMessage(f"{kind.__name__}: {error}") from None


def _speaks(hello: Hello) -> str:
    versions = f"{hello.version} to {hello.newest}" if hello.newest > hello.version else hello.version
    return f"{versions} (shoalfs {hello.release or 'before 0.2.0'})"


class Session:
    """The state of one connection. ``methods`` are those that this side answers, by number."""

    def __init__(self, hello: Hello, methods: Mapping[int, AnyMethod], wire_type: type[Wire], *, dialler: bool) -> None:
        assert 0 < hello.credits <= CREDITS_MAX, hello.credits
        assert len(hello.cluster_id) in (0, 16), hello.cluster_id
        self.wire = wire_type(hello.credits, ProtocolViolation)
        self.peer = hello  # until the peer's own hello has come
        newest = max(hello.version, hello.newest or NEWEST_VERSION)
        self._hello = msgspec.structs.replace(hello, release=__version__, newest=newest)
        self._methods = self._all_methods = methods
        self._dialler = dialler
        self._awaited: dict[int, AnyMethod] = {}  # the outstanding requests that are not abandoned

    def confine_to_chunks(self) -> None:
        """Answer only the methods that may travel in the clear: from now on anybody on the wire can send requests."""
        self._methods = {number: one for number, one in self._methods.items() if one.may_be_cleartext}

    # --- sending: each returns the bytes that precede the payload ---
    def greeting(self, no_verbs: str = "", *, cleartext: bool = False) -> bytes:
        """The hello of this side."""
        hello = msgspec.structs.replace(self._hello, no_verbs=no_verbs[:LINK_REASON_CHARS_MAX], cleartext=cleartext)
        return self.wire.one_way(Kind.HELLO, 0, _encode(hello), 0)

    def request(
        self, method: AnyMethod, body: msgspec.Struct, payload_bytes: int, timeout_ms: int, now: float
    ) -> tuple[int, bytes]:
        """A request and its id. Needs credit. Raises PeerUnreachable if the connection is closed, BadMessage if it is
        too large."""
        if self.wire.state != _OPEN:
            raise PeerUnreachable(_CLOSED)
        assert 0 <= timeout_ms <= REQUEST_TIMEOUT_MS_MAX, timeout_ms
        control = _encode_bounded(method, body, payload_bytes, method.request_payload_bytes_max)
        request = self.wire.request(
            method.number,
            control,
            payload_bytes,
            timeout_ms,
            now,
            method.reply_bytes_max,
            method.reply_payload_bytes_max,
        )
        self._awaited[request[0]] = method
        return request

    def notification(self, method: AnyMethod, body: msgspec.Struct, payload_bytes: int) -> bytes:
        """Encode a one-way message. Raises as :meth:`request`."""
        if self.wire.state != _OPEN:
            raise PeerUnreachable(_CLOSED)
        control = _encode_bounded(method, body, payload_bytes, method.request_payload_bytes_max)
        return self.wire.one_way(Kind.NOTIFY, method.number, control, payload_bytes)

    def abandon(self, request_id: int) -> None:
        """Note that no caller waits for this answer. Its credit comes back with it. Unknown ids are ignored."""
        self._awaited.pop(request_id, None)
        self.wire.abandon(request_id)

    def reply(self, request_id: int, method: AnyMethod, body: msgspec.Struct, payload_bytes: int) -> bytes:
        """Answer a request. Raises BadMessage if the answer is too large; the request is then still unanswered."""
        control = _encode_bounded(method, body, payload_bytes, method.reply_payload_bytes_max, method.reply_bytes_max)
        return self.wire.answer(request_id, 0, control, payload_bytes)

    def error(self, request_id: int, error: ShoalError) -> bytes:
        """Answer a request with an error."""
        text = str(error).encode("utf-8", "replace")[:ERROR_TEXT_BYTES_MAX]
        return self.wire.answer(request_id, wire_code(error) or errno.EIO, text, 0)

    def refusal(self, reason: ShoalError) -> bytes:
        """Encode the last frame to a peer whose connection is closed for this reason."""
        return self.error(0, reason)

    def close(self) -> None:
        self.wire.close()
        self._awaited.clear()

    # --- receiving ---
    def next_event(self, now: float) -> Event | None:
        """What the next frame in the wire means; None if it is not whole. ``now`` is on the clock of the deadlines."""
        if (frame := self.wire.next_frame(now, self._wants_payload)) is None:
            return None
        kind, number, request_id, control, payload, time = frame
        if kind in _CARRY_REQUESTS:
            try:
                if (method := self._methods.get(number)) is None or self.peer.role not in method.roles:
                    raise self._refusal_of(number)
                return Asked(request_id, method, _decode(method.request, control), payload or _NO_PAYLOAD, time, now)
            except ShoalError as error:
                return Rejected(self.error(request_id, error) if request_id else b"", error)
        if not request_id:
            return self._about_connection(kind, number, control)
        if (asked := self._awaited.pop(request_id, None)) is None:
            return Late()
        try:
            outcome = _decode(asked.reply, control) if kind == _REPLY else _error_of(number, control)
        except BadMessage as error:
            outcome = error
        return Answered(request_id, outcome, payload or _NO_PAYLOAD, time)

    def _wants_payload(self, number: int, size_bytes: int) -> bool:
        method = self._methods.get(number)
        if method is None or self.peer.role not in method.roles:
            return False
        if size_bytes > method.request_payload_bytes_max:
            raise ProtocolViolation(f"{method} with {size_bytes} payload bytes")
        return True

    def _about_connection(self, kind: int, status: int, control: bytes) -> Event:
        if kind == Kind.HELLO:
            return self._receive_hello(control)
        return Waiting() if kind == Kind.WAIT else Refused(_error_of(status, control))

    def _receive_hello(self, control: bytes) -> Event:
        try:
            peer: Hello = _decode(Hello, control)
        except BadMessage as error:
            raise ProtocolViolation(str(error)) from None
        newest = max(peer.version, peer.newest)
        agreed = min(newest, self._hello.newest)
        if agreed < max(peer.version, self._hello.version, OLDEST_VERSION):
            found = self._differ("speaks protocol", _speaks(peer), _speaks(self._hello))
            is_of_cluster = newest < OLDEST_VERSION and (self._dialler or peer.role in ("mds", "chunkserver"))
            raise VersionMismatch(f"{found}: {UPGRADE_FIRST if is_of_cluster else _SAME_RELEASE}")
        if len(peer.cluster_id) not in (0, 16) or not 0 < peer.credits <= CREDITS_MAX:
            raise ProtocolViolation("a malformed hello")
        if peer.cluster_id and self._hello.cluster_id and peer.cluster_id != self._hello.cluster_id:
            raise WrongCluster(self._differ("is of cluster", peer.cluster_id.hex(), self._hello.cluster_id.hex()))
        self.peer = msgspec.structs.replace(peer, version=agreed, newest=newest)
        self.wire.open(peer.credits)
        return Greeted(b"" if self._dialler else self.greeting())

    def _differ(self, what: str, peer: str, own: str) -> str:
        """A sentence that is true on both sides, because the peer gets it, too."""
        server, caller = (peer, own) if self._dialler else (own, peer)
        return f"the server {what} {server}, who calls it {what} {caller}"

    def _refusal_of(self, number: int) -> ShoalError:
        if (method := self._all_methods.get(number)) is None:
            return UnknownMethod(f"method {number} is not offered here")
        if number not in self._methods:
            return NotAllowed(f"{method.name} needs TLS: a connection in the clear only reads and stores chunks")
        allowed = " and ".join(sorted(method.roles))
        return NotAllowed(f"{method.name} is for {allowed}, not for a peer of role {self.peer.role[:20]!r}")


def _encode_bounded(
    method: AnyMethod,
    body: msgspec.Struct,
    payload_bytes: int,
    payload_bytes_max: int,
    control_bytes_max: int = CONTROL_BYTES_MAX,
) -> bytes:
    control = _encode(body)
    if len(control) > control_bytes_max:
        raise BadMessage(f"{method}: {len(control)} control bytes; at most {control_bytes_max} are allowed")
    if payload_bytes > payload_bytes_max:
        raise BadMessage(f"{method}: {payload_bytes} payload bytes; at most {payload_bytes_max} are allowed")
    return control


def _error_of(status: int, control: bytes) -> ShoalError:
    return from_wire(status, control.decode("utf-8", "replace"))
