"""The session's table, state by state, and what its answers are."""

import itertools
from contextlib import nullcontext

import msgspec
import pytest

from harness.frames import Header, encode_head, events, new_session
from shoalfs.base.errors import (
    BadMessage,
    NotAllowed,
    PeerUnreachable,
    ProtocolViolation,
    TargetFull,
    UnknownMethod,
    VersionMismatch,
    WrongCluster,
    from_wire,
)
from shoalfs.base.limits import (
    CONTROL_BYTES_MAX,
    ERROR_TEXT_BYTES_MAX,
    HELLO_BYTES_MAX,
    REQUEST_TIMEOUT_MS_MAX,
)
from shoalfs.base.method import Message, Method
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.transport.wire.frame import Kind, State
from shoalfs.transport.wire.session import (
    Answered,
    Asked,
    Greeted,
    Hello,
    Late,
    Refused,
    Rejected,
)
from shoalfs.version import __version__


class Number(Message, frozen=True):
    value: int


class Blob(Message, frozen=True):
    data: bytes


CLIENT = frozenset({"client"})
ECHO = Method(1, "echo", Number, Number, 100, 100, CLIENT)
ADMIN = Method(2, "admin", Number, Number, 100, 100, frozenset({"admin"}))
BLOB = Method(3, "blob", Blob, Blob, roles=CLIENT)
METHODS = {method.number: method for method in (ECHO, ADMIN, BLOB)}
ONE, TWO = bytes(16), bytes(range(16))


def receive(session, data, now=0.0):
    (event,) = events(session, data, now)
    return event


def admit(session, kind, *fields, **named):
    """Receive a header alone."""
    list(events(session, Header(kind, *fields, **named).encoded()))


def pair(client=None, server=None):
    """Two sessions after their hellos."""
    one = new_session(client or Hello(name="client"), {}, dialler=True)
    two = new_session(server or Hello(name="server", role="mds", credits=2), METHODS, dialler=False)
    event = receive(two, one.greeting())
    assert receive(one, event.answer) == Greeted(b"")
    return one, two


def test_hellos_are_exchanged():
    one, two = pair()
    assert (one.peer.name, two.peer.name) == ("server", "client")
    assert one.wire.state == two.wire.state == State.OPEN


LEGAL = {
    (State.GREETING, Kind.HELLO),
    (State.GREETING, Kind.ERROR),
    *((State.OPEN, kind) for kind in (Kind.REQUEST, Kind.REPLY, Kind.ERROR, Kind.NOTIFY, Kind.WAIT)),
}


@pytest.mark.parametrize(("state", "kind"), list(itertools.product(State, Kind)))
def test_every_kind_in_every_state(state, kind):
    one, _ = pair()
    one.request(ECHO, Number(1), 0, 10, 0.0)
    if state is State.GREETING:
        one = new_session(Hello(), {}, dialler=True)
    elif state is State.CLOSED:
        one.close()
    fitting = {"method": 1, "status": 2 * (kind is Kind.ERROR), "request_id": 1, "control_bytes": kind is not Kind.WAIT}
    if (state, kind) in LEGAL:
        admit(one, kind, **fitting)
    else:
        with pytest.raises(ProtocolViolation, match="not allowed while"):
            admit(one, kind, **fitting)


@pytest.mark.parametrize(
    ("mine", "theirs", "fine"),
    [(ONE, ONE, True), (ONE, TWO, False), (ONE, b"", True), (b"", ONE, True), (b"", b"", True)],
)
def test_clusters_match_or_are_unknown(mine, theirs, fine):
    session = new_session(Hello(cluster_id=mine), {}, dialler=False)
    hello = new_session(Hello(cluster_id=theirs), {}, dialler=True).greeting()
    if fine:
        assert isinstance(receive(session, hello), Greeted)
    else:
        with pytest.raises(WrongCluster):
            receive(session, hello)


