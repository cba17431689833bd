"""A session is for whoever opened it and a target for whoever registered it, as certificates prove: nobody else uses or
ends it, reports of it, or takes its place."""

from contextlib import asynccontextmanager

import msgspec
import pytest
import trio
import trustme

from harness.in_process.node_options import node_options
from shoalfs.base.errors import NotAllowed, PeerUnreachable, PosixError
from shoalfs.base.ids import ROOT_INODE, SessionId
from shoalfs.base.method import Method
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.server import run
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tls import TlsPaths
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello

ROOT = m.ROOT_CREDENTIALS
LOCK = m.Lock(ROOT_INODE, False, 1, 0, m.LOCK_END, m.LockKind.WRITE, 4)
PUSHED = {m.INVALIDATE, m.WRITE_BACK}  # the leader says them
OF_SESSION = {
    m.MUTATE: lambda session: m.Mutate(session, (command(m.Op.MKDIR, m.Mkdir(ROOT, ROOT_INODE, b"d", 0o755)),)),
    m.LOOKUP: lambda session: m.Lookup(ROOT, ROOT_INODE, b"x", session),
    m.LOOKUP_MANY: lambda session: m.LookupMany(ROOT, ((ROOT_INODE, b"x"),), session=session),
    m.GETATTR: lambda session: m.GetAttr(ROOT_INODE, session),
    m.READDIR: lambda session: m.ReadDir(ROOT, ROOT_INODE, 0, 10, session),
    m.OPEN: lambda session: m.Open(ROOT, session, ROOT_INODE, True, False),
    m.FETCH_FILES: lambda session: m.FetchFiles(session, (ROOT_INODE,)),
    m.RENEW: lambda session: m.Renew(session),
    m.RELEASE: lambda session: m.Release(session, (ROOT_INODE,)),
    m.LEASE_WRITE: lambda session: m.LeaseWrite(session, ROOT_INODE),
    m.LEASE_FREE: lambda session: m.LeaseFree(session, (ROOT_INODE,)),
    m.CLAIM: lambda session: m.Claim(ROOT, session, m.ClaimedName(ROOT_INODE, b"x", 5)),
    m.READDIR_MANY: lambda session: m.ReadDirMany(m.ROOT_CREDENTIALS, (ROOT_INODE,), session),
    m.SET_LOCK: lambda session: m.SetLock(session, 1, LOCK),
    m.GET_LOCK: lambda session: m.GetLock(session, 1, LOCK),
    m.CANCEL_LOCK: lambda session: m.CancelLock(session, 1),
    m.RECLAIM_LOCKS: lambda session: m.ReclaimLocks(session, 1, ()),
    m.COUNT_READS: lambda session: m.CountReads(session, ()),
    m.NOTE_READS: lambda session: m.NoteReads(session, ()),
}


def command(op, request, seq=1):
    return m.Command(0, seq, op, msgspec.Raw(msgspec.msgpack.encode(request)))


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """Certificates of one authority for a server and two machines with mounts."""
    authority, found = trustme.CA(), {}
    for name in ("server", "gpu-1", "gpu-2"):
        folder = tmp_path_factory.mktemp(name)
        certificate = authority.issue_cert("127.0.0.1", common_name=name)
        authority.cert_pem.write_to_path(folder / "ca.pem")
        certificate.private_key_pem.write_to_path(folder / "key.pem")
        certificate.cert_chain_pems[0].write_to_path(folder / "cert.pem")
        (folder / "key.pem").chmod(0o600)
        found[name] = Carriers.standard(TlsPaths(*(str(folder / f"{file}.pem") for file in ("ca", "cert", "key"))))
    return found


@asynccontextmanager
async def node(path, machines):
    async with trio.open_nursery() as nursery:
        address = await nursery.start(run, node_options(str(path), "tcp:127.0.0.1:0"), machines["server"])
        yield address
        nursery.cancel_scope.cancel()


def network(machines, name, role=m.CLIENT):
    return open_network(machines[name], Hello(PROTOCOL_VERSION, b"", role, name), caches_nothing())


