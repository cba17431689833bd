"""A metadata node with the cluster's authority, on loopback: whom it signs for, and what their certificates allow."""

import errno
import itertools
import os
import random
import time
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import pytest
import trio

from harness.daemons.scraping import own_host
from harness.in_process.memory_store import MemoryStore
from harness.in_process.node_options import node_options
from shoalfs.base.certificate import machine_peer
from shoalfs.base.errors import Declined, NotAllowed, PeerUnreachable, PosixError
from shoalfs.base.filesystems import Filesystem, Stage
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds import server
from shoalfs.mds.authority import enrolment_service
from shoalfs.mds.authority.enrolment_service import _record_new
from shoalfs.mds.client import enrolment, grants, renewal
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.machine_upkeep import follow_revocations, with_upkeep
from shoalfs.mds.client.roster import open_roster, single_error
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.mds.messages import roster as r
from shoalfs.mds.messages.readers import READER_LOOKUP, ReaderLookup
from shoalfs.mds.model.access import roster as stored_roster
from shoalfs.mds.store import keys
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths, WithoutCertificate
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

LIFE_S = 3_600
CLUSTER = bytes(range(16))
ROOT = m.ROOT_CREDENTIALS
_ports = itertools.count(17_400, 4)


def paths(files):
    return TlsPaths(str(files.ca), str(files.cert), str(files.key))


class Founded:
    def __init__(self, root, founder_age_s=0):
        self.root = root
        self.node = f"tcp:{own_host()}:{next(_ports)}"
        self.key = signing.new_key()
        self.authority = signing.new_authority(self.key, "shoal", CLUSTER.hex(), int(time.time()))
        self.founder = self.machine("a")
        self.founder.write(self.founder.authority_key, self.key)
        self.certify(self.founder, "metadata", own_host(), founder_age_s)

    def machine(self, name):
        files = MachineFiles(self.root / name)
        files.directory.mkdir()
        files.write(files.ca, self.authority)
        files.write(files.key, signing.new_key())
        files.write_lines(files.nodes, [self.node])
        return files

    def certify(self, files, role, address="", age_s=0):
        """Without the roster."""
        holder = signing.Holder(files.directory.name, role, address, signing.public_of(files.read(files.key)))
        files.write(files.cert, signing.issue(self.authority, self.key, holder, int(time.time()) - age_s, LIFE_S))

    @asynccontextmanager
    async def running(self):
        options = node_options(str(self.root / "mds"), self.node, cluster_id=CLUSTER, machine=self.founder)
        run = partial(server.run, options, Carriers.standard(paths(self.founder)))
        with single_error():
            async with trio.open_nursery() as nursery:
                await nursery.start(with_upkeep(run, self.founder))
                async with open_roster(Carriers.standard(paths(self.founder)), [self.node], CLUSTER, "test") as roster:
                    self.roster = roster
                    yield self
                nursery.cancel_scope.cancel()

    async def token(self, role, life_s=600, name=""):
        secret = os.urandom(r.SECRET_BYTES)
        digest = r.digest_of(secret, name)
        await self.roster.put(r.token_id(digest), r.Token(digest, role, int(time.time()) + life_s))
        return secret

    async def enrol(self, files, secret, address="storage.test"):
        name, key = files.directory.name, files.read(files.key)
        enrolled = await enrolment.enrol([self.node], self.authority, secret, name, address, key)
        files.write(files.cert, enrolled.certificate)
        return enrolled

    async def joined(self, name, role):
        files = self.machine(name)
        await self.enrol(files, await self.token(role), f"{name}.test")
        return files

    @asynccontextmanager
    async def network(self, files, role=m.CLIENT):
        with single_error():
            async with open_network(Carriers.standard(paths(files)), Hello(role=role), caches_nothing()) as network:
                yield network

    async def accepts(self, files, role=m.CLIENT):
        try:
            async with self.network(files, role) as network:
                await network.hello(self.node)
        except NotAllowed:
            return False
        return True


async def until(condition):
    with trio.fail_after(60):
        while not await condition():
            await trio.sleep(0.05)


@pytest.mark.parametrize(
    ("role", "allowed"),
    [
        ("client", {"client"}),
        ("storage", {"client", "chunkserver"}),
        ("operator", {"client", "admin"}),
        ("metadata", {"client", "chunkserver", "admin", "mds"}),
    ],
)
async def test_token_gives_the_rights_of_its_role_and_no_others(tmp_path, role, allowed):
    async with Founded(tmp_path).running() as cluster:
        files = cluster.machine("b")
        enrolled = await cluster.enrol(files, await cluster.token(role))
        assert bool(enrolled.authority_key) is (role == "metadata")
        hellos = (m.CLIENT, m.CHUNKSERVER, m.ADMIN, m.MDS)
        assert {hello for hello in hellos if await cluster.accepts(files, hello)} == allowed