def test_both_sides_read_the_same_refusal():
    ours, theirs = Hello(cluster_id=ONE), Hello(cluster_id=TWO)
    for session, hello in (
        (new_session(ours, {}, dialler=False), new_session(theirs, {}, dialler=True)),
        (new_session(theirs, {}, dialler=True), new_session(ours, {}, dialler=False)),
    ):
        with pytest.raises(WrongCluster) as refused:
            receive(session, hello.greeting())
        assert str(refused.value) == f"the server is of cluster {ONE.hex()}, who calls it is of cluster {TWO.hex()}"


def test_another_version_is_refused_by_name():
    old, new = NEWEST_VERSION, NEWEST_VERSION + 1
    with pytest.raises(VersionMismatch, match=rf"{old} \(shoalfs {__version__}\), .* {new} \(shoalfs {__version__}\)"):
        receive(new_session(Hello(), {}, dialler=False), new_session(Hello(version=new), {}, dialler=True).greeting())


@pytest.mark.parametrize(
    ("caller", "server", "agreed"),
    [((5, 92), (5, 93), 92), ((5, 93), (5, 92), 92), ((5, 94), (93, 93), 93), ((93, 95), (5, 94), 94)],
)
def test_both_sides_agree_on_the_newest_version_that_both_speak(caller, server, agreed):
    one, two = pair(Hello(caller[0], newest=caller[1]), Hello(server[0], newest=server[1]))
    assert (one.peer.version, two.peer.version) == (agreed, agreed)
    assert (one.peer.newest, two.peer.newest) == (server[1], caller[1])


def test_versions_without_one_in_common_are_refused_with_both_ranges():
    with pytest.raises(VersionMismatch, match=r"server speaks protocol 93 to 94 .* speaks protocol 5 to 92"):
        pair(Hello(5, newest=92), Hello(93, newest=94))


FINISH = r"upgrade the cluster to 0\.10\.0 first, and run its `shoal cluster upgrade finish`"


@pytest.mark.parametrize(
    ("dialler", "role", "way"),
    [(True, "mds", FINISH), (False, "chunkserver", FINISH), (False, "client", "install the newer release")],
)
@pytest.mark.parametrize(("fields", "release"), [(6, "before 0.2.0"), (8, "0.9.0")])
def test_a_peer_before_the_previous_release_learns_how_to_upgrade(dialler, role, way, fields, release):
    sent = msgspec.structs.astuple(Hello(5, role=role, release="0.9.0", newest=15))[:fields]
    with pytest.raises(VersionMismatch, match=rf"shoalfs {release}.*: {way}"):
        receive(new_session(Hello(), {}, dialler=dialler), encode_head(Kind.HELLO, msgspec.msgpack.encode(sent)))


def test_a_refusal_is_heard_before_and_after_the_hello():
    refusal = new_session(Hello(), {}, dialler=False).refusal(WrongCluster("not ours"))
    for session in (new_session(Hello(), {}, dialler=True), pair()[0]):
        event = receive(session, refusal)
        assert isinstance(event, Refused)
        assert isinstance(event.reason, WrongCluster)
        assert str(event.reason) == "not ours"


def test_only_small_frames_before_the_hello():
    admit(new_session(Hello(), METHODS, dialler=False), Kind.HELLO, control_bytes=HELLO_BYTES_MAX)
    for sizes in ({"control_bytes": HELLO_BYTES_MAX + 1}, {"control_bytes": 5, "payload_bytes": 1}):
        with pytest.raises(ProtocolViolation, match="before the hello"):
            admit(new_session(Hello(), METHODS, dialler=False), Kind.HELLO, **sizes)


def test_a_request_and_its_reply():
    one, two = pair()
    request_id, data = one.request(ECHO, Number(5), 0, 1500, 0.0)
    asked = receive(two, data, now=100.0)
    assert asked == Asked(request_id, ECHO, Number(5), memoryview(b""), 101.5, 100.0)
    assert (one.wire.in_flight, two.wire.in_flight) == (1, 1)
    answered = receive(one, two.reply(request_id, ECHO, Number(6), 0))
    assert answered == Answered(request_id, Number(6), memoryview(b""), 0)
    assert (one.wire.in_flight, two.wire.in_flight) == (0, 0)


