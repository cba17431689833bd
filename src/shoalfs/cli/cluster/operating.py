"""Operations on the roster: managing tokens and certificates, and removing a machine from the cluster."""

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import Filesystem, Filesystems
from shoalfs.base.ids import NodeId
from shoalfs.base.method import Nothing
from shoalfs.cli.cluster.draining import drain_and_remove
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.cluster.join_token import JoinToken
from shoalfs.cli.filesystems import changing
from shoalfs.cli.filesystems.disks import operator_of
from shoalfs.host.connection import Operator, connect, further_of, locate, own_name
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds import messages as m
from shoalfs.mds.client import grants
from shoalfs.mds.client.enrolment import host_of
from shoalfs.mds.client.roster import RosterClient, open_roster, single_error
from shoalfs.mds.messages.membership import LEAVE, Leave
from shoalfs.mds.messages.roster import GET_ROSTER, SECRET_BYTES, Machine, Roster, Token, digest_of, token_id
from shoalfs.process.progress import say
from shoalfs.transport.carriers import signing

_TOKEN_HOSTS_MAX: Final = 3  # nodes whose further addresses a token has; one that answers is enough
_NS: Final = 1_000_000_000


@asynccontextmanager
async def _operator(local: Installation) -> AsyncIterator[Operator]:
    with single_error():
        async with connect(locate(None, local.config, None)) as operator:
            yield operator


@asynccontextmanager
async def _roster(local: Installation, nodes: Sequence[str] = ()) -> AsyncIterator[RosterClient]:
    reach = locate(None, local.config, None)
    async with open_roster(reach.carriers(), nodes or reach.mds, reach.cluster_id, own_name()) as client:
        yield client


async def roster_and_status(local: Installation) -> tuple[Roster, m.MdsStatus]:
    """Fetch the roster and the cluster's status. Raises ShoalError."""
    async with _operator(local) as operator:
        return (await operator.leader.call(GET_ROSTER, Nothing())).body, await ask_status(operator)


# --- tokens -----------------------------------------------------------------------------------------------------------


async def create_tokens(local: Installation, role: str, life_s: int, count: int = 1, name: str = "") -> list[JoinToken]:
    """Create join tokens for a role. Raises ShoalError."""
    _, status = await roster_and_status(local)
    nodes = tuple(dict.fromkeys((status.raft.leader_address, *(address for _, address in status.raft.members))))
    known = local.files.known_hosts().by_first
    hosts = tuple((first, known[first]) for first in map(host_of, nodes) if first in known)[:_TOKEN_HOSTS_MAX]
    fingerprint, made = signing.fingerprint(local.files.read(local.files.ca)), []
    async with _roster(local) as client:
        expires_s = (await client.tidy()).now_s + life_s
        for secret in (secrets.token_bytes(SECRET_BYTES) for _ in range(count)):
            await client.put(token_id(digest_of(secret, name)), Token(digest_of(secret, name), role, expires_s))
            made.append(JoinToken(nodes, fingerprint, secret, role, expires_s, name, hosts))
    return made


async def full_access_warning(local: Installation, name: str) -> str:
    """The warning that a machine will have full access, for a client's token that is bound to ``name``, or to no name
    if that is empty.

    Empty if grants restrict the machine that joins with it. Raises ShoalError.
    """
    async with _operator(local) as operator:
        joined = {machine.name for machine in (await operator.leader.call(GET_ROSTER, Nothing())).body.members.values()}
        listing = await grants.list_all(operator.leader)
    if listing.is_enforced or name in listing.names:
        return ""
    if name:
        remedy = f"to restrict it, run `shoal client allow {name} --path DIR` before the machine joins"
    elif awaited := sorted(listing.names.keys() - joined):
        remedy = f"for a machine with grants, use one with --name {awaited[0]}"
    else:
        remedy = "to restrict a machine, run `shoal client allow NAME --path DIR`, and use a token with --name NAME"
    return f"this token gives access to all files: {remedy}"


def new_token_rows(tokens: Sequence[JoinToken]) -> list[dict[str, Any]]:
    """As :func:`token_rows`, with the secret ``token``. Keys are only ever added."""
    return [{"id": one.id, "role": one.role, "expires_ns": one.expires_s * _NS, "token": str(one)} for one in tokens]


def token_rows(roster: Roster) -> list[dict[str, Any]]:
    """The usable tokens, as rows of JSON. Keys are only ever added."""
    tokens = sorted(roster.usable_tokens.items(), key=lambda item: item[1].expires_s)
    return [{"id": ident, "role": token.role, "expires_ns": token.expires_s * _NS} for ident, token in tokens]


async def revoke_token(local: Installation, ident: str) -> None:
    """Remove a token that is not used yet. Raises UserError, ShoalError."""
    async with _roster(local) as client:
        was_there = ident in (await client.read()).tokens
        if was_there:
            await client.remove(Token, ident)
        if (machine := (await client.read()).machines.get(ident)) is not None:
            raise UserError(f"token {ident} was used by {machine.name}: run `shoal cluster remove {machine.name}`")
        if not was_there:
            raise UserError(f"token {ident}: no such token: see `shoal cluster token list`")


