"""Frames as docs/internals/transport.md describes them, for tests that play a peer."""

import struct
from typing import NamedTuple

import xxhash

from shoalfs.transport.native.payloads import extension
from shoalfs.transport.wire.frame import HEADER_BYTES, Kind, allocate_body
from shoalfs.transport.wire.session import Session

FIELDS = struct.Struct("<4sBBHHHQIII")


class Header(NamedTuple):
    kind: Kind
    method: int = 0
    status: int = 0
    request_id: int = 0
    control_bytes: int = 0
    payload_bytes: int = 0
    deadline_ms: int = 0

    def encoded(self, flags=0):
        fields = FIELDS.pack(b"\x89SHL", 1, self.kind, flags, *self[1:])
        return fields + struct.pack("<I", xxhash.xxh3_64_intdigest(fields) & 0xFFFF_FFFF)


class Frame(NamedTuple):
    header: Header
    control: bytes
    payload: bytes


def encode_head(kind, control=b"", **fields):
    return Header(kind, control_bytes=len(control), **fields).encoded() + control


def decode_header(data):
    _, _, kind, _, *others = FIELDS.unpack_from(data)
    header = Header(Kind(kind), *others)
    assert header.encoded() == data[:HEADER_BYTES]
    return header


class Decoder:
    def __init__(self):
        self._data = b""

    def frames(self, more):
        """Those that are whole with these bytes."""
        self._data += more
        while len(self._data) >= HEADER_BYTES:
            header = decode_header(self._data)
            middle = HEADER_BYTES + header.control_bytes
            if len(self._data) < (end := middle + header.payload_bytes):
                return
            whole, self._data = self._data[:end], self._data[end:]
            yield Frame(header, whole[HEADER_BYTES:middle], whole[middle:])


def new_session(hello, methods, *, dialler):
    return Session(hello, methods, extension().Wire, dialler=dialler)


def feed(wire, take, data, cuts=(1 << 30,)):
    """Give ``data`` to the wire in pieces of these sizes, as a connection does. Yields what ``take`` returns."""
    rest, turn = memoryview(data), 0
    while rest:
        if wire.large:
            allocate_body(wire)
        view = wire.writable()
        count = min(len(view), len(rest), cuts[turn % len(cuts)])
        assert count
        view[:count], rest, turn = rest[:count], rest[count:], turn + 1
        wire.received(count)
        yield from iter(take, None)


def events(session, data, now=0.0):
    return feed(session.wire, lambda: session.next_event(now), data)