def test_a_deadline_is_cut_to_the_longest_allowed():
    _, two = pair()
    frame = encode_head(Kind.REQUEST, b"\x91\x05", method=1, request_id=9, deadline_ms=2**32 - 1)
    assert receive(two, frame).deadline == REQUEST_TIMEOUT_MS_MAX / 1000


def test_an_error_as_the_answer():
    one, two = pair()
    request_id, data = one.request(ECHO, Number(5), 0, 1500, 0.0)
    receive(two, data)
    answered = receive(one, two.error(request_id, TargetFull("98 %")))
    assert isinstance(answered.outcome, TargetFull)
    assert str(answered.outcome) == "98 %"


def test_the_text_of_an_error_is_cut():
    one, two = pair()
    request_id, data = one.request(ECHO, Number(5), 0, 1500, 0.0)
    receive(two, data)
    answered = receive(one, two.error(request_id, TargetFull("é" * ERROR_TEXT_BYTES_MAX)))
    assert len(str(answered.outcome)) == ERROR_TEXT_BYTES_MAX // 2


@pytest.mark.parametrize(
    ("method", "body", "error"),
    [
        (Method(50, "none", Number, Number, 100), Number(1), UnknownMethod),
        (ADMIN, Number(1), NotAllowed),
        (Method(1, "echo", Blob, Blob, 100), Blob(b"x"), BadMessage),
    ],
)
def test_rejected_request_is_answered_and_gives_its_credit_back(method, body, error):
    one, two = pair()
    for _ in range(5):  # more than the credit
        request_id, data = one.request(method, body, 0, 10, 0.0)
        event = receive(two, data)
        assert isinstance(event, Rejected)
        assert isinstance(event.reason, error)
        answered = receive(one, event.answer)
        assert answered.request_id == request_id
        assert isinstance(answered.outcome, error)


def test_a_rejected_notification_is_not_answered():
    one, two = pair()
    event = receive(two, one.notification(ADMIN, Number(1), 0))
    assert isinstance(event, Rejected)
    assert event.answer == b""


def test_credit_runs_out_and_comes_back():
    one, two = pair()
    first, data = one.request(ECHO, Number(1), 0, 10, 0.0)
    receive(two, data)
    _, data = one.request(ECHO, Number(2), 0, 10, 0.0)
    receive(two, data)
    assert not one.wire.may_request
    receive(one, two.reply(first, ECHO, Number(1), 0))
    assert one.wire.may_request
    one.request(ECHO, Number(3), 0, 10, 0.0)


def test_an_abandoned_request_keeps_its_credit_until_the_answer():
    one, two = pair()
    asked = []
    for n in range(2):
        request_id, data = one.request(ECHO, Number(n), 0, 10, 0.0)
        receive(two, data)
        one.abandon(request_id)
        asked.append(request_id)
    assert not one.wire.may_request
    assert receive(one, two.reply(asked[0], ECHO, Number(0), 50)) == Late()  # its payload is not awaited
    assert not list(events(one, bytes(50)))
    assert receive(one, two.error(asked[1], TargetFull())) == Late()
    assert one.wire.in_flight == 0
    with pytest.raises(ProtocolViolation, match="not asked"):
        admit(one, Kind.REPLY, request_id=asked[0])


@pytest.mark.parametrize(
    ("kind", "status", "payload_bytes", "is_legal"),
    [
        *((kind, 0, size, size == 100) for kind in (Kind.REQUEST, Kind.REPLY) for size in (100, 101)),
        (Kind.ERROR, 2, 1, False),
        (Kind.ERROR, 0, 0, False),
    ],
)
def test_payloads_are_held_to_the_method(kind, status, payload_bytes, is_legal):
    _, two = pair()
    request_id, _ = two.request(ECHO, Number(1), 100, 10, 0.0)
    with nullcontext() if is_legal else pytest.raises(ProtocolViolation):
        admit(two, kind, 1, status, request_id, payload_bytes=payload_bytes)


