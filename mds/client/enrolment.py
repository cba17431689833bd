"""A machine's requests to the cluster's authority, for which it needs no valid certificate.

A machine that joins knows the authority by its fingerprint only. It fetches the authority's certificate from an
unproved server and compares it. All else goes to a server that this authority has certified as a metadata node.
"""

import time
from collections.abc import Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import DeadlineExceeded, NotAllowed, Overloaded, PeerUnreachable, UserError
from shoalfs.base.limits import DIAL_TIMEOUT_MS
from shoalfs.base.method import AnyMethod, Method, Nothing
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages import CLIENT, MDS
from shoalfs.mds.messages.roster import (
    ABOUT,
    DEPART,
    ENROL,
    ENROL_PORT_OFFSET,
    READDRESS,
    RENEW_CERTIFICATE,
    About,
    Depart,
    Enrol,
    Enrolled,
    Proof,
    Readdress,
)
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.known_hosts import KnownHosts
from shoalfs.transport.carriers.tcp import TcpCarrier, address_of, host_and_port
from shoalfs.transport.carriers.tls import WithoutCertificate
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

ANSWER_MS: Final = 30_000


def host_of(node: str) -> str:
    """The host in the address of a metadata node; empty for a Unix socket."""
    return host_and_port(node.removeprefix("tcp:"))[0] if node.startswith("tcp:") else ""


def enrolment_address(node: str) -> str:
    """Where the metadata node with this address enrols machines. Raises UserError."""
    host, port = host_and_port(node.removeprefix("tcp:"))
    return address_of(host, port + ENROL_PORT_OFFSET)


async def ask_about(nodes: Sequence[str], fingerprint: bytes, known: KnownHosts | None = None) -> About:
    """The authority with this fingerprint; the rest of the answer is not proved. Raises UserError if there is another
    one, or if the clocks differ too much for TLS; PeerUnreachable."""
    node, about = await _ask(nodes, None, ABOUT, Nothing(), known and KnownHosts(dict(known.by_first)))
    if signing.fingerprint(about.authority) != fingerprint:
        raise UserError(f"{node} is of another cluster than this token or machine: make a token on that cluster")
    ahead_s = int(time.time()) - about.now_s
    if abs(ahead_s) > signing.CLOCK_SKEW_S_MAX:
        raise UserError(
            f"the clock of this machine is {abs(ahead_s)} s {'ahead of' if ahead_s > 0 else 'behind'} that of {node}: "
            "set both with NTP (timedatectl set-ntp true)"
        )
    return about


async def ask_nodes(nodes: Sequence[str], authority: bytes, known: KnownHosts | None = None) -> tuple[str, ...]:
    """The addresses of all metadata nodes. Raises ShoalError."""
    return (await _ask(nodes, authority, ABOUT, Nothing(), known))[1].nodes


async def enrol(
    nodes: Sequence[str],
    authority: bytes,
    secret: bytes,
    name: str,
    address: str,
    key: bytes,
    known: KnownHosts | None = None,
) -> Enrolled:
    """Ask the authority to admit this machine, and to sign its key.

    Raises NotAllowed if the authority refuses; after another ShoalError the token may be used up for this key.
    """
    request = Enrol(secret, name, address, signing.public_of(key), signing.sign(key, ENROL.name.encode()))
    return (await _ask(nodes, authority, ENROL, request, known))[1]


async def ask_renewal(files: MachineFiles) -> bytes:
    """A new certificate. Raises ShoalError, UserError."""
    proof = _proof(files, RENEW_CERTIFICATE)
    return (await _ask_as_member(files, RENEW_CERTIFICATE, proof)).certificate


async def ask_readdress(files: MachineFiles, address: str) -> bytes:
    """A certificate for another first address. Raises ShoalError, UserError."""
    return (await _ask_as_member(files, READDRESS, Readdress(_proof(files, READDRESS), address))).certificate


async def depart(files: MachineFiles, is_trial: bool) -> None:
    """See Depart. Raises NotAllowed while this machine serves, ShoalError, UserError."""
    await _ask_as_member(files, DEPART, Depart(_proof(files, DEPART), is_trial))


async def _ask_as_member[Q: msgspec.Struct, A: msgspec.Struct](
    files: MachineFiles, method: Method[Q, A], request: Q
) -> A:
    return (await _ask(files.read_lines(files.nodes), files.read(files.ca), method, request, files.known_hosts()))[1]


def _proof(files: MachineFiles, method: AnyMethod) -> Proof:
    try:
        return Proof(files.read(files.cert), signing.sign(files.read(files.key), method.name.encode()))
    except ValueError as error:
        raise UserError(f"{files.key}: {error}: `shoal cluster leave --force`, then join again") from error


async def _ask[Q: msgspec.Struct, A: msgspec.Struct](
    nodes: Sequence[str], authority: bytes | None, method: Method[Q, A], request: Q, known: KnownHosts | None = None
) -> tuple[str, A]:
    """The first node that answers, and its answer. Raises what it answers, or PeerUnreachable."""
    failures = []
    carriers = Carriers(TcpCarrier(WithoutCertificate(authority)))
    carriers.known = known or carriers.known
    timeout_ms = DIAL_TIMEOUT_MS if method is ABOUT else ANSWER_MS
    with single_error():
        async with open_network(carriers, Hello(role=CLIENT, name="enrolment")) as network:
            for node in nodes:
                address = enrolment_address(node)
                try:
                    if (await network.hello(address)).role != MDS:
                        raise PeerUnreachable(f"{address}: no metadata node")
                except (PeerUnreachable, NotAllowed) as error:
                    failures.append(str(error))
                    continue
                try:
                    return node, (await network.call(address, method, request, timeout_ms=timeout_ms)).body
                except (PeerUnreachable, DeadlineExceeded, Overloaded) as error:
                    failures.append(str(error))
    raise PeerUnreachable(f"no metadata node enrols machines ({'; '.join(failures)})")
