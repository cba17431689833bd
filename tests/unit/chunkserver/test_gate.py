"""The gate of a chunkserver, with real certificates and a scripted leader: over TLS, and over simulated verbs."""

from contextlib import asynccontextmanager

import pytest

from harness.in_process.gated_server import Leader, certified, gated_server, until
from harness.in_process.verbs import SimulatedDevices, be_patient
from shoalfs.base import permit
from shoalfs.base.errors import NotAllowed, PeerUnreachable, TargetDown, UnknownMethod
from shoalfs.base.filesystems import Filesystems
from shoalfs.chunkserver.client.cache_messages import CHECK_READER, CheckReader
from shoalfs.chunkserver.client.messages import GET, ChunkRead, GetChunk
from shoalfs.chunkserver.gate import Gate
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages.grants import ChunkRules, GrantPolicy
from shoalfs.transport.rdma import negotiation
from shoalfs.transport.rdma.negotiation import Choice, Transport
from shoalfs.transport.rdma.port_table import DevicePort, Gid, gid_of
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

KEY = bytes(range(32))
RULES = ChunkRules(GrantPolicy(KEY, 1), {"gpu": {1: False}})
PERMIT = permit.of_chunk(KEY, "gpu", 1, 7)


@pytest.fixture(params=[("tcp", "tls"), ("rdma", "verbs")], ids=["tls", "verbs"])
async def gated(request, nursery, tmp_path, monkeypatch):
    """Gives a function that reads a chunk as the client "gpu"."""
    be_patient(monkeypatch)
    monkeypatch.setattr(negotiation, "_is_loopback", lambda ip: False)
    transport, carrier = request.param
    port = DevicePort("rxe0", 1, "active", False, 5, 0, (Gid(0, gid_of("127.0.0.1"), True),))
    choice = Choice(Transport(transport), SimulatedDevices([port]) if transport == "rdma" else None)
    carriers = certified(tmp_path, choice)

    async def served(call, request, payload):
        assert call.connection.status.carrier == carrier
        return ChunkRead(0, 1, b"")

    @asynccontextmanager
    async def gated(leader):
        service = Service()
        service.add(GET, served)
        nursery.start_soon(Gate(leader, service).run)
        place = carriers("disk", "storage"), "tcp:127.0.0.1:0"
        address = await nursery.start(serve, *place, service, Hello(role="chunkserver"))
        with single_error():
            async with open_network(carriers("gpu", "client"), Hello(role="client")) as network:
                yield lambda chunk, shown: network.call(address, GET, GetChunk(1, chunk, 0, 1, shown))

    return gated


@pytest.mark.long
async def test_gate_is_shut_until_it_has_heard_the_leader_and_then_keeps_its_rules(gated):
    leader = Leader(PeerUnreachable("no leader"))
    async with gated(leader) as get:
        with pytest.raises(TargetDown):
            await get(7, PERMIT)
        for leader.answer in (RULES, PeerUnreachable("no leader"), UnknownMethod()):
            await get(7, PERMIT)
            with pytest.raises(NotAllowed, match="gpu is a restricted client"):
                await get(8, PERMIT)


async def test_gate_judges_the_peers_of_a_cache_as_its_own(tmp_path):
    async with gated_server(tmp_path, "tls") as server:

        async def check(proved, name, shown=b"", lacks_role=False):
            answer, _ = await server.ask(CHECK_READER, CheckReader(proved, name, lacks_role, 7, shown), server.ordinary)
            return answer.may_read and ("this chunk" if answer.needs_permits else "all")

        server.leader.answer = ChunkRules(GrantPolicy(KEY, 1, is_enforced=True), RULES.restricted)
        await until(lambda: server.service.needs_roles)
        server.service.revoke(frozenset({"revoked"}))
        assert [await check("valid", "gpu", PERMIT), await check("valid", "")] == ["this chunk", "all"]
        for refused in (("revoked", "gpu", PERMIT), ("revoked", ""), ("valid", "new"), ("valid", "", b"", True)):
            assert not await check(*refused)


async def test_gate_of_a_further_filesystem_trusts_only_whom_the_first_does(tmp_path):
    async with gated_server(tmp_path, "tls") as server:
        server.leader.answer = ChunkRules(GrantPolicy(KEY, 7), RULES.restricted, frozenset({"granted"}))
        await until(lambda: server.gate.restriction("gpu") == (KEY, {1: False}))
        server.gate.follow_first(
            Filesystems(restricted=frozenset({"guest"}), unrestricted=frozenset({"trusted", "gpu"}))
        )
        found = [server.gate.restriction(name) for name in ("trusted", "granted", "gpu", "guest", "newcomer")]
        assert found == [None, None, (KEY, {1: False}), (KEY, {}), (KEY, {})]
