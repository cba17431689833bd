"""The files of small directories are left to the extension's misses only while a reader is near."""

import socket
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from shoalfs.fs.fuse import native_misses
from shoalfs.transport.carriers.bare_link import Bare
from shoalfs.transport.carriers.tcp_state import round_trip_s


@pytest.mark.parametrize(("trip_s", "is_near"), [(0.000_05, True), (0.001, False)])
async def test_misses_are_cheap_only_while_a_near_reader_is_connected(monkeypatch, trip_s, is_near):
    @asynccontextmanager
    async def dial(address):
        yield Bare(Mock(), None)

    monkeypatch.setattr(native_misses, "round_trip_s", lambda sock: trip_s)
    native, core = Mock(), Mock()
    core.session.readers = Mock(addresses=["reader"], usable=lambda: ["reader"], dial=dial)
    misses = native_misses.NativeMisses(native, core, Mock())
    for review, is_cheap in ((([None], True), is_near), (([0.0], False), is_near), (([None], False), False)):
        native.review_readers.return_value = review
        async with trio.open_nursery() as nursery:
            misses._review(nursery)
        assert core.metadata.readers.has_cheap_misses is is_cheap
    native.add_reader.assert_called_once()


def test_the_round_trip_is_known_once_a_socket_is_connected():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.socket() as tcp,
        socket.socket(socket.AF_UNIX) as unix,
    ):
        assert round_trip_s(tcp) > 4_000, "the kernel's value for none"
        tcp.connect(server.getsockname())
        assert 0 < round_trip_s(tcp) < 60
        assert round_trip_s(unix) == 0