# --- certificates -----------------------------------------------------------------------------------------------------


def certificate_rows(roster: Roster) -> list[dict[str, Any]]:
    """The machines' certificates, as rows of JSON. Keys are only ever added."""

    def state(machine: Machine) -> str:
        if machine.key_id in roster.revocations:
            return "revoked"
        return "valid" if machine.ends_s > roster.now_s else "ended"

    return [
        {
            "name": machine.name,
            "role": machine.role,
            "address": machine.address,
            "state": state(machine),
            "ends_ns": machine.ends_s * _NS,
            "key_id": machine.key_id,
        }
        for machine in sorted(roster.current.values(), key=lambda machine: (machine.name, machine.ends_s))
    ]


async def revoke_certificate(local: Installation, name: str) -> None:
    """Revoke a machine's certificate. Raises UserError, ShoalError."""
    roster, status = await roster_and_status(local)
    machine = _named(roster, name)
    if _node_of(machine, roster, status) is not None or _further_nodes(machine, roster):
        raise UserError(f"{name} runs a metadata node, which counts for the quorum: use `shoal cluster remove {name}`")
    async with _roster(local) as client:
        await client.revoke(machine)


def _named(roster: Roster, name: str) -> Machine:
    """A member, or else a revoked machine."""
    found = next((one for one in (*roster.members.values(), *roster.current.values()) if one.name == name), None)
    if found is None:
        raise UserError(f"{name}: no such machine: see `shoal cluster cert list`")
    return found


def _further_nodes(machine: Machine, roster: Roster) -> list[Filesystem]:
    """The further filesystems that have a node on this machine."""
    table = Filesystems(records=tuple(roster.filesystems.values()))
    return [] if machine.key_id in roster.revocations else [table.further[one] for one in table.nodes_on(machine.name)]


def _node_of(machine: Machine, roster: Roster, status: m.MdsStatus) -> NodeId | None:
    if machine.key_id in roster.revocations:
        return None  # another machine may have its address by now
    return next((NodeId(node) for node, address in status.raft.members if host_of(address) == machine.address), None)


# --- machines ---------------------------------------------------------------------------------------------------------


async def remove(local: Installation, name: str, *, keeps_targets: bool = False) -> Machine:
    """Move a machine's data to others, take its metadata node out of the group, and revoke its certificate. It may be
    dead. ``keeps_targets``: its data stay, for it will join again. Can be interrupted and repeated. Raises UserError,
    ShoalError."""
    roster, status = await roster_and_status(local)
    machine = _named(roster, name)
    node = _node_of(machine, roster, status)
    others = [address for number, address in status.raft.voting.items() if number != node]
    if not others:
        raise UserError(f"{name} has the only metadata node: first add another with `shoal cluster add-metadata`")
    for record in (records := _further_nodes(machine, roster)):
        if record.machines == (name,):
            remedy = (
                f"first move it with `shoal filesystem set {record.name} --on NODE`; {changing.if_lost(record.name)}"
            )
            raise UserError(f"{name} has the only metadata node of {record.name}: {remedy}")
    further = [] if keeps_targets else further_of(local.reach())
    if not keeps_targets:
        _check_enough_targets(name, status.map)
    for reach in further:
        async with operator_of(reach) as other:
            _check_enough_targets(name, (await ask_status(other)).map)
    for reach in further:  # by name: they may have object stores of their own
        async with operator_of(reach) as other:
            own = [target for target in (await ask_status(other)).map.targets if target.node == name]
            await drain_and_remove(other, own, f"{name} of {reach.filesystem}", (), reach.filesystem)
    for record in records:
        await changing.drop_node(local, record.name, name, comes_back=keeps_targets)
    async with _operator(local) as operator:
        if not keeps_targets:
            await drain_and_remove(operator, [target for target in status.map.targets if target.node == name], name)
        if node is not None:
            await operator.leader.call(LEAVE, Leave(node))
            say(f"metadata node {node} has left the group")
    if machine.key_id not in roster.revocations:
        async with _roster(local, others) as client:
            await client.revoke(machine)
    return machine


def _check_enough_targets(name: str, map_: m.ClusterMap) -> None:
    """Raise UserError if a pool would have too few targets."""
    leaving = {target.id for target in map_.targets if target.node == name}
    staying = sum(
        target.id not in leaving and target.state in (m.TargetState.UP, m.TargetState.SYNCING)
        for target in map_.targets
    )
    needed = {group.pool for group in map_.groups if leaving.intersection(group.holders)}
    for pool in map_.pools:
        if pool.id in needed and staying < pool.replicas:
            raise UserError(
                f"pool {pool.name} needs {pool.replicas} targets, and only {staying} are up without {name}: first add "
                "another storage machine"
            )
