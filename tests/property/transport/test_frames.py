"""Frames survive any cutting of the stream, and no bytes at all get the decoder to do anything but refuse."""

import random
from contextlib import nullcontext, suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.frames import Header, encode_head, feed
from shoalfs.base.errors import ProtocolViolation
from shoalfs.base.limits import CONTROL_BYTES_MAX, KIB, PAYLOAD_BYTES_MAX, RECEIVE_SCRATCH_BYTES
from shoalfs.transport.native.payloads import extension
from shoalfs.transport.wire.frame import HEADER_BYTES, LARGE_BODY_BYTES, Kind

U16, U32, U64 = (st.integers(0, 2**bits - 1) for bits in (16, 32, 64))
SIZES = st.one_of(
    st.integers(0, 200),
    st.integers(LARGE_BODY_BYTES - 2, LARGE_BODY_BYTES + 2),
    st.integers(RECEIVE_SCRATCH_BYTES - 40, RECEIVE_SCRATCH_BYTES + 2),
    st.integers(0, 200 * KIB),
)


CAP = 100 * KIB


@st.composite
def frames(draw):
    """A request's bytes, and what the receiver makes of it. That wants the payloads of odd methods."""
    rng = random.Random(draw(U16))
    control, payload, method = rng.randbytes(draw(SIZES)), rng.randbytes(draw(SIZES)), draw(U16)
    kind, request_id = (Kind.REQUEST, number) if (number := draw(U64)) else (Kind.NOTIFY, 0)
    head = encode_head(
        kind, control, payload_bytes=len(payload), method=method, request_id=request_id, deadline_ms=draw(U32)
    )
    return head + payload, (kind, method, request_id, control, payload if payload and method % 2 else None)


def opened():
    """It has sent request 1."""
    wire = extension().Wire(6, ProtocolViolation)
    wire.open(1)
    wire.request(1, b"", 0, 1, 0, PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX)
    return wire


def read(wire, data, cuts=(RECEIVE_SCRATCH_BYTES,), wants=lambda method, size: method % 2):
    return [frame[:5] for frame in feed(wire, lambda: wire.next_frame(0, wants), data, cuts)]


@settings(deadline=None, max_examples=150)
@given(
    meant=st.lists(frames(), max_size=6, unique_by=lambda frame: frame[1][2]),
    cuts=st.lists(st.one_of(st.integers(1, 100), st.integers(1, 100 * KIB)), min_size=1, max_size=10),
)
def test_any_cutting_yields_the_same_frames(meant, cuts):
    data, wire = b"".join(encoded for encoded, _ in meant), opened()
    if len(data) > 1000 and max(cuts) < 100:
        cuts = [cut * 50 for cut in cuts]  # the same, in fewer steps
    assert read(wire, data, cuts) == [frame for _, frame in meant]
    assert not wire.inside_frame
    for request_id in filter(None, (frame[2] for _, frame in meant)):
        assert wire.answer(request_id, 0, b"c", 0) == encode_head(Kind.REPLY, b"c", request_id=request_id)
    assert wire.in_flight == 1


@settings(deadline=None, max_examples=100)
@given(meant=frames(), cut=st.integers(1, 10**9))
def test_a_stream_that_ends_inside_a_frame_is_noticed(meant, cut):
    data, wire = meant[0], opened()
    read(wire, data[: 1 + cut % (len(data) - 1)])
    assert wire.inside_frame


def capped(method, size_bytes):
    if size_bytes > CAP:
        raise ProtocolViolation("beyond the cap")
    return True


def survive(data, cuts):
    wire = opened()
    with suppress(ProtocolViolation):
        assert all(len(payload or b"") <= CAP for *_, payload in read(wire, data, cuts, capped))
    assert wire.large is None or wire.large[2] <= CAP


@given(data=st.binary(max_size=500), cut=st.integers(1, 100))
def test_arbitrary_bytes_are_parsed_or_refused(data, cut):
    survive(data, [cut])


@given(
    meant=frames(),
    changes=st.lists(st.tuples(st.integers(0, HEADER_BYTES + 10), st.integers(0, 255)), max_size=4),
    cut=st.integers(30, 10_000),
)
@settings(deadline=None)
def test_damaged_frames_are_refused_or_read(meant, changes, cut):
    data = bytearray(meant[0])
    for position, value in changes:
        data[position % len(data)] = value
    survive(bytes(data), [cut])


EDGES = U32 | st.sampled_from([limit + more for limit in (0, CONTROL_BYTES_MAX, PAYLOAD_BYTES_MAX) for more in (0, 1)])


@given(control=EDGES, payload=EDGES, kind=st.integers(0, 255) | st.sampled_from(Kind), flags=U16 | st.just(0))
def test_header_with_a_valid_checksum_is_still_held_to_limits(control, payload, kind, flags):
    limits = dict.fromkeys((Kind.REQUEST, Kind.NOTIFY), (CONTROL_BYTES_MAX, PAYLOAD_BYTES_MAX))
    limits |= {Kind.REPLY: (PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX), Kind.WAIT: (0, 0), Kind.ERROR: (512, 0)}
    control_max, payload_max = limits.get(kind, (-1, -1))
    is_good = control <= control_max and payload <= payload_max and flags == 0
    with nullcontext() if is_good else pytest.raises(ProtocolViolation):
        read(opened(), Header(kind, 1, 1, 1, control, payload).encoded(flags))


@given(position=st.integers(0, HEADER_BYTES - 1), bit=st.integers(0, 7), meant=frames())
@settings(deadline=None)
def test_one_flipped_bit_in_a_header_is_noticed(position, bit, meant):
    header = bytearray(meant[0][:HEADER_BYTES])
    header[position] ^= 1 << bit
    with pytest.raises(ProtocolViolation):
        read(opened(), header)
