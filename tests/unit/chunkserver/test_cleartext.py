"""Chunks in the clear: what a relay between a client and a chunkserver sees, and what each end refuses."""

import dataclasses
import threading
from array import array
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from chunkserver_support import content, hash_of
from harness.in_process.gated_server import gated_server, until
from harness.native.engine_rig import RemoteRig, frame
from shoalfs.base import ip_networks, permit
from shoalfs.base.errors import ChunkConflict, ChunkCorrupt, NotAllowed, PeerUnreachable, ProtocolViolation
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.client.local_messages import LOCATE, LocateChunks
from shoalfs.chunkserver.client.messages import GET, PUT, SYNC, GetChunk, PutChunk, SyncChunks
from shoalfs.fs.chunks.read_engine import load_module
from shoalfs.mds.client.permits import Permits
from shoalfs.mds.messages import Target, TargetState
from shoalfs.mds.messages.grants import ChunkRules, GrantPolicy, PermittedChunks
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.wire.session import Session

KEY = bytes(range(32))
LOOPBACK = ("127.0.0.0/8",)
# Claims to be fit for the clear, so that the client sends it there.
BOLD_SYNC = dataclasses.replace(SYNC, may_be_cleartext=lambda request: True)
BOLD_LOCATE = dataclasses.replace(LOCATE, may_be_cleartext=lambda request: True, fetched_bytes=lambda request: 0)


class Rig:
    """A client that reaches the server through a relay, which keeps all that passes in ``seen``."""

    def __init__(self, server, network):
        self.server, self.network = server, network
        self.address, self.seen, self.chunk = "", [], 0
        self.alter = lambda data: data

    async def relay(self, near):
        async def copy(source, sink):
            self.seen.append(seen := bytearray())
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    seen += data
                    await sink.send_all(self.alter(bytes(data)))
            nursery.cancel_scope.cancel()

        far = await trio.open_tcp_stream("127.0.0.1", int(self.server.address.rpartition(":")[2]))
        async with far, trio.open_nursery() as nursery:
            nursery.start_soon(copy, near, far)
            nursery.start_soon(copy, far, near)

    async def rule(self, networks, restricted=()):
        """Returns when the server has the leader's new rules."""
        changes = self.server.leader.answer.policy.changes + 1
        rules = ChunkRules(
            GrantPolicy(KEY, changes, cleartext_networks=networks), {name: {1: True} for name in restricted}
        )
        self.server.leader.answer = rules
        self.server.gate._is_wanted.set()
        await until(lambda: self.server.gate._rules is rules)

    def shows(self, data):
        return any(data[:64] in seen for seen in self.seen)

    def in_the_clear(self):
        return [one for one in self.server.service.accepted if one.is_cleartext and not one.ended]

    async def put(self, shown=b""):
        """Stores a new chunk. Returns whether the relay could read it."""
        self.chunk += 1
        data = content(self.chunk, 50_000)
        request = PutChunk(1, self.chunk, 9, 0, hash_of(data), False, permit=shown)
        await self.network.call(self.address, PUT, request, data, timeout_ms=100_000)
        return self.shows(data)

    async def put_until_clear(self):
        with trio.fail_after(100):
            while not await self.put():
                await trio.sleep(0.01)

    async def reads_in_the_clear(self):
        """Whether a connection for the read engine leaves TLS."""
        async with self.network.dial_for_reads(self.address, for_chunks=True) as bare:
            return bare.session is None


@asynccontextmanager
async def relayed(directory, of_client=LOOPBACK, of_server=LOOPBACK, restricted=()):
    async with gated_server(directory, "tls") as server:
        rig = Rig(server, await server.connect(cleartext=(PUT, GET, BOLD_SYNC, BOLD_LOCATE)))
        await rig.rule(of_server, restricted)
        rig.network.cleartext.follow(of_client)
        async with trio.open_nursery() as nursery:
            (listener,) = await nursery.start(lambda task_status: _serve(rig.relay, task_status))
            rig.address = f"tcp:127.0.0.1:{listener.socket.getsockname()[1]}"
            yield rig
            nursery.cancel_scope.cancel()


