"""Adds, changes and removes filesystems. Each step is a record in the roster, which the machines then follow.

All functions can be interrupted and repeated, and raise UserError and ShoalError.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import (
    CHUNKSERVER_PORT_OFFSET,
    FILESYSTEMS_MAX,
    FIRST,
    Filesystem,
    Filesystems,
    Stage,
)
from shoalfs.base.limits import fill_bytes_max
from shoalfs.base.method import Nothing
from shoalfs.cli.cluster import addresses
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.filesystems.disks import lacking, operator_of
from shoalfs.cli.readable import size
from shoalfs.host.connection import carriers_of, locate, own_name
from shoalfs.host.operator_calls import ask_all, ask_status, mutate
from shoalfs.mds import messages as m
from shoalfs.mds.client import filesystems
from shoalfs.mds.client.enrolment import host_of
from shoalfs.mds.client.roster import open_roster
from shoalfs.mds.messages.membership import GET_GROUP, LEAVE, GetGroup, Leave
from shoalfs.mds.messages.node_usage import GET_NODE_USAGE
from shoalfs.mds.messages.roster import ENROL_PORT_OFFSET, GET_ROSTER
from shoalfs.process import filesystem_config
from shoalfs.process.config import HostPort
from shoalfs.process.progress import say

_PORT_STEP: Final = 20
_USED_PERCENT_MAX: Final = 80  # of a new share; at 95 a filesystem would purge its trash
_POLL_S: Final = 0.3
_LINE_S: Final = 15.0


async def table_of(local: Installation) -> Filesystems:
    return await filesystems.fetch(local.files, carriers_of(local.load()))


async def create(
    local: Installation, name: str, machines: Sequence[str], percent: int, port: int | None, replicas: int | None
) -> None:
    """Store the record of a new filesystem, unless an earlier call has."""
    table = await table_of(local)
    if (record := table.further.get(name)) is not None:
        wanted = (set(machines), percent, port or record.port, replicas or record.replicas)
        if wanted != (set(record.machines), record.percent, record.port, record.replicas):
            raise UserError(f"filesystem {name} exists: change it with `shoal filesystem set`, or choose another name")
        return
    if name == FIRST:
        raise UserError(f"filesystem {FIRST} exists: it is the cluster's first: choose another name")
    if len(table.further) + 1 >= FILESYSTEMS_MAX:
        raise UserError(f"a cluster has at most {FILESYSTEMS_MAX} filesystems: first remove one")
    async with operator_of(local.reach()) as operator:
        status = await ask_status(operator)
    await _check_machines(local, table, machines)
    await _check_share(local, table, FIRST, table.percent_of(FIRST) - percent)
    number = 1 + max((one.number for one in table.records), default=0)
    copies = replicas or (status.map.pools[0].replicas if status.map.pools[0].data == 1 else 2)
    record = Filesystem(
        number, name, secrets.token_hex(16), tuple(machines), _port(local, table, status, port), percent, copies
    )
    await _store(local, record, is_new=True)


async def set_share(local: Installation, name: str, percent: int) -> None:
    """Change a filesystem's share of each disk. The first filesystem gets or gives the difference."""
    record = filesystem_config.named(table := await table_of(local), name)
    if percent > record.percent:
        await _check_share(local, table, FIRST, table.percent_of(FIRST) + record.percent - percent)
    else:
        await _check_share(local, table, name, percent)
    await _store(local, record.changed(percent=percent))


async def set_machines(local: Installation, name: str, machines: Sequence[str], timeout_s: float) -> None:
    """Move a filesystem's metadata nodes to these machines. The new ones vote before the old ones leave."""
    record = filesystem_config.named(table := await table_of(local), name)
    if record.stage is not Stage.READY:
        raise UserError(f"filesystem {name}: it is not founded yet: remove it, and create it on other machines")
    if added := [machine for machine in machines if machine not in record.machines]:
        await _check_answers(local, name)
        await _check_machines(local, table, added)
        await _store(local, record.changed(machines=(*record.machines, *added)))
    await _wait(partial(_without_vote, local, name, machines), timeout_s)
    for machine in record.machines:
        if machine not in machines:
            await drop_node(local, name, machine)


async def replace_machines(local: Installation, name: str, machine: str) -> None:
    """Record that a filesystem has only the node that was restored on this machine. Its old ones retire when they hear
    of that."""
    record = filesystem_config.named(await table_of(local), name)
    await _store(local, record.changed(machines=(machine,)))
    say(f"{name} has its metadata node on {machine} now, in place of {', '.join(record.machines)}")