async def test_root_of_a_client_cannot_change_the_roster_and_its_other_changes_go_through(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        files = await cluster.joined("b", "client")
        before = (await cluster.roster.read()).machines
        (ident,) = before
        own = r.ROSTER_PREFIX + b"m" + ident.encode()
        forged = msgspec.msgpack.encode(msgspec.structs.replace(before[ident], role="metadata"))
        async with cluster.network(files) as network, open_session(network, [cluster.node], "b") as session:
            changes = [m.SetXattr(ROOT, ROOT_INODE, own, forged), m.SetXattr(ROOT, ROOT_INODE, b"trusted.own", b"")]
            ((refused, _), (done, _)), _ = await session.change(m.Op.SETXATTR, changes, m.Entry)
            assert (refused.errno, type(done)) == (errno.EPERM, m.Entry)
            with pytest.raises(PosixError):
                await session.mutate(m.Op.REMOVEXATTR, m.RemoveXattr(ROOT, ROOT_INODE, own), m.Entry)
            assert (await session.read(m.LISTXATTR, m.ListXattr(ROOT, ROOT_INODE))).body.names == (b"trusted.own",)
        assert (await cluster.roster.read()).machines == before


async def test_token_is_for_one_key_which_may_repeat_its_request(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        secret, first, second = await cluster.token("client"), cluster.machine("b"), cluster.machine("c")
        await cluster.enrol(first, secret)
        with pytest.raises(NotAllowed, match="was used by b"):
            await cluster.enrol(second, secret)
        await cluster.enrol(first, secret)
        with pytest.raises(NotAllowed, match="has expired"):
            await cluster.enrol(second, await cluster.token("client", life_s=-1))


async def test_unknown_token_is_refused_without_an_entry_in_the_log(tmp_path):
    async def commands():
        return (await cluster.roster.session.read(m.STATUS, m.GetStatus())).body.counters["mutations"]

    async with Founded(tmp_path).running() as cluster:
        before = await commands()
        with pytest.raises(NotAllowed, match="has expired, or was revoked"):
            await cluster.enrol(cluster.machine("b"), bytes(r.SECRET_BYTES))
        assert await commands() == before


async def test_of_two_nodes_that_admit_at_once_one_is_refused(tmp_path):
    """Both have read the roster before either writes."""
    async with Founded(tmp_path).running() as cluster:
        machine = r.Machine("b", "key-1", "client", "", 0)
        await _record_new(cluster.roster, "token-1", machine)
        with pytest.raises(NotAllowed, match="used at the same time"):
            await _record_new(cluster.roster, "token-1", r.Machine("c", "key-2", "client", "", 0))
        with pytest.raises(NotAllowed, match="the name b is taken"):
            await _record_new(cluster.roster, "token-2", r.Machine("b", "key-2", "client", "", 0))
        assert (await cluster.roster.read()).machines == {"token-1": machine}


async def test_address_of_another_server_is_refused_and_the_token_stays_good(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        await renewal.renew(cluster.founder)
        secret, files = await cluster.token("storage"), cluster.machine("b")
        for address, why in ((own_host(), "is the address of a"), ("*.test", "expected the IP"), ("::", "expected")):
            with pytest.raises(NotAllowed, match=why):
                await cluster.enrol(files, secret, address)
        await cluster.enrol(files, secret, "B.test")
        assert renewal.own_certificate(files).holder.address == "b.test"


@pytest.mark.long
async def test_only_a_server_moves_and_only_to_a_free_address(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        await renewal.renew(cluster.founder)
        server, client = await cluster.joined("b", "storage"), await cluster.joined("c", "client")
        refused = (server, own_host(), "address of a"), (server, "*.test", "expected"), (client, "x.test", "servers")
        for files, address, why in refused:
            with pytest.raises(NotAllowed, match=why):
                await enrolment.ask_readdress(files, address)
        server.write(server.cert, await enrolment.ask_readdress(server, "new.test"))
        assert renewal.own_certificate(server).holder.address == "new.test"
        assert (await renewal.renew(server)).holder.address == "new.test"


async def test_member_that_joins_again_gets_more_rights_and_stays_the_same_holder(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        files = await cluster.joined("b", "storage")
        before = renewal.own_certificate(files).holder
        with pytest.raises(NotAllowed, match="has joined as storage already"):
            await cluster.enrol(files, await cluster.token("client"))
        await cluster.enrol(files, await cluster.token("metadata"), "elsewhere.test")
        after = (await renewal.renew(files)).holder
        assert (after.role, after.key_id, after.address) == ("metadata", before.key_id, before.address)
        assert [machine.role for machine in (await cluster.roster.read()).machines.values()] == ["metadata"]


async def test_a_revoked_node_leaves_requests_to_the_next_one(tmp_path, monkeypatch):
    """A metadata node that was removed runs until its machine has left."""
    async with Founded(tmp_path).running() as cluster:
        files, read = await cluster.joined("b", "client"), enrolment_service.read_roster
        await cluster.joined("c", "client")  # the last machine is not revoked

        async def refused_once(*_):
            monkeypatch.setattr(enrolment_service, "read_roster", read)
            raise NotAllowed("certificate a was revoked")

        monkeypatch.setattr(enrolment_service, "read_roster", refused_once)
        files.write_lines(files.nodes, [cluster.node] * 2)
        await enrolment.depart(files, is_trial=False)
        assert (await cluster.roster.read()).revocations


@pytest.mark.long
async def test_revoked_machine_gets_nothing_more_from_the_readers(tmp_path):
    async def is_served(network):
        request = ReaderLookup(0, ROOT_INODE, b"name", False)
        try:
            await network.for_reads.call(cluster.node, READER_LOOKUP, request, timeout_ms=60_000)
        except Declined:  # until the node leads
            return False
        return True

    async with Founded(tmp_path).running() as cluster:
        files, others = await cluster.joined("b", "client"), await cluster.joined("c", "client")
        async with cluster.network(files) as revoked, cluster.network(others) as other:
            await until(partial(is_served, revoked))
            await enrolment.depart(files, is_trial=False)
            with trio.fail_after(60):
                await revoked.for_reads.wait_broken(cluster.node)
            await until(partial(is_served, other))
        async with cluster.network(files) as again:
            with pytest.raises(NotAllowed, match="was revoked"):
                await is_served(again)


@pytest.mark.long
async def test_revoked_machine_loses_its_connection_and_renews_nothing(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        files, other = await cluster.joined("b", "client"), await cluster.joined("c", "client")
        async with cluster.network(files) as network:
            await network.hello(cluster.node)
            await enrolment.depart(files, is_trial=True)
            assert not (await cluster.roster.read()).revocations
            await enrolment.depart(files, is_trial=False)
            with trio.fail_after(60):
                await network.wait_broken(cluster.node)
        assert [await cluster.accepts(one) for one in (files, other)] == [False, True]
        with pytest.raises(NotAllowed, match="was revoked"):
            await renewal.renew(files)
        with pytest.raises(NotAllowed, match="was revoked"):
            await cluster.enrol(files, await cluster.token("client"))


async def test_chunkserver_knows_revocations_after_a_restart_without_a_leader(tmp_path):
    async def follow(cluster, files, is_known):
        service = Service()
        async with cluster.network(files, m.CHUNKSERVER) as network, trio.open_nursery() as nursery:
            await nursery.start(follow_revocations, files, LeaderFinder(network, [cluster.node]), service, trio.Event())
            await until(is_known)
            nursery.cancel_scope.cancel()
        return service.revoked

    async with Founded(tmp_path).running() as cluster:
        storage = await cluster.joined("b", "storage")
        await cluster.roster.revoke(r.Machine("gone", "key", "client", "", 0))
        await follow(cluster, storage, trio.Path(storage.revoked).exists)
    assert await follow(cluster, storage, trio.Path(storage.revoked).exists) == {machine_peer("gone", "key")}


async def test_ended_certificate_is_renewed_for_a_member_only(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        member, unknown = await cluster.joined("b", "client"), cluster.machine("c")
        for files in (member, unknown):
            cluster.certify(files, "client", age_s=2 * LIFE_S)
        assert (await renewal.renew(member)).ends_s > time.time()
        with pytest.raises(NotAllowed, match="not in the roster"):
            await renewal.renew(unknown)


@pytest.mark.long
async def test_cluster_that_was_off_until_its_certificates_ended_starts_and_renews_them(tmp_path):
    async with Founded(tmp_path, founder_age_s=2 * LIFE_S).running() as cluster:

        async def is_recorded():
            return any(one.ends_s > time.time() + LIFE_S / 2 for one in (await cluster.roster.read()).members.values())

        await until(is_recorded)


@pytest.mark.long
async def test_open_port_wants_proof_of_the_key_and_serves_no_operator(tmp_path):
    chance = random.Random(34)
    (tmp_path / "other").mkdir()
    foreign = Founded(tmp_path / "other").founder
    async with Founded(tmp_path).running() as cluster:
        member, port = await cluster.joined("b", "client"), enrolment.enrolment_address(cluster.node)
        key, certificate, secret = member.read(member.key), member.read(member.cert), await cluster.token("metadata")
        good = signing.sign(key, r.RENEW_CERTIFICATE.name.encode())
        wrong = [
            (r.DEPART, r.Depart(r.Proof(certificate, good), False)),
            (r.RENEW_CERTIFICATE, r.Proof(cluster.founder.read(cluster.founder.cert), good)),
            (r.RENEW_CERTIFICATE, r.Proof(cluster.authority, good)),
            (r.RENEW_CERTIFICATE, enrolment._proof(foreign, r.RENEW_CERTIFICATE)),
            (r.ENROL, r.Enrol(secret, "c", "c.test", signing.public_of(key), good)),
        ]
        for _ in range(300):
            wrong.append((r.RENEW_CERTIFICATE, r.Proof(damaged(certificate, chance), b"")))
            wrong.append((r.ENROL, r.Enrol(secret, "c", "c.test", damaged(signing.public_of(key), chance), good)))
        carriers = Carriers(TcpCarrier(WithoutCertificate(cluster.authority)))
        async with open_network(carriers, Hello(role=m.CLIENT)) as network:
            for method, request in wrong:
                with pytest.raises(NotAllowed):
                    await network.call(port, method, request)
        async with open_network(carriers, Hello(role=m.ADMIN)) as network:
            with pytest.raises(NotAllowed):
                await network.hello(port)


def damaged(pem, chance):
    changed = bytearray(pem)
    changed[chance.randrange(len(pem))] = chance.choice(b"ABCDEFGHabcdefgh0123+/")
    return bytes(changed)


@pytest.mark.parametrize("says", [m.MDS, m.CHUNKSERVER])
async def test_secret_goes_to_no_machine_but_a_metadata_node(tmp_path, says):
    cluster, heard, service = Founded(tmp_path), [], Service()
    storage = cluster.machine("b")
    cluster.certify(storage, "storage", own_host())

    async def enrol(call, request, payload):
        heard.append(request)
        return r.Enrolled(b"")

    service.add(r.ENROL, enrol)
    carriers = Carriers(TcpCarrier(TlsContexts(paths(storage), allows_anonymous=True)))
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, carriers, enrolment.enrolment_address(cluster.node), service, Hello(role=says))
        with pytest.raises(PeerUnreachable):
            await cluster.enrol(cluster.machine("c"), b"secret")
        nursery.cancel_scope.cancel()
    assert not heard


async def test_name_of_a_machine_does_not_pass_for_an_address(tmp_path):
    cluster = Founded(tmp_path)
    storage = cluster.machine("localhost")
    cluster.certify(storage, "storage", "10.0.0.2")
    async with trio.open_nursery() as nursery:
        hello = Hello(role=m.CHUNKSERVER)
        address = await nursery.start(serve, Carriers.standard(paths(storage)), "tcp:127.0.0.1:0", Service(), hello)
        with pytest.raises(NotAllowed, match="Hostname mismatch"):
            async with cluster.network(cluster.founder) as network:
                await network.hello(address.replace("127.0.0.1", "localhost"))
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_roster_that_is_full_says_so_and_still_takes_revocations(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_roster, "ROSTER_BYTES_MAX", 80_000)

    def machine(number):
        return r.Machine(f"gpu-node-{number:04}", f"{number:024x}", "client", "", int(time.time()))

    async def add(number):
        await cluster.roster.put(f"{number:016x}", machine(number))

    async with Founded(tmp_path).running() as cluster:
        async with trio.open_nursery() as nursery:
            for number in range(800):
                nursery.start_soon(add, number)
        with pytest.raises(PosixError, match="the roster has no room"):
            for number in range(800, 1_000):
                await add(number)
        for number in range(5):
            await cluster.roster.revoke(machine(number))
        assert len((await cluster.roster.read()).members) >= 795


async def test_client_that_fills_the_roots_attributes_blocks_no_join_and_no_revocation(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        first = await cluster.joined("first", "client")
        async with cluster.network(first) as network, open_session(network, [cluster.node], "test") as session:
            for size_bytes in (60_000, 2_000, 100, 0):
                with pytest.raises(PosixError) as refused:
                    for number in range(100):
                        junk = m.SetXattr(ROOT, ROOT_INODE, b"user.%d.%d" % (size_bytes, number), bytes(size_bytes))
                        await session.mutate(m.Op.SETXATTR, junk, m.Entry)
                assert refused.value.errno == errno.ENOSPC
        await cluster.joined("second", "client")
        members = {one.name: one for one in (await cluster.roster.read()).members.values()}
        await cluster.roster.revoke(members["first"])
        names = {one.name for one in (await cluster.roster.read()).members.values()}
        assert "second" in names
        assert "first" not in names


def test_obsolete_records_are_those_that_decide_nothing():
    def machine(key_id, ends_s, role="client"):
        return r.Machine(key_id, key_id, role, "", ends_s)

    roster = r.Roster(
        100,
        tokens={
            "open": r.Token(b"", "client", 101),
            "old": r.Token(b"", "client", 100),
            "1": r.Token(b"", "client", 200),
        },
        machines={
            "1": machine("superseded", 300),
            "2": machine("superseded", 200, "storage"),
            "3": machine("ended", 50),
            "4": machine("revoked", 100),
            "5": machine("revoked-and-ended", 99),
        },
        revocations={"revoked": r.Revocation("x"), "revoked-and-ended": r.Revocation("y")},
    )
    assert roster.obsolete() == [
        (r.Token, "old"),
        (r.Token, "1"),
        (r.Machine, "1"),
        (r.Machine, "5"),
        (r.Revocation, "revoked-and-ended"),
    ]


def test_records_that_clusters_have_stored_are_read():
    stored = {
        b"trusted.shoal-roster.t01": bytes.fromhex("93c4020102a6636c69656e7407"),
        b"trusted.shoal-roster.m02": bytes.fromhex("95a162a16ba773746f72616765a16808"),
        b"trusted.shoal-roster.rk": bytes.fromhex("91a162"),
        b"trusted.shoal-roster.f1": b"\x99\x01\xa2kv\xd9 " + b"ab" * 16 + bytes.fromhex("91a161cd1cfc19030101"),
    }
    with MemoryStore().write() as txn:
        for name, value in stored.items():
            txn.put(keys.xattr(ROOT_INODE, name), value)
        assert [stored_roster.records_of(txn, kind) for kind in r.KINDS] == [
            {"01": r.Token(b"\1\2", "client", 7)},
            {"02": r.Machine("b", "k", "storage", "h", 8)},
            {"k": r.Revocation("b")},
            {"1": Filesystem(1, "kv", "ab" * 16, ("a",), 7420, 25, 3, Stage.READY, 1)},
        ]


async def test_only_a_machine_that_has_joined_as_client_gets_grants(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        await cluster.joined("disks", "storage")
        client = await cluster.joined("train", "client")
        async with cluster.network(cluster.founder, m.ADMIN) as network:
            leader = LeaderFinder(network, [cluster.node], 30_000)
            with pytest.raises(PosixError, match="no grant would bind it"):
                await grants.allow(leader, "disks", b"/")
            await grants.allow(leader, "train", b"/", read_only=True)
        async with cluster.network(client) as network, open_session(network, [cluster.node], "test") as session:
            with pytest.raises(PosixError, match="read-only"):
                await session.mutate(m.Op.MKDIR, m.Mkdir(ROOT, ROOT_INODE, b"new", 0o755), m.Entry)


async def test_token_for_a_name_gives_no_other_and_a_name_with_grants_needs_one(tmp_path):
    async with Founded(tmp_path).running() as cluster:
        async with cluster.network(cluster.founder, m.ADMIN) as network:
            await grants.allow(LeaderFinder(network, [cluster.node], 30_000), "guest", b"/", read_only=True)
        named, unnamed = await cluster.token("client", name="guest"), await cluster.token("client")
        guest, other = cluster.machine("guest"), cluster.machine("other")
        for secret in (named, named + b"guest", r.digest_of(named) + b"guest"):
            with pytest.raises(NotAllowed, match="is for another name"):
                await cluster.enrol(other, secret)
        with pytest.raises(NotAllowed, match="token create client --name guest"):
            await cluster.enrol(guest, unnamed)
        await cluster.enrol(guest, named)
        await cluster.enrol(guest, named)  # a join can be repeated
        await cluster.enrol(other, unnamed)
        assert sorted(one.name for one in (await cluster.roster.read()).members.values()) == ["guest", "other"]