def test_all_questions_of_a_session_are_tried():
    methods = {value for value in vars(m).values() if isinstance(value, Method)}
    named = {method for method in methods if "session" in method.request.__struct_fields__}
    assert named == set(OF_SESSION) | PUSHED | {m.EVICT}, "an operator may evict any session"


async def test_nobody_speaks_for_the_session_of_another(tmp_path, machines):
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1") as one,
        network(machines, "gpu-2") as two,
        open_session(one, [address], "gpu-1") as session,
    ):
        for method, question in OF_SESSION.items():
            with pytest.raises(NotAllowed, match=f"session {session.session} belongs to another client"):
                await two.call(address, method, question(session.session))
        end = m.Mutate(session.session, (command(m.Op.END_SESSION, m.EndSession(session.session)),))
        with pytest.raises(NotAllowed):
            await two.call(address, m.MUTATE, end)
        outside = m.Mutate(SessionId(0), end.commands)
        for peer in (one, two):
            with pytest.raises(NotAllowed, match="END_SESSION outside of a session is not for client"):
                await peer.call(address, m.MUTATE, outside)
        nobody = m.Mutate(SessionId(0), (command(m.Op.MKDIR, m.Mkdir(ROOT, ROOT_INODE, b"d", 0o755)),))
        with pytest.raises(NotAllowed, match="MKDIR outside of a session is not for client"):
            await one.call(address, m.MUTATE, nobody)
        made = await session.mutate(m.Op.MKDIR, m.Mkdir(ROOT, ROOT_INODE, b"mine", 0o755), m.Entry)
        assert made.inode.is_dir, "its owner goes on"


@pytest.mark.long
async def test_late_requests_on_a_replaced_connection_are_refused(tmp_path, machines):
    """After a cut, TCP still delivers what was queued on a connection that the client has closed since."""
    async with node(tmp_path, machines) as address, network(machines, "gpu-1") as new:
        for method, question in OF_SESSION.items():
            async with network(machines, "gpu-1") as old:
                await old.hello(address)
                await new.drop(address)
                async with open_session(new, [address], "gpu-1") as session:
                    await session.read(m.GETATTR, OF_SESSION[m.GETATTR](session.session))
                    with pytest.raises(PeerUnreachable):
                        await old.call(address, method, question(session.session))


async def test_the_next_leader_knows_whose_it_is(tmp_path, machines):
    nonce = b"n" * 16
    async with node(tmp_path, machines) as address, network(machines, "gpu-1") as one:
        opening = m.Mutate(
            SessionId(0), (command(m.Op.OPEN_SESSION, m.OpenSession(nonce, "one", "certificate gpu-2")),)
        )
        (outcome,) = (await one.call(address, m.MUTATE, opening)).body.outcomes
        session = msgspec.msgpack.decode(outcome.body, type=m.SessionOpened).session
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1") as one,
        network(machines, "gpu-2") as two,
    ):
        with pytest.raises(NotAllowed):
            await two.call(address, m.RENEW, m.Renew(session))
        await one.call(address, m.RENEW, m.Renew(session))
        # Who knows the nonce comes after a mount that was killed, perhaps with another certificate.
        await one.drop(address)
        await two.drop(address)
        await two.call(address, m.MUTATE, opening)
        await two.call(address, m.RENEW, m.Renew(session))
        with pytest.raises(NotAllowed):
            await one.call(address, m.RENEW, m.Renew(session))


async def test_an_operator_evicts_the_session_of_another(tmp_path, machines):
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1") as one,
        network(machines, "gpu-2", m.ADMIN) as operator,
        open_session(one, [address], "gpu-1") as session,
    ):
        evicted = session.session
        await operator.call(address, m.EVICT, m.EvictSession(evicted), timeout_ms=20_000)
        told = (await operator.call(address, m.STATUS, m.GetStatus())).body.sessions
        assert evicted not in [one.session for one in told]


# --- targets ---------------------------------------------------------------------------------------------------------
def registration(uuid, node):
    request = m.RegisterTarget(uuid, node, f"tcp:{node}:1", 1 << 30, owner="certificate gpu-2")
    return m.Mutate(SessionId(0), (command(m.Op.REGISTER_TARGET, request),))