@pytest.mark.parametrize(("method", "size", "is_kept"), [(1, 1, True), (2, 1, False), (77, 10**6, False)])
def test_a_payload_for_a_method_that_is_refused_is_not_kept(method, size, is_kept):
    head = encode_head(Kind.REQUEST, method=method, request_id=1, payload_bytes=size)
    assert list(map(type, events(pair()[1], head))) == ([] if is_kept else [Rejected])


def test_a_notification_with_an_id_does_not_get_round_the_credits():
    _, two = pair()
    assert receive(two, encode_head(Kind.NOTIFY, b"\x91\x05", method=1, request_id=9)).request_id == 0
    assert two.wire.in_flight == 0


def test_deadlines_count_from_the_last_progress():
    one, _ = pair()
    first, second = (one.request(ECHO, Number(1), 0, timeout_ms, 10.0)[0] for timeout_ms in (1000, 5000))
    assert one.wire.overdue(11.0, 0.0) == ([first], 15.0)
    assert one.wire.overdue(11.0, 10.5) == ([], 11.5)
    one.abandon(first)
    assert one.wire.overdue(15.0, 0.0) == ([second], float("inf"))


def test_too_large_an_answer_can_still_be_answered_with_an_error():
    one, two = pair()
    request_id, data = one.request(BLOB, Blob(b""), 0, 10, 0.0)
    receive(two, data)
    with pytest.raises(BadMessage):
        two.reply(request_id, BLOB, Blob(bytes(CONTROL_BYTES_MAX)), 0)
    with pytest.raises(BadMessage):
        two.reply(request_id, BLOB, Blob(b""), 1)
    assert isinstance(receive(one, two.error(request_id, BadMessage())).outcome, BadMessage)


def test_long_reply_is_admitted_only_if_its_method_has_one():
    long = Method(3, "blob", Blob, Blob, roles=CLIENT, has_long_reply=True)
    one, two = pair()
    with pytest.raises(BadMessage, match="control bytes"):
        one.request(long, Blob(bytes(CONTROL_BYTES_MAX)), 0, 10, 0.0)
    request_id, data = one.request(long, Blob(b""), 0, 10, 0.0)
    receive(two, data)
    assert receive(one, two.reply(request_id, long, Blob(bytes(CONTROL_BYTES_MAX)), 0)).outcome.data
    request_id, data = one.request(BLOB, Blob(b""), 0, 10, 0.0)
    receive(two, data)
    with pytest.raises(ProtocolViolation, match="control bytes"):
        receive(one, two.reply(request_id, long, Blob(bytes(CONTROL_BYTES_MAX)), 0))


def test_a_reply_that_does_not_decode_is_the_callers_error():
    one, two = pair()
    request_id, data = one.request(ECHO, Number(1), 0, 10, 0.0)
    receive(two, data)
    answered = receive(one, two.reply(request_id, ECHO, Blob(b"not a number"), 0))
    assert isinstance(answered.outcome, BadMessage)
    assert one.wire.state == State.OPEN


def test_a_closed_session_asks_nothing():
    one, _ = pair()
    one.close()
    with pytest.raises(PeerUnreachable):
        one.request(ECHO, Number(1), 0, 10, 0.0)
    with pytest.raises(PeerUnreachable):
        one.notification(ECHO, Number(1), 0)


def test_a_newer_peer_may_send_more_fields():
    _, two = pair()
    control = msgspec.msgpack.encode([5, "a field of a later release"])
    frame = encode_head(Kind.REQUEST, control, method=1, request_id=9)
    assert receive(two, frame).request == Number(5)


def test_an_unknown_error_code_is_final():
    error = from_wire(4321, "from the future")
    assert str(error) == "from the future"
