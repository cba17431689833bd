"""`shoal cluster address`: changes the addresses of this machine.

Only the machine stores its further addresses. The first is also in its certificate, the roster, the configuration
and the metadata group. A move notes the old address until all of these have the new one, so it can be repeated.
"""

import itertools
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.cli.cluster import addresses
from shoalfs.cli.cluster.installation import Installation, check_ports
from shoalfs.cli.cluster.joining import wait_serving
from shoalfs.cli.cluster.services import KINDS
from shoalfs.cli.filesystems import servers
from shoalfs.host import filesystems
from shoalfs.host.connection import connect, locate
from shoalfs.mds.client import enrolment, renewal
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages.membership import MOVE_MEMBER, MoveMember
from shoalfs.process.config import HostPort
from shoalfs.process.progress import say
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.tcp import address_of, host_and_port, is_elsewhere, is_everywhere

_RECORD_S: Final = 60.0
_ASK_MS: Final = 2_000
_POLL_S: Final = 0.2


def current(local: Installation) -> tuple[str, ...]:
    """Return this machine's addresses in the cluster. Raises UserError."""
    return next(iter(_places(local).values()))[0], *local.load().net.more_addresses


def _places(local: Installation) -> dict[str, tuple[str, int]]:
    """The first address and the port of each kind of server. Raises UserError."""
    config = local.load()
    known = {"mds": config.mds.listen, "chunkserver": config.chunkserver.advertise or config.chunkserver.listen}
    kinds = [kind for kind in KINDS if kind in local.written()]
    if not kinds:
        raise UserError("this machine runs no server, and a client finds its ports by itself: run this on a server")
    if any(is_everywhere(known[kind]) or not known[kind].startswith("tcp:") for kind in kinds):
        raise UserError(f"{local.config}: a server does not listen on this machine's address: correct its `listen`")
    return {kind: host_and_port(known[kind].removeprefix("tcp:")) for kind in kinds}


def change(local: Installation, given: Sequence[str]) -> None:
    """Give this machine other addresses. Raises UserError, ShoalError, OSError."""
    before, files = current(local), local.files
    first, *more = _checked(local, given, before)
    old, *begun = files.read_lines(files.moving) or before[:1]
    if begun not in ([], [first]):
        raise UserError(f"the move to {begun[0]} is unfinished: first repeat the command with that address")
    if old != first and addresses.resolved(old) in map(addresses.resolved, (first, *more)):
        raise UserError(f"clients would meet another certificate at {old}: keep that address first, or leave it out")
    if old == first:
        if renewal.own_certificate(files).holder.address != first:  # a move was interrupted, and is given up
            files.write(files.cert, _certificate(local, first))
        local.write_more_addresses(more)
        local.services.stop(local.kinds())
        servers.stop_all(local)
    else:
        _move(local, old, first, more)
    local.services.start(local.kinds())
    servers.start_all(local)
    wait_serving(local)


def _checked(local: Installation, given: Sequence[str], before: Sequence[str]) -> tuple[str, ...]:
    if "more_addresses" in local.written().get("net", {}):
        raise UserError(f"{local.config} sets net.more_addresses: remove that key first")
    try:
        hosts = addresses.checked(given)
    except ValueError as error:
        raise UserError(str(error)) from error
    dropped = set(map(addresses.resolved, before[1:])) - set(map(addresses.resolved, hosts))
    for place in _metrics(local):
        if addresses.resolved(place.host) in dropped and is_elsewhere(f"tcp:{place}"):
            raise UserError(f"{local.config} has metrics at {place}, which is gone: give them an address that stays")
    served = {addresses.resolved(host) for host in before}
    for kind, (_, port) in _places(local).items():
        check_ports(kind, [host for host in hosts if addresses.resolved(host) not in served], port)
    return hosts


def _metrics(local: Installation) -> list[HostPort]:
    config = local.load()
    return [table.metrics for table in (config.mds, config.chunkserver, config.mount) if table.metrics]


