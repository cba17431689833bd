"""`shoal cluster join`: gets this machine a certificate, a configuration and its services.

What can be checked is checked before the token is used. The machine's key is on disk before the request, and the
authority gives the same answer to the same key: so after any failure the same command can be repeated.
"""

import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from shoalfs.base.certificate import RIGHTS, SERVER_ROLES
from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.cli.cluster import addresses
from shoalfs.cli.cluster.installation import Installation, MachineOptions, Tables
from shoalfs.cli.cluster.join_token import JoinToken
from shoalfs.cli.readable import date
from shoalfs.host import joined
from shoalfs.host.connection import LEADER_TIMEOUT_MS, locate, own_name
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client import enrolment, renewal
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages import ADMIN, CLIENT, GET_MAP, GetMap, TargetState
from shoalfs.mds.messages.membership import GET_GROUP, GetGroup
from shoalfs.mds.messages.roster import Enrolled, check_name
from shoalfs.process.config import Config
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.known_hosts import KnownHosts
from shoalfs.transport.carriers.tls_session import CIPHER_BITS_DEFAULT
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

_SERVING_S: Final = 60.0
_POLL_S: Final = 0.1


def join(token: JoinToken, options: MachineOptions, state: StateDir) -> Installation:
    """Make this machine a member of the token's cluster.

    Raises UserError if nothing was changed; ShoalError, OSError.
    """
    _check_options(token.role, options)
    known = KnownHosts(dict(token.hosts))
    try:
        about = trio.run(enrolment.ask_about, token.nodes, token.fingerprint, known)
    except PeerUnreachable as error:
        raise ShoalError(f"{error}: check that the cluster runs, and that no firewall blocks that port") from error
    authority = about.authority
    name, cluster_id = signing.cluster_of(authority)
    local = Installation.named(check_cluster_name(name), state)
    if token.expires_s <= about.now_s and not local.files.key.exists():  # a join that has begun may be finished
        expired = date(token.expires_s * 10**9)
        raise UserError(f"token: it has expired on {expired}: make another with `shoal cluster token create`")
    address = options.address
    if local.written():
        if local.files.read(local.files.ca) != authority:
            raise UserError(f"this machine is in another cluster named {name}: first run `shoal cluster leave`")
        holder = renewal.own_certificate(local.files).holder
        options, address = replace(options, name=holder.name), holder.address or address
    host = addresses.choose(address, token.nodes[0]) if RIGHTS[token.role] & SERVER_ROLES else ""
    tables = _tables(local, token.role, options, host, cluster_id)
    local.check(tables, options.more_addresses)
    enrolled = _enrol(local, token, authority, options.name, host)
    holder = signing.read(enrolled.certificate, authority).holder
    if (holder.name, holder.address) != (options.name, host):
        flags = f"--name {holder.name}" + (f" --address {holder.address}" if holder.address else "")
        raise UserError(f"this machine has an unfinished join with other options: repeat the command with {flags}")
    if enrolled.cipher_bits > CIPHER_BITS_DEFAULT:
        tables["tls"]["cipher"] = f"aes{enrolled.cipher_bits}"
    files = local.files
    files.write(files.ca, authority)
    if enrolled.authority_key:
        files.write(files.authority_key, enrolled.authority_key)
    files.write(files.cert, enrolled.certificate)
    files.write_nodes(trio.run(enrolment.ask_nodes, token.nodes, authority, known))
    files.note_hosts(known.by_first)
    local.write(tables, options.more_addresses)
    local.start()
    wait_serving(local)
    return local


def check_cluster_name(name: str) -> str:
    """Check a cluster's name, which names files and is the source of mounts, and return it. Raises UserError."""
    try:
        check_name(name)
    except ValueError as error:
        raise UserError(f"cluster {error}") from error
    if name in joined.SCHEMES:
        raise UserError(f"cluster name {name!r}: `{name}:` would be taken for an address: choose another")
    return name


