"""The layout of a frame is a contract with peers of other releases: these bytes must never change."""

import pytest

from harness.frames import Header, decode_header, encode_head, feed
from shoalfs.base.buffers import is_aligned
from shoalfs.base.errors import ProtocolViolation
from shoalfs.base.limits import ALIGNED_PAYLOAD_BYTES_MIN, CONTROL_BYTES_MAX, MIB
from shoalfs.transport.native.payloads import extension
from shoalfs.transport.wire.frame import HEADER_BYTES, LARGE_BODY_BYTES, Kind, allocate_body

GOLDEN = (
    "8953484c" "01" "02" "0000" "6400" "0000" "0700000000000000" "03000000" "00004000" "10270000"
)  # fmt: skip


@pytest.fixture
def wire():
    made = extension().Wire(10, ProtocolViolation)
    made.open(10)
    return made


def bodies(wire, data, wants=lambda method, size: True):
    return [frame[3:5] for frame in feed(wire, lambda: wire.next_frame(0, wants), data)]


def test_a_request_is_these_bytes(wire):
    for _ in range(7):
        _, head = wire.request(100, b"abc", 4 * MIB, 10_000, 0, 0, 0)
    assert head[:32].hex() == GOLDEN
    assert head[36:] == b"abc"
    assert HEADER_BYTES == 36
    assert decode_header(head) == Header(Kind.REQUEST, 100, 0, 7, 3, 4 * MIB, 10_000)


def test_the_checksum_is_these_bytes(wire):
    assert wire.one_way(Kind.HELLO, 0, b"", 0)[32:].hex() == "25a07d67"


@pytest.mark.parametrize(
    ("position", "value", "text"),
    [(0, 0, "not a frame"), (4, 2, "frame version 2"), (8, 1, "checksum"), (35, 0xFF, "checksum")],
)
def test_what_is_wrong_is_said(wire, position, value, text):
    header = bytearray(encode_head(Kind.REQUEST, request_id=1))
    header[position] = value
    with pytest.raises(ProtocolViolation, match=text):
        bodies(wire, header)


def test_a_large_payload_is_received_into_its_own_memory(wire):
    size = LARGE_BODY_BYTES * 4
    assert bodies(wire, encode_head(Kind.NOTIFY, b"cc", payload_bytes=size) + b"p" * 100) == []
    assert wire.large == (Kind.NOTIFY, 2, size)
    with pytest.raises(ValueError, match="this size"):
        wire.use_buffer(memoryview(bytearray(size)))
    allocate_body(wire)
    assert wire.large is None
    view = wire.writable()
    assert len(view) == size - 100  # exactly the rest of this frame, so that nothing is read beyond it
    ((control, payload),) = bodies(wire, b"q" * len(view))
    assert payload.obj is view.obj  # not copied
    assert (control, payload) == (b"cc", b"p" * 100 + b"q" * (size - 100))
    assert not wire.inside_frame


@pytest.mark.parametrize("control_bytes", [0, 1, 27, 4095, 4096])
def test_a_payload_of_a_chunk_begins_where_a_page_does(wire, control_bytes):
    sent = [bytes([number]) * (ALIGNED_PAYLOAD_BYTES_MIN + number) for number in range(3)]
    data = b"".join(encode_head(Kind.NOTIFY, b"c" * control_bytes, payload_bytes=len(one)) + one for one in sent)
    payloads = [payload for _, payload in bodies(wire, data)]
    assert all(map(is_aligned, payloads))
    assert payloads == sent


def test_small_payloads_outlive_the_scratch_buffer(wire):
    head = encode_head(Kind.NOTIFY, payload_bytes=3)
    assert bodies(wire, head + b"one") + bodies(wire, head + b"two") == [(b"", b"one"), (b"", b"two")]


def test_frames_of_one_read_are_checked_one_after_the_other(wire):
    judged = []
    data = b"".join(encode_head(Kind.NOTIFY, method=number, payload_bytes=1) + b"p" for number in (1, 2))
    frames = feed(wire, lambda: wire.next_frame(0, lambda method, size: judged.append(method)), data)
    assert [list(judged) for _ in frames] == [[1], [1, 2]]


def test_an_unwanted_payload_is_skipped_without_memory(wire):
    assert bodies(wire, encode_head(Kind.NOTIFY, b"c", payload_bytes=MIB), lambda *_: False) == [(b"c", None)]
    for _ in range(16):
        assert (wire.inside_frame, wire.large) == (True, None)
        assert bodies(wire, bytes(MIB // 16)) == []
    assert not wire.inside_frame
    assert bodies(wire, encode_head(Kind.NOTIFY, b"next")) == [(b"next", None)]


def test_a_length_is_refused_before_anything_is_allocated(wire):
    def refuse(method, size):
        raise ProtocolViolation("too much")

    with pytest.raises(ProtocolViolation, match="too much"):
        bodies(wire, encode_head(Kind.NOTIFY, bytes(10), payload_bytes=64 * MIB), refuse)
    assert wire.large is None


def test_our_own_frames_respect_the_limits(wire):
    with pytest.raises(AssertionError):
        wire.one_way(Kind.NOTIFY, 1, bytes(CONTROL_BYTES_MAX + 1), 0)