async def drop_node(local: Installation, name: str, machine: str, *, comes_back: bool = False) -> None:
    """Take a machine's node out of a filesystem's group. ``comes_back``: the machine will start a new one."""
    table = await table_of(local)
    async with operator_of(local.of(name).reach()) as operator:
        for member in (await operator.leader.ask(GET_GROUP, GetGroup())).members.members:
            if host_of(member.client_address) == table.hosts.get(machine):
                await operator.leader.call(LEAVE, Leave(member.node))
                say(f"the metadata node on {machine} has left the group of {name}")
    if not comes_back:
        record = filesystem_config.named(await table_of(local), name)
        await _store(local, record.changed(machines=tuple(one for one in record.machines if one != machine)))


async def remove(local: Installation, name: str) -> None:
    """Have all machines stop a filesystem's servers, and delete its data."""
    await _store(local, filesystem_config.named(await table_of(local), name).changed(stage=Stage.REMOVED))


async def wait_serving(local: Installation, name: str, timeout_s: float) -> None:
    """Wait until all nodes of a new filesystem vote, and it has a target on each disk that is up. It gets the first
    one's safeguards as soon as it answers."""

    async def awaited() -> str:
        record = filesystem_config.named(await table_of(local), name)
        if record.stage is not Stage.READY:
            return f"{record.machines[0]} has not founded {name}"
        await _inherit_safeguards(local, name)
        if late := await _without_vote(local, name, record.machines):
            return late
        async with operator_of(local.reach()) as first, operator_of(local.of(name).reach()) as own:
            missing = lacking((await ask_status(first)).map.targets, (await ask_status(own)).map.targets)
        return f"{missing[0].node} does not serve {name} from target {missing[0].id}" if missing else ""

    await _wait(awaited, timeout_s)


async def _inherit_safeguards(local: Installation, name: str) -> None:
    """Give a new filesystem the first one's trash retention and mass-deletion limit, and a hold that is for all.

    What it has been given already stays.
    """
    async with operator_of(local.reach()) as operator:
        first = (await ask_status(operator)).upkeep
    async with operator_of(local.of(name).reach()) as operator:
        own = (await ask_status(operator)).upkeep
        request = m.Upkeep(
            trash_retention_ms=first.trash_retention_ms if own.trash_retention_ms is None else None,
            brake_percent=first.brake_percent if own.brake_percent is None else None,
            deletions_held=True if safeguards.is_common_hold(first) and not own.deletions_held else None,
            held_reason=first.held_reason,
        )
        await mutate(operator, m.Op.SET_UPKEEP, request)


async def _without_vote(local: Installation, name: str, machines: Sequence[str]) -> str:
    table = filesystem_config.known(local.files)
    async with operator_of(local.of(name).reach()) as operator:
        members = (await operator.leader.ask(GET_GROUP, GetGroup())).members
    voting = {host_of(one.client_address) for one in members.members if one.node in members.voters}
    late = [machine for machine in machines if table.hosts.get(machine) not in voting]
    return f"{late[0]} has no voting node of {name}" if late else ""


async def _wait(awaited: Callable[[], Awaitable[str]], timeout_s: float) -> None:
    """Wait until ``awaited`` names nothing."""
    began_s = said_s = trio.current_time()
    remedy = "run `shoal cluster start` there, which shows the cause"
    while True:
        try:
            if not (late := await awaited()):
                return
        except ShoalError as error:
            late = str(error)
        if trio.current_time() > began_s + timeout_s:
            raise ShoalError(f"{late}: {remedy}; then repeat the command")
        if trio.current_time() > said_s + _LINE_S:
            say(f"waiting: {late}")
            said_s = trio.current_time()
        await trio.sleep(_POLL_S)


async def _store(local: Installation, record: Filesystem, *, is_new: bool = False) -> None:
    """Two new filesystems at one time get the same number, so that only one is stored."""
    reach = locate(None, local.config, None)
    async with open_roster(reach.carriers(), reach.mds, reach.cluster_id, own_name()) as roster:
        if not await roster.put(str(record.number), record, is_new=is_new):
            raise ShoalError("another filesystem was created at the same time: repeat the command")
    await table_of(local)


async def _check_answers(local: Installation, name: str) -> None:
    """A new node copies the metadata from the present ones."""
    try:
        async with operator_of(local.of(name).reach()) as operator:
            await operator.leader.ask(GET_GROUP, GetGroup())
    except ShoalError as error:
        raise ShoalError(f"{error}: start its nodes; {if_lost(name)}") from error


def if_lost(name: str) -> str:
    """The remedy for a filesystem whose metadata machines are gone."""
    return f"if its metadata is lost, run `shoal cluster restore FILE --filesystem {name}` on another metadata machine"