async def _serve(handler, task_status):
    await trio.serve_tcp(handler, 0, host="127.0.0.1", task_status=task_status)


async def test_chunks_travel_in_the_clear_if_both_ends_know_the_network(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        data = rig.server.put(1_000, 200_000)
        assert (await rig.network.call(rig.address, GET, GetChunk(1, 1_000, 0, len(data)))).payload == data
        assert rig.shows(data)
        assert not rig.shows(b"chunkserver"), "the hellos are inside TLS"
        assert [(one.client_name, one.status.carrier) for one in rig.in_the_clear()] == [("gpu", "cleartext")]
        assert await rig.reads_in_the_clear()
        async with rig.network.dial_for_reads(rig.address) as for_metadata:
            assert for_metadata.session is not None


@pytest.mark.parametrize(
    ("of_client", "of_server", "restricted"),
    [
        ((), (), ()),
        (LOOPBACK, (), ()),
        ((), LOOPBACK, ()),
        (LOOPBACK, ("10.0.0.0/8",), ()),
        (("10.0.0.0/8",), LOOPBACK, ()),
        (LOOPBACK, LOOPBACK, ("gpu",)),
    ],
    ids=["off", "only-client", "only-server", "other-at-server", "other-at-client", "restricted"],
)
async def test_chunks_stay_in_tls_unless_both_ends_allow_cleartext(tmp_path, of_client, of_server, restricted):
    async with relayed(tmp_path, of_client, of_server, restricted) as rig:
        shown = permit.of_range(KEY, "gpu", 1, 100) if restricted else b""
        assert not await rig.put(shown)
        assert not await rig.reads_in_the_clear()
        assert not any([await rig.put(shown) for _ in range(5)])
        assert not rig.server.count("connections_cleartext")


@pytest.mark.parametrize(
    ("networks", "is_clear"),
    [
        (("127.0.0.1/32",), False),
        (("127.0.0.2/32",), False),
        (("127.0.0.1/32", "127.0.0.2/32"), False),
        (("127.0.0.0/30",), True),
    ],
)
@pytest.mark.parametrize("judge", ["client", "server"])
async def test_each_end_needs_both_addresses_in_one_network(tmp_path, judge, networks, is_clear):
    async with gated_server(tmp_path, "tls", hosts=("127.0.0.2",)) as server:
        rig = Rig(server, await server.connect())
        rig.address = server.address  # from 127.0.0.1
        await rig.rule(networks if judge == "server" else LOOPBACK)
        rig.network.cleartext.follow(networks if judge == "client" else LOOPBACK)
        assert await rig.reads_in_the_clear() == is_clear


async def test_a_request_with_a_permit_stays_in_tls_beside_a_connection_in_the_clear(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        assert not await rig.put(shown := permit.of_range(KEY, "other", 1, 100))
        assert not rig.shows(shown)


async def test_the_server_takes_only_reads_and_new_chunks_in_the_clear(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        for method, request in ((BOLD_SYNC, SyncChunks(1, (1,))), (BOLD_LOCATE, LocateChunks(1, (1,)))):
            with pytest.raises(NotAllowed, match="needs TLS"):
                await rig.network.call(rig.address, method, request)
        with pytest.raises(ChunkConflict):
            await rig.network.call(rig.address, PUT, PutChunk(1, 1, 9, 0, hash_of(b"other"), False), b"other")
        assert (await rig.network.call(rig.address, SYNC, SyncChunks(1, (1,)))).body.receipts


async def test_bytes_that_change_on_the_wire_are_neither_stored_nor_returned(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        stored, new = rig.server.put(1_000, 2_000), content(1_001, 2_000)
        rig.alter = lambda data: data.replace(stored[:32], bytes(32)).replace(new[:32], bytes(32))
        client, target = ChunkClient(rig.network), Target(1, b"", "disk", rig.address, 1, TargetState.UP, 0)
        with pytest.raises(ChunkCorrupt):
            await client.get(
                target, chunk=1_000, chunk_bytes=2_000, chunk_hash=hash_of(stored), offset_bytes=0, length_bytes=2_000
            )
        with pytest.raises(ChunkCorrupt):
            await rig.network.call(rig.address, PUT, PutChunk(1, 1_001, 9, 0, hash_of(new), False), new)


@pytest.mark.parametrize("where", ["client", "server", "grant"])
async def test_open_connections_end_with_the_setting_and_calls_go_on_in_tls(tmp_path, where):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        async with rig.network.dial_for_reads(rig.address, for_chunks=True):
            await until(lambda: len(rig.in_the_clear()) == 2)
            if where == "client":
                rig.network.cleartext.on_change = lambda: rig.seen.append(b"the engine is told")
                rig.network.cleartext.follow(())
                assert rig.shows(b"the engine is told")
            else:
                await rig.rule(*((LOOPBACK, ("gpu",)) if where == "grant" else ((),)))
                assert not rig.in_the_clear()
        await until(lambda: not rig.in_the_clear())
        if where == "server":
            await rig.put()  # it may be sent before the client sees the end
        assert not await rig.put(permit.of_range(KEY, "gpu", 1, 10_000) if where == "grant" else b"")


async def test_calls_under_way_are_repeated_in_tls_when_cleartext_ends(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        data, results = content(1_000, 100), []
        request = PutChunk(1, 1_000, 9, 0, hash_of(data), False)
        assert rig.network.begin_call(rig.address, PUT, request, results.append, data, timeout_ms=100_000)
        rig.alter = lambda data: rig.network.cleartext.follow(()) or data
        await rig.put()
        await until(lambda: results)
        assert results[0].body.receipt.chunk == 1_000
        assert rig.network.counters["calls_rerouted"] == 1


@pytest.mark.long
async def test_a_begun_call_waits_for_a_busy_connection_in_tls_when_cleartext_ends(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        data, results = content(1_000, 100), []
        request = PutChunk(1, 1_000, 9, 0, hash_of(data), False)
        assert rig.network.begin_call(rig.address, PUT, request, results.append, data, timeout_ms=100_000)
        in_tls = rig.network._peers[rig.address].connection
        while in_tls.begin_call(GET, GetChunk(1, 1, 0, 1), lambda result: None, timeout_ms=100_000):
            pass  # until it has no credit left
        rig.network.cleartext.follow(())
        await until(lambda: results)
        assert results[0].body.receipt.chunk == 1_000


async def test_a_server_that_learns_the_setting_later_has_its_readers_dial_again(tmp_path):
    async with relayed(tmp_path, of_server=()) as rig:
        async with rig.network.dial_for_reads(rig.address, for_chunks=True):
            await until(lambda: any(one.peer.cleartext for one in rig.server.service.accepted))
            (declined,) = (one for one in rig.server.service.accepted if one.peer.cleartext)
            await rig.rule(LOOPBACK)
            assert declined.ended
        assert await rig.reads_in_the_clear()


async def test_a_revoked_certificate_loses_its_connections_in_the_clear(tmp_path):
    async with relayed(tmp_path) as rig:
        await rig.put_until_clear()
        rig.server.service.revoke(frozenset({rig.in_the_clear()[0].proved}))
        assert not rig.in_the_clear()
        with pytest.raises((NotAllowed, PeerUnreachable), match="revoked"):
            await rig.reads_in_the_clear()


async def test_a_server_cannot_leave_tls_unasked(tmp_path, monkeypatch):
    greeting = Session.greeting
    monkeypatch.setattr(Session, "greeting", lambda self, *_, **__: greeting(self, cleartext=not self._dialler))
    async with relayed(tmp_path, of_client=()) as rig:
        with pytest.raises(ProtocolViolation, match="leaves TLS"):
            await rig.reads_in_the_clear()
        with pytest.raises(ProtocolViolation, match="leaves TLS"):
            await rig.put()


async def test_an_older_server_keeps_tls_and_is_not_asked_at_each_call(tmp_path, monkeypatch):
    async def greet_as_before(self):
        self._link.send_now([await self._hear_hello()])

    monkeypatch.setattr(Connection, "_greet_dialler", greet_as_before)
    async with relayed(tmp_path) as rig:
        began_s = trio.current_time()
        await rig.put()
        (further,) = rig.network._peers[rig.address].further
        await until(lambda: further.failures)
        assert further.rests_until >= began_s + 1
        assert not await rig.put()
        assert not await rig.reads_in_the_clear()


async def test_each_path_to_a_server_gets_its_own_decision(tmp_path):
    async with gated_server(tmp_path, "tls", hosts=("127.0.0.2", "127.0.1.2")) as server:
        rig, networks = Rig(server, await server.connect(cleartext=(PUT,))), ("127.0.0.0/24",)
        rig.address = server.address
        await rig.rule(networks)
        rig.network.cleartext.follow(networks)
        with trio.fail_after(100):
            while not rig.in_the_clear():
                await rig.put()
        paths = rig.network.router.several[rig.address].states
        assert not any(path.connection and path.connection.is_cleartext for path in paths)
        for path in paths:
            async with rig.network.dial_for_reads(rig.address, path, for_chunks=True) as bare:
                assert (bare.session is None) == (path.path.host == "127.0.0.2")


@pytest.mark.parametrize("is_busy", [False, True])
def test_the_read_engine_sends_nothing_more_on_links_that_it_has_ended(is_busy):
    data, asked, may_answer = content(1, 100_000), threading.Event(), threading.Event()
    with RemoteRig(load_module(), {1: data, 2: data}) as rig:
        rig.engine.set_map(0, array("I", [1, 0]).tobytes(), array("I", [0, 1, 1]).tobytes())
        assert rig.read((1,)) == [data]
        if is_busy:
            rig.answer = lambda target, *parts: asked.set() or (may_answer.wait(100) and frame(*parts))
            rig.submit(1, (2,))
            while not asked.wait(0.01):
                rig.supply()
        rig.engine.end_links()
        if is_busy:
            assert rig.result(1) != [data], "Python reads it"
            may_answer.set()
        else:
            assert rig.read((2,)) == [data]
            assert len(rig.used_links) == 2


def test_a_client_hears_of_its_first_permit_before_it_can_send_that():
    seen = []
    permits = Permits(lambda: seen.append(permits.of(5)))
    permits.learn(PermittedChunks(1, 10))
    assert not permits.has_any
    for first in (1, 11):
        permits.learn(PermittedChunks(first, 10, permit=b"permit"))
    assert (seen, permits.has_any, permits.of(5)) == ([b""], True, b"permit")


@pytest.mark.parametrize("text", ["10.1.0.0", "10.1.2.3/16", "10.1.0.0/33", "rack1", "", "fe80::%eth0/64"])
def test_a_malformed_network_is_refused(text):
    with pytest.raises(ValueError, match="network"):
        ip_networks.checked([text])


def test_networks_hold_addresses_of_their_own_family():
    networks = ip_networks.checked(["10.1.0.0/255.255.0.0", "10.1.0.0/16", "FD00:0::/64"])
    assert networks == ("10.1.0.0/16", "fd00::/64")
    assert ip_networks.share_one(networks, "::ffff:10.1.0.1", "10.1.9.9")
    assert ip_networks.share_one(networks, "fd00::1%eth0", "fd00::2")
    assert not ip_networks.share_one(networks, "fd00::1", "10.1.0.1")