def _replaced(text: bytes, before: str, after: str) -> bytes:
    """The configuration with another string in the place of one."""
    for quote in "\"'":
        text = text.replace(f"{quote}{before}{quote}".encode(), f'"{after}"'.encode())
    return text


def _move(local: Installation, old: str, new: str, more: Sequence[str]) -> None:
    files = local.files
    moves = {kind: (address_of(old, port), address_of(new, port)) for kind, (_, port) in _places(local).items()}
    text = Path(local.config).read_bytes()
    for before, after in moves.values():
        text = _replaced(text, before, after)
        if after.encode() not in text:
            raise UserError(f'{local.config}: "{before}" is not in it: write the address of its servers like this')
    for place in _metrics(local):
        if addresses.resolved(place.host) == addresses.resolved(old):
            text = _replaced(text, place, after := address_of(new, place.port).removeprefix("tcp:"))
            say(f"the metrics at {place} move to {after}: change that in Prometheus, too")
    certificate = _certificate(local, new, may_sign=files.moving.exists() or is_elsewhere(address_of(old, 1)))
    files.write_lines(files.moving, (old, new))
    local.services.stop(local.kinds())
    servers.stop_all(local)
    files.write(files.cert, certificate)
    local.write_more_addresses(more)
    local.rewrite(text)
    if "mds" in local.kinds():
        before, after = moves["mds"]
        nodes = [node for node in files.read_lines(files.nodes) if node not in (before, after)]
        files.write_nodes([*nodes, after])
        local.services.start(["mds"])
        trio.run(_record, local, MoveMember(before, after), [*nodes, after])
        files.write_nodes([*nodes, after])  # the node may have noted the members from before
        local.services.start(local.kinds())
        files.write(files.cert, _certificate(local, new))
        if not nodes:
            say(f"on machines that have not known {new} as an address of this one, write {after} into {files.nodes}")
    if filesystems.has_several(local.config):
        filesystems.table_of(local.config)  # it has the new address
    for own in (one for one in local.further() if "mds" in one.kinds()):
        port = _places(own)["mds"][1]
        own.services.start(["mds"])
        trio.run(_record, own, MoveMember(address_of(old, port), address_of(new, port)), own.reach().mds)
    files.moving.unlink()


def _certificate(local: Installation, host: str, *, may_sign: bool = False) -> bytes:
    """Get this machine a certificate for its new address.

    This changes the roster. ``may_sign``: this machine's node may be down until it has moved, and a quorum may need it.
    A metadata machine then signs the certificate itself, and asks again later.
    """
    files = local.files
    try:
        return trio.run(enrolment.ask_readdress, files, host)
    except NotAllowed as error:
        raise UserError(str(error)) from error
    except PeerUnreachable as error:
        if not (may_sign and "mds" in local.kinds()):
            raise ShoalError(f"{error}: repeat the command once the cluster has a leader") from error
    own = renewal.own_certificate(files)
    holder = replace(own.holder, address=host)
    return signing.issue(files.read(files.ca), files.read(files.authority_key), holder, int(time.time()), own.life_s)


async def _record(local: Installation, request: MoveMember, nodes: Sequence[str]) -> None:
    """Ask all nodes in turn, until the leader has answered."""
    deadline = trio.current_time() + _RECORD_S
    with single_error():
        async with connect(locate(None, local.config, None)) as operator:
            for node in itertools.cycle(nodes):
                try:
                    await operator.network.call(node, MOVE_MEMBER, request, timeout_ms=_ASK_MS)
                except ShoalError as error:
                    if trio.current_time() > deadline:
                        remedy = "repeat the command once most metadata nodes run"
                        raise ShoalError(f"no leader has recorded {request.new} ({node}: {error}): {remedy}") from error
                    await trio.sleep(_POLL_S)
                else:
                    return
