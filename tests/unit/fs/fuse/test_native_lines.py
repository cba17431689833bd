"""NativeLines with the real extension: when it dials, and how long a line lasts."""

import socket
from collections import Counter
from contextlib import asynccontextmanager

import trio

from shoalfs.base.errors import PeerUnreachable
from shoalfs.fs.fuse.binding import loader
from shoalfs.fs.fuse.native_lines import IDLE_S, LINES_MAX, REST_S, SLOW_REST_S, UNFIT_REST_S, NativeLines
from shoalfs.fs.native.read_interface import LineState
from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.rdma.negotiation import Choice, Dialled, Transport


class NoSocket:
    name = "verbs"

    def close(self):
        pass


class Servers:
    """Also the extension, whose ``status`` of all lines a test can dictate."""

    def __init__(self):
        self.dials, self.ends, self.status = Counter(), {}, None

    def __getattr__(self, name):
        return getattr(loader.shim, name)

    def line_status(self, key):
        return self.status or loader.shim.line_status(key)

    async def dial(self, address):
        self.dials[address] += 1
        await trio.lowlevel.checkpoint()
        if address == "dead":
            raise PeerUnreachable(address)
        if address == "verbs":
            return NoSocket()
        if address in self.ends:
            self.ends[address].close()
        ours, self.ends[address] = socket.socketpair()
        self.ends[address].setblocking(False)
        return Dialled(SocketLink(ours, address), ours, Choice(Transport.TCP))

    def is_connected(self, address):
        try:
            return self.ends[address].recv(1) != b""
        except BlockingIOError:
            return True


@asynccontextmanager
async def running(lines_max=LINES_MAX):
    servers = Servers()
    lines = NativeLines(servers, servers.dial, Counter())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lines.run, lines_max / LINES_MAX)
        await trio.sleep(0.1)
        yield lines, servers
        nursery.cancel_scope.cancel()
    assert not any(map(servers.is_connected, servers.ends))
    for end in servers.ends.values():
        end.close()


async def test_lines_are_bounded_and_idle_ones_make_room(autojump_clock):
    async with running(2) as (lines, servers):
        assert [lines.want(address) for address in "aabc"] == [True, True, True, False]
        await trio.sleep(IDLE_S - 2)
        servers.status = LineState.OPEN, 1
        await trio.sleep(IDLE_S - 2)
        assert servers.is_connected("a")
        assert not lines.want("c")
        await trio.sleep(5)
        assert not servers.is_connected("a")
        assert lines.want("c")
        await trio.sleep(0.1)
        assert servers.dials == {"a": 1, "b": 1, "c": 1}


async def test_an_address_rests_after_each_kind_of_failure(autojump_clock):
    for address, state, rest_s in (
        ("dead", LineState.OPEN, REST_S),
        ("verbs", LineState.OPEN, UNFIT_REST_S),
        ("a", LineState.CLOSED, REST_S),
        ("a", LineState.LATE, SLOW_REST_S),
    ):
        async with running() as (lines, servers):
            assert lines.want(address)
            await trio.sleep(0.1)
            servers.status = state, 0
            assert not lines.want(address)
            await trio.sleep(rest_s - 1)
            assert not lines.want(address)
            await trio.sleep(2)
            assert lines.want(address)
