"""EnrolmentService: signs the certificates of machines that join or renew, on a port that asks for no certificate.

Every metadata node has the authority's key and serves this, whether it leads or not. It changes the roster as an
operator's command does, through the leader. A certificate is handed out only after its record is committed.

Callers are unknown, so the port answers five methods, keeps few connections for a short time, and writes nothing to
the log for a caller without a token or a certificate.
"""

import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import NotAllowed, Overloaded, PeerUnreachable, ShoalError, UserError
from shoalfs.base.filesystems import Filesystem, Filesystems
from shoalfs.base.method import AnyMethod, Nothing
from shoalfs.base.metrics.families import Family
from shoalfs.mds.authority import admission
from shoalfs.mds.client import grants
from shoalfs.mds.client.enrolment import ANSWER_MS, enrolment_address, host_of
from shoalfs.mds.client.heard_members import heard_members
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.roster import RosterClient, open_roster, read_roster, single_error
from shoalfs.mds.messages import ADMIN
from shoalfs.mds.messages.grants import LIST_GRANTS, ListGrants
from shoalfs.mds.messages.roster import (
    ABOUT,
    DEPART,
    ENROL,
    READDRESS,
    RENEW_CERTIFICATE,
    About,
    Depart,
    Enrol,
    Enrolled,
    Machine,
    Proof,
    Readdress,
    Roster,
    Token,
)
from shoalfs.process import filesystem_config
from shoalfs.process.machine_files import MachineFiles
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import Connection, serve
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.session import Hello

log: Final = logging.getLogger("shoal.mds.authority")

_CONNECTIONS_MAX: Final = 256
_WAITING_MAX: Final = 256  # requests that wait for their turn at the roster
_SWEEP_S: Final = 1.0
_FURTHER_MS: Final = 3_000  # to find the leader of a further filesystem


class _Unmeasured(Service):
    """The metrics of connections are those of the node's own port."""

    def metrics(self) -> Iterator[Family]:
        yield from ()