async def register(network, address, uuid, node):
    (outcome,) = (await network.call(address, m.MUTATE, registration(uuid, node))).body.outcomes
    return msgspec.msgpack.decode(outcome.body, type=m.TargetRegistered).target


def beat(target):
    return m.Heartbeat("any", (m.TargetReport(target.id, target.epoch, 1 << 30, 0, 0),))


async def test_nobody_speaks_for_the_target_of_another(tmp_path, machines, monkeypatch):
    uuid = b"u" * 16
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1", m.CHUNKSERVER) as one,
        network(machines, "gpu-2", m.CHUNKSERVER) as two,
    ):
        mine = await register(one, address, uuid, "one")
        await one.call(address, m.HEARTBEAT, beat(mine))
        with pytest.raises(NotAllowed, match="target 1 was registered by one at tcp:one:1"):
            await two.call(address, m.HEARTBEAT, beat(mine))
        with pytest.raises(NotAllowed, match="target 1 is served by one at tcp:one:1: stop that server first"):
            await register(two, address, uuid, "two")
        again = await register(one, address, uuid, "one")
        assert (again.id, again.epoch) == (1, 2), "its own server may have been restarted"
        # The disk was brought to another machine: the old one is not heard of any more.
        monkeypatch.setattr("shoalfs.mds.redundancy.target_owners.TARGET_DOWN_MS", 50)
        await trio.sleep(0.1)
        moved = await register(two, address, uuid, "two")
        assert (moved.id, moved.epoch, moved.node) == (1, 3, "two")
        await two.call(address, m.HEARTBEAT, beat(moved))
        with pytest.raises(NotAllowed):
            await one.call(address, m.HEARTBEAT, beat(moved))
        (old,) = (await one.call(address, m.HEARTBEAT, beat(again))).body.orders
        assert not old.known, "the former server is told to register, which is refused"
        await two.call(address, m.HEARTBEAT, beat(moved))
        monkeypatch.undo()
        with pytest.raises(NotAllowed):
            await register(one, address, uuid, "one")


async def test_server_announces_only_its_own_return(tmp_path, machines):
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1", m.CHUNKSERVER) as one,
        network(machines, "gpu-2", m.CHUNKSERVER) as two,
    ):
        mine = await register(one, address, b"u" * 16, "one")
        request = m.without_session(m.Op.EXPECT_TARGET, m.ExpectTarget(mine.id, 1_000))
        with pytest.raises(PosixError, match="target 1 was registered by one"):
            await two.call(address, m.MUTATE, request)
        assert not (await one.call(address, m.MUTATE, request)).body.outcomes[0].code


async def test_a_reinstalled_server_does_not_wait_for_its_revoked_self(tmp_path, machines, monkeypatch):
    uuid, install, services = b"u" * 16, MdsService.install, []
    monkeypatch.setattr(MdsService, "install", lambda self, service: (services.append(service), install(self, service)))
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1", m.CHUNKSERVER) as before,
        network(machines, "gpu-2", m.CHUNKSERVER) as after,
    ):
        mine = await register(before, address, uuid, "one")
        await before.call(address, m.HEARTBEAT, beat(mine))
        services[0].revoke(frozenset({mine.owner}))
        assert (await register(after, address, uuid, "one")).epoch == 2


async def test_another_server_may_take_over_what_its_own_cannot_serve(tmp_path, machines):
    """As an object store that one of two machines cannot reach."""
    uuid = b"u" * 16
    async with (
        node(tmp_path, machines) as address,
        network(machines, "gpu-1", m.CHUNKSERVER) as one,
        network(machines, "gpu-2", m.CHUNKSERVER) as two,
    ):
        mine = await register(one, address, uuid, "one")
        failed = msgspec.structs.replace(beat(mine).targets[0], failed="the object store does not answer")
        await one.call(address, m.HEARTBEAT, m.Heartbeat("one", (failed,)))
        assert (await register(two, address, uuid, "two")).node == "two"