def _check_options(role: str, options: MachineOptions) -> None:
    if role == "storage" and not options.disks:
        raise UserError("this token is for a storage machine: name its disks with --disk PATH")
    if options.disks and "chunkserver" not in RIGHTS[role]:
        raise UserError(f"--disk: this token is for a {role}: make one with `shoal cluster token create storage`")
    if options.is_reader and role != "metadata":
        raise UserError(f"--reader: this token is for a {role}: make one with `shoal cluster token create metadata`")
    if options.is_spare and (role != "metadata" or options.is_reader):
        raise UserError("--spare: it needs a token for metadata, and no --reader: see `shoal cluster token create`")
    for option, directory in (("--data-dir", options.data_dir), ("--backup-dir", options.backup_dir)):
        if directory and role != "metadata":
            raise UserError(f"{option}: this token is for a {role} machine, which keeps no metadata: leave it out")


def _tables(local: Installation, role: str, options: MachineOptions, host: str, cluster_id: str) -> Tables:
    tables = local.common_tables(cluster_id)
    if role == "metadata":
        tables["mds"] = local.mds_table(options, host)
    if options.disks:
        tables["chunkserver"] = local.chunkserver_table(options, host, cluster_id)
    return tables


def _enrol(local: Installation, token: JoinToken, authority: bytes, name: str, host: str) -> Enrolled:
    files = local.files
    is_new = not files.key.exists()
    if is_new:
        if files.directory.exists() and any(not path.name.endswith(".part") for path in files.directory.iterdir()):
            raise UserError(f"{files.directory} has no {files.key.name}, but other files: move it away")
        local.make_directory()
        files.write(files.key, signing.new_key())
    key, known = files.read(files.key), KnownHosts(dict(token.hosts))
    try:
        return _ask_with_own_vote(
            local, partial(enrolment.enrol, token.nodes, authority, token.secret, name, host, key, known)
        )
    except NotAllowed as error:
        if is_new:
            shutil.rmtree(files.directory)
        raise UserError(str(error)) from error
    except ValueError as error:
        raise UserError(f"{files.key}: {error}: run `shoal cluster leave --force`, then join again") from error
    except ShoalError as error:
        raise ShoalError(f"{error}: repeat the command once the cluster has a leader") from error


def _ask_with_own_vote(local: Installation, ask: Callable[[], Awaitable[Enrolled]]) -> Enrolled:
    """An interrupted join may have made this machine a voter, without which the group has no quorum."""
    try:
        return trio.run(ask)
    except PeerUnreachable:
        if "mds" not in local.kinds():
            raise
    local.install()
    local.services.start(["mds"])
    return trio.run(ask)


def wait_serving(local: Installation) -> None:
    """Wait until this machine's metadata node votes or reads and its targets are up, and note the metadata nodes.
    Raises ShoalError."""
    trio.run(_wait_serving, local, local.load(), local.kinds())


async def _wait_serving(local: Installation, config: Config, kinds: list[str]) -> None:
    reach, deadline = locate(None, local.config, None), trio.current_time() + _SERVING_S
    hello = Hello(cluster_id=reach.cluster_id, role=ADMIN if "mds" in kinds else CLIENT, name=own_name())
    with single_error():
        async with open_network(reach.carriers(), hello) as network:
            leader = LeaderFinder(network, reach.mds, 2 * LEADER_TIMEOUT_MS)
            while late := await _not_serving(leader, config, kinds):
                if trio.current_time() > deadline:
                    log = local.services.log_of(late)
                    raise ShoalError(f"the {late} of this machine runs, but does not serve yet: read {log}")
                await trio.sleep(_POLL_S)
    await renewal.note_nodes(local.files)


async def _not_serving(leader: LeaderFinder, config: Config, kinds: list[str]) -> str:
    """The first kind of server that the cluster is not using yet; empty if there is none."""
    targets = (await leader.call(GET_MAP, GetMap())).body.targets
    if "mds" in kinds:
        group = (await leader.call(GET_GROUP, GetGroup())).body
        following = {one.node for one in group.followers if one.match_index}
        serving = group.members.voters | following.intersection(group.members.readers)
        if not any(one.node in serving and one.client_address == config.mds.listen for one in group.members.members):
            return "mds"
    table = config.chunkserver
    up = sum(target.address == table.listen and target.state is not TargetState.DOWN for target in targets)
    return "chunkserver" if up < len(table.targets) else ""