async def _check_machines(local: Installation, table: Filesystems, machines: Sequence[str]) -> None:
    """Each must be a metadata machine whose stores leave room for one more."""
    async with operator_of(local.reach()) as operator:
        roles = {one.name: one.role for one in (await operator.leader.ask(GET_ROSTER, Nothing())).members.values()}
        first = {host_of(address): address for _, address in (await ask_status(operator)).raft.members}
    for machine in machines:
        if machine not in roles:
            raise UserError(f"--on {machine[:70]}: no such machine: see `shoal cluster cert list`")
        if roles[machine] != "metadata":
            raise UserError(
                f"--on {machine}: it has joined as {roles[machine]}: run `shoal cluster token create metadata`, and "
                "there `shoal cluster join --spare TOKEN`"
            )
        host = table.hosts[machine]
        nodes = {name: filesystem_config.address(host, table.further[name].port) for name in table.nodes_on(machine)}
        await _check_store_room(local, machine, nodes | ({FIRST: first[host]} if host in first else {}))


async def _check_store_room(local: Installation, machine: str, nodes: dict[str, str]) -> None:
    for name, address in nodes.items():
        async with operator_of(local.of(name).reach()) as operator:
            usages = await ask_all(operator, {name: address}, GET_NODE_USAGE, Nothing())
        for room in (usage.store for usage in usages.values()):
            left_bytes = (room.used_bytes + room.disk_free_bytes) * len(nodes) // (len(nodes) + 1)
            if 100 * room.used_bytes > _USED_PERCENT_MAX * left_bytes:
                raise UserError(
                    f"--on {machine}: the metadata of {name} takes {size(room.used_bytes)} there, and would have only "
                    f"{size(left_bytes)} of that disk: choose another machine"
                )


async def _check_share(local: Installation, table: Filesystems, name: str, percent: int) -> None:
    """A filesystem must fit into its new share of each disk."""
    if percent < 1:
        raise UserError(f"--share: {FIRST} has only {table.percent_of(FIRST)} % of each disk to give: ask for less")
    async with operator_of(local.of(name).reach()) as operator:
        status = await ask_status(operator)
    disks = {one.id: one for one in status.map.targets if one.media != m.OBJECT_STORE and not one.leaves}
    for usage in (usage for usage in status.usage if usage.target in disks):
        disk = disks[usage.target]
        # The only filesystem reports the whole disk, of which the shares divide less (chunkserver/store/disk_share.py).
        capacity_bytes = usage.capacity_bytes if table.further else fill_bytes_max(usage.capacity_bytes)
        share_bytes = capacity_bytes - usage.used_bytes + usage.stored_bytes  # without what others have
        if 100 * usage.stored_bytes > _USED_PERCENT_MAX * (
            left_bytes := share_bytes * percent // table.percent_of(name)
        ):
            raise UserError(
                f"--share: {name} has {size(usage.stored_bytes)} on a disk of {disk.node}, and would keep only "
                f"{percent} % of it, {size(left_bytes)}: choose another share, or first remove files or add disks"
            )


def _port(local: Installation, table: Filesystems, status: m.MdsStatus, wanted: int | None) -> int:
    """The port of a new filesystem's nodes. No server of the cluster may have it, nor that for its chunkservers."""

    def port_of(address: str) -> int:
        return HostPort(address.removeprefix("tcp:")).port

    nodes = [port_of(address) for _, address in status.raft.members]
    taken = {port + offset for port in nodes for offset in (0, ENROL_PORT_OFFSET, CHUNKSERVER_PORT_OFFSET)}
    taken |= {port_of(target.address) for target in status.map.targets if target.address.startswith("tcp:")}
    taken |= {one.port + offset for one in table.further.values() for offset in (0, CHUNKSERVER_PORT_OFFSET)}
    former = {one.port for one in table.records}  # mounts of a removed filesystem may still be known by it
    last = 65_535 - CHUNKSERVER_PORT_OFFSET
    for port in [wanted] if wanted else (one for one in range(min(nodes), last, _PORT_STEP) if one not in former):
        if taken.isdisjoint(ports := (port, port + CHUNKSERVER_PORT_OFFSET)) and _are_free(local, ports):
            return port
    raise UserError(f"--port: it, or the one {CHUNKSERVER_PORT_OFFSET} above it, is in use: choose another")


def _are_free(local: Installation, ports: Sequence[int]) -> bool:
    """Whether this machine has them free, as a sample of all: another cluster may run beside this one."""
    with suppress(UserError):
        for port in ports if local.host else ():
            addresses.check_free(local.host, port)
        return True
    return False
