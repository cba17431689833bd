"""Reports certificates that expire soon, those of servers that are rejected, and clocks that differ."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import NotAllowed, ShoalError, UserError
from shoalfs.cli.reports import connections
from shoalfs.cli.reports.connections import Server
from shoalfs.host.connection import Reach, own_name
from shoalfs.mds.client.roster import read_roster
from shoalfs.mds.messages import MdsStatus
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers.addresses import Carriers

_BY_HAND: Final = "replace the certificate and key files with renewed ones: running processes reload them"
_SOON: Final = timedelta(days=30)
_CHECK_S: Final = 2.0


class CertificateReport(NamedTuple):
    """Sentences on the certificates of servers: those that are rejected, and those that expire soon."""

    refused: tuple[str, ...] = ()
    ending: tuple[str, ...] = ()


def how_to_renew(machine: MachineFiles | None) -> str:
    """Return the advice on renewing a certificate. ``machine`` is None unless the cluster has its own authority."""
    return _BY_HAND if machine is None else "run `shoal cluster cert renew`"


def ends_soon(ends: datetime | None, now: datetime) -> str:
    """ "expires on 2027-01-12, in 12 days"; empty if that is far away, or there is no certificate."""
    if ends is None or ends - now > _SOON:
        return ""
    return f"expires on {ends:%Y-%m-%d}, in {max(0, (ends - now).days)} days"


def check_all(reach: Reach, found: MdsStatus) -> CertificateReport:
    """Check the servers that serve other machines, whether they are up or not; in a cluster with its own authority, all
    machines. Raises ShoalError."""
    if not reach.tls.ca:
        return CertificateReport()
    if reach.machine is None:
        return trio.run(check_servers, reach.carriers(), servers(found))
    remedy = "on that machine, `shoal doctor` shows the cause"
    refused = trio.run(check_servers, reach.carriers(), servers(found), remedy).refused
    if reach.filesystem:  # the first has the roster, and its nodes date the certificates
        return CertificateReport(refused)
    return CertificateReport(refused + trio.run(_clocks_off, reach.machine, found), trio.run(_ending_in_roster, reach))


async def _ending_in_roster(reach: Reach) -> tuple[str, ...]:
    roster = await read_roster(reach.carriers(), reach.mds, reach.cluster_id, own_name())
    now, lines = datetime.fromtimestamp(roster.now_s, UTC), []
    for machine in sorted(roster.members.values(), key=lambda machine: (machine.ends_s, machine.name)):
        if soon := ends_soon(datetime.fromtimestamp(machine.ends_s, UTC), now):
            lines.append(
                f"the certificate of {machine.name} {soon}: on that machine, {how_to_renew(reach.machine)}; if the "
                f"machine no longer exists, `shoal cluster remove {machine.name}`"
            )
    return tuple(lines)


async def _clocks_off(machine: MachineFiles, found: MdsStatus) -> tuple[str, ...]:
    """Warnings about the clocks of metadata nodes, which date the certificates."""
    from shoalfs.mds.client.enrolment import ask_about
    from shoalfs.transport.carriers.signing import fingerprint

    own, lines = fingerprint(machine.read(machine.ca)), []

    async def one(address: str) -> None:
        try:
            await ask_about([address], own, machine.known_hosts())
        except UserError as error:
            lines.append(str(error))
        except ShoalError:
            return  # other lines show whether the node is up

    with trio.move_on_after(_CHECK_S):
        async with trio.open_nursery() as nursery:
            for _, address in found.raft.members:
                nursery.start_soon(one, address)
    return tuple(sorted(lines))


def servers(found: MdsStatus) -> list[Server]:
    """The servers that present a certificate to their clients, each once, whether they are up or not."""
    return [server for server in connections.servers(found) if server.address.startswith("tcp:")]


async def check_servers(carriers: Carriers, asked: Sequence[Server], remedy: str = _BY_HAND) -> CertificateReport:
    """Check the certificate of each server. Those that do not respond are skipped."""
    refused: dict[str, str] = {}
    ending: dict[str, str] = {}

    async def one(server: Server) -> None:
        try:
            link = await carriers.dial(server.address)
            try:
                await link.handshake()
                soon = ends_soon(link.info.peer_until, datetime.now(UTC))
            finally:
                link.close()
        except NotAllowed as error:
            refused[server.name] = f"{server.name} is refused for its certificate ({error}): {remedy}"
        except ShoalError:
            return  # other lines show whether the server is up
        else:
            if soon:
                ending[server.name] = f"the certificate of {server.name} {soon}: {remedy}"

    with trio.move_on_after(_CHECK_S):
        async with trio.open_nursery() as nursery:
            for server in asked:
                nursery.start_soon(one, server)
    return CertificateReport(
        tuple(refused[name] for name in sorted(refused)), tuple(ending[name] for name in sorted(ending))
    )