class EnrolmentService:
    """Answers the requests of machines to join, to renew their certificates, and to leave.

    ``members`` gives the addresses of the metadata nodes; ``carriers`` reach them. Raises UserError if a file of the
    authority is missing or wrong.
    """

    def __init__(
        self, files: MachineFiles, hello: Hello, carriers: Carriers, members: Callable[[], tuple[str, ...]]
    ) -> None:
        self._files = files
        self._hello = replace(hello, takes_paths=False)
        self._carriers = carriers
        self._members = members
        self._listen = ""
        self._turn = trio.Lock()
        self._authority, self._key = files.read(files.ca), files.read(files.authority_key)
        try:
            own = signing.read(files.read(files.cert), self._authority)
            self._life_s = own.life_s  # all certificates of a cluster live equally long
            self._sign(own.holder, own.issued_s)
        except ValueError as error:
            raise UserError(f"{files.directory}: {error}: remove this machine, and join again") from error

    async def run(self, listen: str, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve beside the node at ``listen`` until cancelled. Raises UserError if the port is in use."""
        self._listen, service, files = listen, _Unmeasured(), self._files
        service.add(ABOUT, self._about)
        service.add(ENROL, self._enrol)
        service.add(RENEW_CERTIFICATE, self._renew)
        service.add(READDRESS, self._readdress)
        service.add(DEPART, self._depart)
        paths = TlsPaths(str(files.ca), str(files.cert), str(files.key), self._carriers.cipher_bits)
        contexts = TlsContexts(paths, allows_anonymous=True)
        async with trio.open_nursery() as nursery:
            await nursery.start(serve, Carriers(TcpCarrier(contexts)), enrolment_address(listen), service, self._hello)
            task_status.started()
            nursery.start_soon(_close_lingering, service)
            while True:
                heard_members().note(self._nodes())  # or this process would dial itself to ask for them
                await next_period(_SWEEP_S)

    async def _about(self, call: Call, request: Nothing, payload: memoryview) -> About:
        return About(self._authority, int(time.time()), self._nodes())

    async def _enrol(self, call: Call, request: Enrol, payload: memoryview) -> Enrolled:
        key_id = _proved_key(request.public_key, ENROL, request.signature)

        def admit(roster: Roster) -> tuple[str, Machine]:
            return admission.admit(roster, request.secret, request.name, request.address, key_id)

        async with self._roster(admit) as client:
            roster = await client.read()
            ident, machine = admit(roster)
            listing = (await client.session.read(LIST_GRANTS, ListGrants(machine.name, 1))).body
            if machine.name in listing.names or (
                machine.role == "client"
                and not admission.owns_name(roster, request.secret, machine)
                and await self._has_further_grants(roster, machine.name, must_know=listing.is_enforced)
            ):
                admission.check_granted_name(roster, request.secret, machine)
            now_s = int(time.time())
            machine = admission.until(machine, now_s + self._life_s)
            if ident in roster.machines:
                await client.put(ident, machine)
            else:
                await _record_new(client, ident, machine)
            await client.remove(Token, ident)
        log.info("%s joins as %s, with token %s", machine.name, machine.role, ident)
        certificate = self._sign(_holder(machine, request.public_key), now_s)
        return Enrolled(certificate, self._key if machine.role == "metadata" else b"", self._carriers.cipher_bits)

    async def _has_further_grants(self, roster: Roster, name: str, *, must_know: bool) -> bool:
        """Whether a name has grants in a further filesystem.

        Raises NotAllowed if one does not answer and ``must_know``. Otherwise a client without grants has all files.
        """
        hosts = {one.name: one.address for one in roster.members.values() if one.role == "metadata"}
        stored = Filesystems(records=tuple(roster.filesystems.values()), hosts=hosts)
        table, answers = filesystem_config.known(self._files).updated(stored), dict[str, bool]()

        async def ask(record: Filesystem) -> None:
            hello = Hello(cluster_id=bytes.fromhex(record.id), role=ADMIN, name=f"authority of {self._hello.name}")
            with suppress(ShoalError, UserError), single_error():
                async with open_network(self._carriers, hello) as network:
                    leader = LeaderFinder(network, filesystem_config.nodes_of(table, record), _FURTHER_MS)
                    answers[record.name] = await grants.grants_of(leader, name) is not None

        async with trio.open_nursery() as nursery:
            for filesystem in table.ready:
                nursery.start_soon(ask, table.further[filesystem])
        if must_know and (silent := [one for one in table.ready if one not in answers]):
            raise NotAllowed(
                f"the filesystem {silent[0]} does not answer whether {name} has grants: start it, or use a token from "
                f"`shoal cluster token create client --name {name}`"
            )
        return any(answers.values())

    async def _renew(self, call: Call, request: Proof, payload: memoryview) -> Enrolled:
        certified, public_key = self._proved(request, RENEW_CERTIFICATE)
        async with self._roster(lambda roster: admission.renewed(roster, certified)) as client:
            ident, machine = admission.renewed(await client.tidy(), certified)
            now_s = int(time.time())
            await client.put(ident, admission.until(machine, now_s + self._life_s))
        log.info("the certificate of %s is renewed", machine.name)
        return Enrolled(self._sign(_holder(machine, public_key), now_s))

    async def _readdress(self, call: Call, request: Readdress, payload: memoryview) -> Enrolled:
        certified, public_key = self._proved(request.proof, READDRESS)
        async with self._roster(lambda roster: admission.readdressed(roster, certified, request.address)) as client:
            roster, now_s = await client.read(), int(time.time())
            ident, machine = admission.readdressed(roster, certified, request.address)
            await client.put(ident, admission.until(machine, now_s + self._life_s))
            try:  # another node may give the address away at the same time
                admission.check_unique(await client.read(), machine)
            except NotAllowed:
                await client.put(*admission.renewed(roster, certified))
                raise
        log.info("the address of %s is now %s", machine.name, machine.address)
        return Enrolled(self._sign(_holder(machine, public_key), now_s))

    async def _depart(self, call: Call, request: Depart, payload: memoryview) -> Nothing:
        certified, _ = self._proved(request.proof, DEPART)
        async with self._roster(lambda roster: None) as client:
            roster = await client.read()
            known = admission.record_of(roster, certified.key_id)
            if known is None or certified.key_id in roster.revocations or len(roster.members) == 1:
                return Nothing()  # it is out already, or the cluster ends with it
            storing = {target.node for target in client.session.map.targets}
            voting = set(map(host_of, self._members()))
            if Filesystems(records=tuple(roster.filesystems.values())).nodes_on(known[1].name):
                voting.add(known[1].address)
            admission.check_departure(known[1], storing, voting)
            if not request.is_trial:
                await client.revoke(known[1])
                log.info("%s has left", certified.name)
        return Nothing()

    def _proved(self, proof: Proof, method: AnyMethod) -> tuple[Machine, bytes]:
        """What the certificate says, and its public key. Raises NotAllowed."""
        try:
            found = signing.read(proof.certificate, self._authority)
        except ValueError as error:
            raise NotAllowed(f"the certificate is refused: {error}") from error
        holder = found.holder
        key_id = _proved_key(holder.public_key, method, proof.signature)
        return Machine(holder.name, key_id, holder.role, holder.address, found.ends_s), holder.public_key

    def _sign(self, holder: signing.Holder, now_s: int) -> bytes:
        return signing.issue(self._authority, self._key, holder, now_s, self._life_s)

    def _nodes(self) -> tuple[str, ...]:
        """Return the addresses of all metadata nodes: this one's too, even while it replays entries from before it
        joined.
        """
        return tuple(dict.fromkeys((*self._members(), self._listen)))

    @asynccontextmanager
    async def _roster(self, check: Callable[[Roster], object]) -> AsyncIterator[RosterClient]:
        """One request at a time gets a session, if ``check`` raises nothing. Raises ShoalError."""
        if self._turn.statistics().tasks_waiting >= _WAITING_MAX:
            raise Overloaded("too many machines enrol at once")
        where = (self._carriers, self._nodes(), self._hello.cluster_id, f"authority of {self._hello.name}")

        async def read() -> Roster:
            try:
                return await read_roster(*where)
            except NotAllowed as error:  # no verdict on the caller, who asks the next node
                raise PeerUnreachable(f"{self._listen} is refused by the other metadata nodes: {error}") from error

        async with self._turn:
            check(await read())
            try:
                async with open_roster(*where) as client:
                    yield client
            except NotAllowed:
                await read()  # this node may have been revoked meanwhile
                raise


async def _record_new(client: RosterClient, ident: str, machine: Machine) -> None:
    """Another node may admit a machine with the same token, name or address at the same time. Raises NotAllowed."""
    if not await client.put(ident, machine, is_new=True):
        raise NotAllowed(f"token {ident} was used at the same time: repeat the command")
    try:
        admission.check_unique(await client.read(), machine)
    except NotAllowed:
        await client.remove(Machine, ident)
        raise


def _proved_key(public_key: bytes, method: AnyMethod, signature: bytes) -> str:
    """The id of the key. Raises NotAllowed unless the caller has its private part."""
    try:
        signing.check_signature(public_key, method.name.encode(), signature)
    except ValueError as error:
        raise NotAllowed(f"the key is refused: {error}") from error
    return signing.key_id(public_key)


def _holder(machine: Machine, public_key: bytes) -> signing.Holder:
    return signing.Holder(machine.name, machine.role, machine.address, public_key)


async def _close_lingering(service: Service) -> None:
    since: dict[Connection, float] = {}  # the oldest first
    while True:
        await next_period(_SWEEP_S)
        now = trio.current_time()
        since = {one: since.get(one, now) for one in sorted(service.accepted, key=lambda one: one.number)}
        for position, (connection, began) in enumerate(since.items()):
            if position < len(since) - _CONNECTIONS_MAX or now - began > ANSWER_MS / 1000:
                connection.close("this port does not keep connections open")
