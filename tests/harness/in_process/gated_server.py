"""A chunkserver's service with real sockets, certificates, disks and native threads, and a scripted leader."""

import socket
import time
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from types import SimpleNamespace

import trio

from chunkserver_support import CLUSTER, content, hash_of
from harness.frames import decode_header
from shoalfs.base.errors import ShoalError
from shoalfs.chunkserver.forwarder import Forwarder
from shoalfs.chunkserver.gate import Gate
from shoalfs.chunkserver.native_reads import serving_natively
from shoalfs.chunkserver.service import ChunkService
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.target.target import open_target
from shoalfs.chunkserver.target.target_manager import TargetSet
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages.grants import ChunkRules, ChunkRulesReply, GrantPolicy
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.carriers.tls import TlsPaths
from shoalfs.transport.rdma.negotiation import Choice, Transport
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.wire.frame import HEADER_BYTES
from shoalfs.transport.wire.session import Hello


class Leader:
    """``answer``: the rules, or an error."""

    def __init__(self, answer):
        self.answer = answer

    async def call(self, method, request):
        if isinstance(self.answer, Exception):
            raise self.answer
        return SimpleNamespace(
            body=ChunkRulesReply(None if request.known == self.answer.policy.changes else self.answer)
        )


def certified(directory, choice=None, host="127.0.0.1"):
    """A function that makes the carriers for a name and a role. One authority signs for all."""
    authority_key, now_s = signing.new_key(), int(time.time())
    authority = signing.new_authority(authority_key, "shoal", "00", now_s)

    def carriers(name, role):
        key = signing.new_key()
        holder = signing.Holder(name, role, host, signing.public_of(key))
        texts = {"ca": authority, "pem": signing.issue(authority, authority_key, holder, now_s, 3_600), "key": key}
        for kind, text in texts.items():
            (directory / f"{name}.{kind}").write_bytes(text)
        return Carriers(TcpCarrier(TlsPaths(*(str(directory / f"{name}.{kind}") for kind in texts)), choice))

    return carriers


async def until(condition):
    with trio.fail_after(100):
        while not condition():
            await trio.sleep(0.01)


class Server(SimpleNamespace):
    """Has the ``targets`` 1 and 2. The networks ``reading`` and ``ordinary`` are those of the client "gpu"."""

    def put(self, chunk, size, target=1):
        data = content(chunk, size)
        self.targets[target]._store.put(
            chunk=chunk, ino=9, offset_bytes=1 << 40, data=[data], expected_hash=hash_of(data)
        )
        return data

    async def ask(self, method, request, network=None):
        """Body and payload, or the class of the error."""
        try:
            body, payload = await (network or self.reading).call(self.address, method, request, timeout_ms=100_000)
        except ShoalError as error:
            return type(error)
        return body, bytes(payload)

    async def both(self, method, request):
        """What the native threads answer, which must be what Python answers."""
        answer = await self.ask(method, request)
        assert answer == await self.ask(method, request, self.ordinary), request
        return answer

    def count(self, name):
        self.service.collect()
        return sum(one.counters[name] for one in (self.service, *self.targets.values()))

    async def socket(self):
        """A greeted connection for reads, which blocks. Only without TLS."""
        async with self.ordinary.dial_for_reads(self.address) as bare:
            sock = self.stack.enter_context(bare.sock.dup())
        sock.setblocking(True)
        return sock


def receive(sock):
    """The header, control bytes and payload of the next frame."""
    header = decode_header(sock.recv(HEADER_BYTES, socket.MSG_WAITALL))
    return header, *(sock.recv(size, socket.MSG_WAITALL) for size in (header.control_bytes, header.payload_bytes))


@asynccontextmanager
async def gated_server(directory, carrier="tcp", call_ms_max=600_000, hosts=(), **options):
    """``options`` are those of ChunkStore. ``hosts``: its addresses, if it has several."""
    host = hosts[0] if hosts else "127.0.0.1"
    choice = Choice(Transport.RDMA) if carrier == "verbs" else None
    carriers = (
        certified(directory, choice, host) if carrier in ("tls", "verbs") else lambda name, role: Carriers.standard()
    )
    with single_error():
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            server = Server(stack=stack, targets={}, leader=Leader(ChunkRules(GrantPolicy())))
            for number in (1, 2):
                options |= {"cluster_id": CLUSTER, "fresh_uuid": bytes([number]) * 16, "clock_ns": time.time_ns}
                store = partial(ChunkStore, RealDisk(), f"{directory}/{number}", **options)
                server.targets[number] = await enter(open_target(store, call_ms_max if number == 1 else 600_000))
                server.targets[number].enrol(number, 1)
            server.store = server.targets[1]._store
            targets = TargetSet({target.uuid: target for target in server.targets.values()})
            server.service = ChunkService("disk", targets, Forwarder(None, None)).rpc
            server.gate = Gate(server.leader, server.service)
            await enter(serving_natively(server.service, targets, server.gate))
            nursery = await enter(trio.open_nursery())
            nursery.start_soon(server.gate.run)
            place = carriers("disk", "storage"), f"unix:{directory}/s" if carrier == "unix" else f"tcp:{host}:0"
            hello = Hello(role="chunkserver", hosts=hosts, takes_paths=bool(hosts))
            server.address = await nursery.start(serve, *place, server.service, hello)
            client = carriers("gpu", "client")
            server.connect = lambda cleartext=(), **hello: enter(
                open_network(client, Hello(name="gpu", **hello), cleartext=cleartext)
            )
            server.reading, server.ordinary = await server.connect(reads_only=True), await server.connect()
            yield server
            nursery.cancel_scope.cancel()
