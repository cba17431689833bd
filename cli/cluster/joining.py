"""`shoal cluster join`: gets this machine a certificate, a configuration and its services.

What can be checked is checked before the token is used. The machine's key is on disk before the request, and the
authority gives the same answer to the same key: so after any failure the same command can be repeated.
"""

import shutil
from dataclasses import replace
from typing import Final

import trio

from shoalfs.base.certificate import RIGHTS, SERVER_ROLES
from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.cli.cluster import addresses
from shoalfs.cli.cluster.installation import Installation, Tables, Wishes
from shoalfs.cli.cluster.join_token import JoinToken
from shoalfs.cli.readable import date
from shoalfs.host import joined
from shoalfs.host.connection import PATIENCE_MS, locate, own_name
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client import enrolment, renewal
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages import ADMIN, CLIENT, GET_MAP, GetMap, TargetState
from shoalfs.mds.messages.membership import GET_GROUP, GetGroup
from shoalfs.mds.messages.roster import Enrolled, check_name
from shoalfs.process.config import Config
from shoalfs.transport.carriers import signing
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

_SERVING_S: Final = 60.0
_POLL_S: Final = 0.1


def join(token: JoinToken, wishes: Wishes, state: StateDir) -> Installation:
    """Raises UserError if nothing was changed; ShoalError, OSError."""
    _check_options(token.role, wishes)
    try:
        about = trio.run(enrolment.ask_about, token.nodes, token.fingerprint)
    except PeerUnreachable as error:
        raise ShoalError(f"{error}: see that the cluster runs, and that no firewall closes that port") from error
    authority = about.authority
    name, cluster_id = signing.cluster_of(authority)
    place = Installation.named(check_cluster_name(name), state)
    if token.expires_s <= about.now_s and not place.files.key.exists():  # a join that has begun may be finished
        raise UserError(f"token: it has expired on {date(token.expires_s * 10**9)}: `shoal cluster token create`")
    address = wishes.address
    if place.written():
        if place.files.read(place.files.ca) != authority:
            raise UserError(f"this machine is in another cluster named {name}: first run `shoal cluster leave`")
        holder = renewal.own_certificate(place.files).holder
        wishes, address = replace(wishes, name=holder.name), holder.address or address
    host = addresses.choose(address, token.nodes[0]) if RIGHTS[token.role] & SERVER_ROLES else ""
    tables = _tables(place, token.role, wishes, host, cluster_id)
    place.check(tables)
    enrolled = _enrol(place, token, authority, wishes.name, host)
    holder = signing.read(enrolled.certificate, authority).holder
    if (holder.name, holder.address) != (wishes.name, host):
        options = f"--name {holder.name}" + (f" --address {holder.address}" if holder.address else "")
        raise UserError(f"this machine has begun to join with other options: repeat the command with {options}")
    files = place.files
    files.write(files.ca, authority)
    if enrolled.authority_key:
        files.write(files.authority_key, enrolled.authority_key)
    files.write(files.cert, enrolled.certificate)
    files.write_nodes(trio.run(enrolment.ask_nodes, token.nodes, authority))
    place.write(tables)
    place.start()
    wait_serving(place)
    return place


def check_cluster_name(name: str) -> str:
    """It names files, and is the source of mounts. Raises UserError."""
    try:
        check_name(name)
    except ValueError as error:
        raise UserError(f"cluster {error}") from error
    if name in joined.SCHEMES:
        raise UserError(f"cluster name {name!r}: `{name}:` begins an address: choose another")
    return name


def _check_options(role: str, wishes: Wishes) -> None:
    if role == "storage" and not wishes.disks:
        raise UserError("this token is for a storage machine: name its disks with --disk PATH")
    if wishes.disks and "chunkserver" not in RIGHTS[role]:
        raise UserError(f"--disk: this token is for a {role}: make one with `shoal cluster token create storage`")
    if wishes.data_dir and role != "metadata":
        raise UserError(f"--data-dir: this token is for a {role} machine, which keeps no metadata: leave it out")


def _tables(place: Installation, role: str, wishes: Wishes, host: str, cluster_id: str) -> Tables:
    tables = place.common_tables(cluster_id)
    if role == "metadata":
        tables["mds"] = place.mds_table(wishes, host)
    if wishes.disks:
        tables["chunkserver"] = place.chunkserver_table(wishes, host, cluster_id)
    return tables


def _enrol(place: Installation, token: JoinToken, authority: bytes, name: str, host: str) -> Enrolled:
    files = place.files
    is_new = not files.key.exists()
    if is_new:
        if files.directory.exists() and any(not path.name.endswith(".part") for path in files.directory.iterdir()):
            raise UserError(f"{files.directory} has no {files.key.name}, but other files: move it away")
        place.make_directory()
        files.write(files.key, signing.new_key())
    try:
        return trio.run(enrolment.enrol, token.nodes, authority, token.secret, name, host, files.read(files.key))
    except NotAllowed as error:
        if is_new:
            shutil.rmtree(files.directory)
        raise UserError(str(error)) from error
    except ValueError as error:
        raise UserError(f"{files.key}: {error}: run `shoal cluster leave --force`, then join again") from error
    except ShoalError as error:
        raise ShoalError(f"{error}: repeat the command once the cluster has a leader") from error


def wait_serving(place: Installation) -> None:
    """Wait until this machine's metadata node votes and its targets are up, and note the metadata nodes. Raises
    ShoalError."""
    trio.run(_wait_serving, place, place.load(), place.kinds())


async def _wait_serving(place: Installation, config: Config, kinds: list[str]) -> None:
    reach, give_up = locate(None, place.config, None), trio.current_time() + _SERVING_S
    hello = Hello(cluster_id=reach.cluster_id, role=ADMIN if "mds" in kinds else CLIENT, name=own_name())
    with single_error():
        async with open_network(reach.carriers(), hello) as network:
            leader = LeaderFinder(network, reach.mds, 2 * PATIENCE_MS)
            while late := await _not_serving(leader, config, kinds):
                if trio.current_time() > give_up:
                    log = place.services.log_of(late)
                    raise ShoalError(f"the {late} of this machine runs, but does not serve yet: read {log}")
                await trio.sleep(_POLL_S)
    await renewal.note_nodes(place.files)


async def _not_serving(leader: LeaderFinder, config: Config, kinds: list[str]) -> str:
    """The first kind of server that the cluster does not count on; empty if there is none."""
    targets = (await leader.call(GET_MAP, GetMap())).body.targets
    if "mds" in kinds:
        members = (await leader.call(GET_GROUP, GetGroup())).body.members.members
        if not any(member.is_voter and member.client_address == config.mds.listen for member in members):
            return "mds"
    table = config.chunkserver
    up = sum(target.address == table.listen and target.state is not TargetState.DOWN for target in targets)
    return "chunkserver" if up < len(table.targets) else ""
