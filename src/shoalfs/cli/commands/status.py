"""`shoal status`: shows the cluster on one screen, and its health in one word."""

import math
import os
import shlex
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any, Final

import msgspec
import trio
import typer

from shoalfs.base.errors import DeadlineExceeded, NotLeader, PeerUnreachable, ShoalError, UserError, leaves
from shoalfs.base.filesystems import FIRST
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import HEARTBEAT_MS_MAX, STORE_FULL_PERCENT, TARGET_DOWN_MS
from shoalfs.cli.commands import own_status, pool, raft, session
from shoalfs.cli.filesystems.disks import naming
from shoalfs.cli.options import ClusterOptions, period_s
from shoalfs.cli.output import Format, OutputOption, console, print_json, print_line, print_rows
from shoalfs.cli.readable import duration, size
from shoalfs.cli.reports import (
    backups,
    certificates,
    connections,
    filesystems,
    mirrors,
    node_limits,
    own_mounts,
    ports,
    snapshots,
    space,
)
from shoalfs.cli.reports.diagnosis import (
    full_pools,
    full_targets,
    groups_by_target,
    is_missed,
    is_out,
    notes,
    stuck_groups,
    targets_away,
    unreadable,
)
from shoalfs.cli.reports.filesystems import Seen
from shoalfs.cli.reports.risks import risks
from shoalfs.cli.reports.settling import unsettled
from shoalfs.host import mount_waits, mountinfo, usable_mounts
from shoalfs.host.connection import ClusterChoice, Operator, Reach, call, own_name
from shoalfs.host.filesystems import table_of
from shoalfs.host.operator_calls import ask_gaps, ask_status, machines_of
from shoalfs.host.state_dir import StateDir
from shoalfs.host.typed_paths import TypedPath
from shoalfs.mds.client.availability import unreadable_groups
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages import STATUS, Gaps, GetStatus, MdsStatus, Target, TargetState, TargetUsage
from shoalfs.mds.messages.backups import BackupStatus
from shoalfs.mds.messages.membership import GET_GROUP, GetGroup, GroupStatus
from shoalfs.mds.messages.node_usage import NodeUsage
from shoalfs.process.config import HostPort
from shoalfs.process.progress import say
from shoalfs.transport.wire.link_status import Links, Ports

_ASK_MS: Final = 2_000  # a member that does not respond by then counts as down
_AGAIN_MS: Final = 250
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.5, 10.0  # of --wait; each turn asks every server
_QUIET_S, _LINE_S = 5.0, 30.0  # until it first says what it waits for, and then again


@dataclass(frozen=True)
class Health:
    """The cluster's health in one word, with the reasons.

    ``word`` is "healthy", "degraded" (everything can be read and written, but with less reserve) or "broken".
    """

    word: str
    reasons: tuple[str, ...]

    def with_reasons(self, more: Sequence[str]) -> Health:
        """Return the health with more reasons; with any, it is at best degraded."""
        if not more:
            return self
        return Health("degraded" if self.word == "healthy" else self.word, (*self.reasons, *more))


@dataclass(frozen=True)
class Nodes:
    """Facts about the servers that are not in the leader's status; those of metadata nodes by their number."""

    dumps: Mapping[int, BackupStatus] = field(default_factory=dict)
    machines: Mapping[int, str] = field(default_factory=dict)
    ports: Mapping[connections.Server, Ports] = field(default_factory=dict)
    usages: Mapping[int, NodeUsage] = field(default_factory=dict)


type _Asked = tuple[MdsStatus, dict[int, bool], dict[connections.Server, Links], Nodes]


def status(
    cluster: ClusterOptions,
    path: Annotated[
        str | None,
        typer.Argument(metavar="PATH", help="Show only what concerns you on the mount of this path, with its quotas."),
    ] = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="First wait until the cluster is healthy, and all servers have caught up.")
    ] = False,
    timeout: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="With --wait: give up after this time, with exit code 1; default: never."),
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the health of the cluster. Exit code 0 if it is healthy or at risk, 1 if it is degraded or broken. "At risk"
    means that everything works, but one more failure could lose data or stop the service; JSON reports this as
    "healthy" with a list of `risks`.

    With PATH, show what concerns you on its mount: whether that is well or waiting, what you have lost there, what
    protects the directory, and your quotas and limits. Exit code 1 if it waits, has failed, or has lost something of
    yours. An ordinary user who names no cluster gets this view of the mounts that root has made.

    Of a cluster with several filesystems it shows all in short, and with --filesystem one in full."""
    if wait and path is not None:
        raise UserError("--wait is for the whole cluster: leave out PATH")
    if timeout is not None and not wait:
        raise UserError("--timeout limits --wait: add that")
    if wait:
        if awaited := _wait_all(cluster, math.inf if timeout is None else period_s("--timeout", timeout), output):
            raise ShoalError(f"not healthy after {timeout}: {awaited}")
        return
    if path is not None:
        if cluster.filesystem:
            cluster.at(TypedPath(path, "", usable_mounts.containing(path)))
        mount = usable_mounts.containing(path)
        is_as_written = mountinfo.mount_of(os.path.abspath(path), [mount]) is not None
        own_status.show([mount], os.path.abspath(path) if is_as_written else os.path.realpath(path), output)
        return
    if not cluster.is_named and own_mounts.is_home_away():
        own_status.show(usable_mounts.without_access(), None, output)
        raise ShoalError(own_mounts.HOME_AWAY)
    _show_cluster(cluster, output)


def _show_cluster(cluster: ClusterChoice, output: Format) -> None:
    """Raises typer.Exit unless it is healthy."""
    reach = None
    try:
        reach = cluster.first()
        found, members, links, nodes = call(reach, partial(_ask_all, reach))
    except (ShoalError, UserError, PermissionError, ExceptionGroup) as error:
        is_refused, is_named = usable_mounts.is_not_admitted(error), cluster.is_named
        if reach is not None and not is_refused and (further := cluster.further(reach, asks=False)):
            _show_all(reach, {FIRST: Seen.failed(next(iter(leaves(error))))} | _see_all(further), output)
            raise typer.Exit(1) from error
        mounts = _mounts_of(reach) if reach is not None or (is_refused and not is_named) else []
        # To monitoring, a host that cannot see the cluster must not look healthy.
        if mounts and not is_named and all(map(usable_mounts.is_foreign, mounts)):
            own_status.show(mounts, None, output)
            if is_refused:
                return
        elif mounts and is_refused:
            say(f"`shoal status {shlex.quote(mounts[0].point)}` shows how that mount is doing, but not the cluster")
        has_waits = reach is not None and (cluster.state or not own_mounts.is_home_away())
        for line in mount_waits.of_this_machine(StateDir(cluster.state)) if has_waits else ():
            say(line)
        raise
    exact = report(found, members, links, nodes, certificates.check_all(reach, found), reach.filesystem)
    if further := cluster.further(reach):
        exact = _show_all(reach, {FIRST: Seen(exact, found)} | _see_all(further), output)
    else:
        _show(found, exact, output)
    if exact["health"] != "healthy":
        raise typer.Exit(1)


def _see_all(further: Sequence[Reach]) -> dict[str, Seen]:
    """Ask these filesystems at the same time, so that those which do not answer cost one timeout together."""

    def see(reach: Reach) -> Seen:
        try:
            with single_error():
                found, members, links, nodes = call(reach, partial(_ask_all, reach))
                return Seen(
                    report(found, members, links, nodes, certificates.check_all(reach, found), reach.filesystem), found
                )
        except (ShoalError, UserError) as error:
            return Seen.failed(error)

    with ThreadPoolExecutor(len(further)) as threads:
        return dict(zip((reach.filesystem for reach in further), threads.map(see, further), strict=True))


def _show_all(first: Reach, seen: Mapping[str, Seen], output: Format) -> dict[str, Any]:
    whole = filesystems.as_json(table_of(first.config, asks=False), seen)
    if output is Format.JSON:
        print_json(whole)
    else:
        _print_health(whole, f"cluster {first.cluster_id.hex()}  {len(seen)} filesystems")
        filesystems.show(whole)
    return whole


def _wait_all(cluster: ClusterChoice, timeout_s: float, output: Format) -> str:
    """Wait for each filesystem in turn, and show the status. Returns what is left to wait for. Raises as
    :func:`_wait`."""
    first, deadline_s = cluster.first(), time.monotonic() + timeout_s
    found, exact, awaited = _wait(first, timeout_s)
    seen, left = {FIRST: Seen(exact, found)}, awaited[:1]
    for reach in cluster.further(first):
        with naming(reach.filesystem):
            own, own_exact, awaited = _wait(reach, deadline_s - time.monotonic())
        seen[reach.filesystem] = Seen(own_exact, own)
        left += [f"filesystem {reach.filesystem}: {line}" for line in awaited]
    if len(seen) > 1:
        _show_all(first, seen, output)
    else:
        _show(found, exact, output)
    return left[0] if left else ""


def _show(found: MdsStatus, exact: Mapping[str, Any], output: Format) -> None:
    if output is Format.JSON:
        print_json(exact)
    else:
        _print(found, exact)


def _wait(reach: Reach, timeout_s: float) -> tuple[MdsStatus, dict[str, Any], list[str]]:
    """Ask until nothing is left to wait for, or the time is over. Returns the status, its report, and what is left.

    Raises ShoalError if no leader answers then, and at once if this machine may not ask.
    """
    began_s, said_s, commit_index = time.monotonic(), -math.inf, None
    while True:
        waited_s = time.monotonic() - began_s
        try:
            with single_error():
                (found, members, links, nodes), gaps, group = call(reach, partial(_ask_with_progress, reach))
                exact = report(found, members, links, nodes, certificates.check_all(reach, found), reach.filesystem)
        except ShoalError as error:
            if usable_mounts.is_not_admitted(error) or time.monotonic() - began_s >= timeout_s:
                raise
            awaited = [str(error)]
        else:
            behind = unsettled(found, gaps, group, int(1000 * waited_s), commit_index or found.raft.commit_index)
            awaited, commit_index = (
                mirrors.without_problems(exact["reasons"], found.mirrors) or behind,
                found.raft.commit_index,
            )
            if not awaited or waited_s >= timeout_s:
                return found, exact, awaited
        if waited_s >= max(_QUIET_S, said_s + _LINE_S):
            say(f"waiting: {f'filesystem {reach.filesystem}: ' if reach.filesystem else ''}{awaited[0]}")
            said_s = waited_s
        pause_s = min(max(_PAUSE_S_MIN, waited_s / 8), _PAUSE_S_MAX)
        time.sleep(max(0.0, min(pause_s, began_s + timeout_s - time.monotonic())))


async def _ask_with_progress(reach: Reach, operator: Operator) -> tuple[_Asked, Gaps, GroupStatus]:
    """The gaps come after the status, so that they include each restart that the status has seen."""
    return await _ask_all(reach, operator), await ask_gaps(operator), await operator.leader.ask(GET_GROUP, GetGroup())


def _mounts_of(reach: Reach | None) -> list[mountinfo.Mount]:
    """The usable mounts of this cluster, or of all if none was found."""
    return [one for one in usable_mounts.without_access() if reach is None or not set(one.mds).isdisjoint(reach.mds)]


def report(
    found: MdsStatus,
    members: Mapping[int, bool],
    links: Mapping[connections.Server, Links],
    nodes: Nodes,
    checked: certificates.CertificateReport,
    filesystem: str = "",
) -> dict[str, Any]:
    """:func:`as_json`, with the health that follows from all of these."""
    refused, ending = checked
    health = assess(found, members).with_reasons([*refused, *backups.failures(nodes.dumps)])
    notes = [*ending, *connections.cipher_notes(links), *backups.notes(nodes.dumps, len(members))]
    return filesystems.with_option(as_json(found, members, health, links, notes, nodes), filesystem)


async def _ask_all(reach: Reach, operator: Operator) -> _Asked:
    found, members, dumps = await ask_nodes(reach, operator)
    if _has_unheard(found):
        await ask_settled(partial(ask_status, operator))
        found, members, dumps = await ask_nodes(reach, operator)
    usages = await node_limits.ask(operator, found, members)
    nodes = Nodes(dumps, await _machines(reach, operator, found), await ports.ask(operator, found, members), usages)
    return found, members, await connections.ask(operator, connections.servers(found, members)), nodes


async def _machines(reach: Reach, operator: Operator, found: MdsStatus) -> dict[int, str]:
    """A further filesystem has no roster to ask."""
    if not reach.filesystem:
        return await machines_of(operator, found)
    names = {host: name for name, host in table_of(reach.config, asks=False).hosts.items()}
    return {node: names.get(HostPort(address.removeprefix("tcp:")).host, "") for node, address in found.raft.members}


def _has_unheard(found: MdsStatus) -> bool:
    heard = {entry.target for entry in found.usage}
    return any(
        one.id not in heard and one.state not in (TargetState.DOWN, TargetState.OUT) for one in found.map.targets
    )


async def ask_settled(ask_leader: Callable[[], Awaitable[MdsStatus]]) -> MdsStatus:
    """A new leader counts targets as up before it has heard of them. Wait until it has, or has declared them down."""
    for _ in range((TARGET_DOWN_MS + HEARTBEAT_MS_MAX) // _AGAIN_MS):
        await trio.sleep(_AGAIN_MS / 1000)
        if not _has_unheard(found := await ask_leader()):
            break
    return found


async def ask_nodes(reach: Reach, operator: Operator) -> tuple[MdsStatus, dict[int, bool], dict[int, BackupStatus]]:
    """As :func:`ask`, with the state of each node's dumps."""
    try:
        found, members = await ask(operator)
    except PeerUnreachable, DeadlineExceeded:
        await _raise_if_no_quorum(operator, reach.mds)
        raise
    if reach.config and (percent := table_of(reach.config, asks=False).percent_of(reach.filesystem)) < 100:
        found = filesystems.with_share(found, percent)
    dumps = await backups.ask(operator, {node: address for node, address in found.raft.members if members.get(node)})
    return found, members, dumps


async def _raise_if_no_quorum(operator: Operator, addresses: tuple[str, ...]) -> None:
    """The error of the last address that was tried would hide that others answer. Raises ShoalError."""
    try:
        seen = await raft.ask(operator, addresses=addresses)
    except PeerUnreachable:
        return
    known = {int(member.node): member for status in seen.values() if status for member in status.members.members}
    readers = {node for status in seen.values() if status for node in status.members.readers}
    seen = {node: status for node, status in seen.items() if node not in readers}
    down = [known[node].client_address for node, status in sorted(seen.items()) if status is None and node in known]
    if 2 * len(down) >= len(seen):
        raise ShoalError(
            f"the metadata service has no leader: only {len(seen) - len(down)} of its {len(seen)} nodes answer: "
            f"start those at {', '.join(down)}"
        )


async def ask(operator: Operator) -> tuple[MdsStatus, dict[int, bool]]:
    """The leader's status, and which members respond. Raises ShoalError if there is no leader."""
    found = await ask_status(operator)
    up: dict[int, bool] = {}
    async with trio.open_nursery() as nursery:
        for node, address in found.raft.members:
            if node != found.raft.leader:
                nursery.start_soon(partial(_probe, operator, node, address, up))
    up[found.raft.leader] = True
    return found, up


async def _probe(operator: Operator, node: int, address: str, up: dict[int, bool]) -> None:
    """Whether a member is up: one that is not the leader rejects the request, which shows that it is."""
    try:
        await operator.network.call(address, STATUS, GetStatus(), timeout_ms=_ASK_MS)
        up[node] = True
    except NotLeader:
        up[node] = True
    except ShoalError:
        up[node] = False


def assess(found: MdsStatus, members: Mapping[int, bool]) -> Health:
    """What is wrong, worst first. A group is broken if its chunks cannot be read: none of its targets is up, or too few
    are in an erasure-coded pool."""
    broken = unreadable_groups(found.map)
    reasons = unreadable(found)
    if not found.map.targets:
        reasons.append("no chunkserver has registered: only small files can be written")
    reasons += full_metadata(found)
    voting = {node: up for node, up in members.items() if node not in found.raft.readers}
    spare = sum(voting.values()) - (len(voting) // 2 + 1)
    last = "" if spare > 0 else "; quorum is lost if one more node fails"
    reasons += [f"mds {node} does not answer: start it{last}" for node, up in sorted(voting.items()) if not up]
    silent = [node for node in found.raft.readers if not members.get(node, True)]
    reasons += [f"mds {node} does not answer: start it, or remove this reader" for node in silent]
    reasons += targets_away(found)
    missing = found.repair.missing_chunks - found.repair.moving_chunks
    if missing:
        last = f", {found.repair.last_copies} of them from the last good copy" if found.repair.last_copies else ""
        if found.repair.full_targets:  # the next line says that they cannot be made
            single = f", {found.repair.last_copies} chunks have only one" if found.repair.last_copies else ""
            reasons.append(f"{missing} copies of chunks are missing{single}")
        else:
            reasons.append(f"{missing} copies of chunks are missing and being re-replicated{last}")
    reasons += full_targets(found)
    reasons += stuck_groups(found)
    reasons += full_pools(found)
    reasons += snapshots.problems(found.snapshots)
    reasons += mirrors.problems(found.mirrors)
    if found.upkeep.deletions_held:
        reasons.append(f"deletion of chunks is suspended: {found.upkeep.held_reason}: see `shoal gc status`")
    if not reasons:
        return Health("healthy", ())
    return Health("broken" if broken or not found.map.targets else "degraded", tuple(reasons))


def as_json(
    found: MdsStatus,
    members: Mapping[int, bool],
    health: Health,
    links: Mapping[connections.Server, Links],
    more_notes: Sequence[str] = (),
    nodes: Nodes | None = None,
) -> dict[str, Any]:
    """Everything that the screen shows, with exact values. Keys are only ever added."""
    usage = {entry.target: entry for entry in found.usage}
    present = [target for target in found.map.targets if not is_out(target)]
    nodes = nodes or Nodes()
    port_rows = ports.as_rows(nodes.ports)
    scarce, slow = node_limits.scarce_space(found, nodes.usages), node_limits.slowdowns(found, nodes.usages)
    return {
        "health": health.word,
        "reasons": list(health.reasons),
        "risks": [*ports.lines(port_rows, are_risks=True), *ports.refusals(nodes.ports), *risks(found), *scarce],
        "notes": [*notes(found), *scarce, *slow, *ports.lines(port_rows, are_risks=False), *more_notes],
        "cluster_id": found.map.cluster_id.hex(),
        "leader": found.raft.leader,
        "leader_address": found.raft.leader_address,
        "term": found.raft.term,
        "applied_index": found.raft.applied_index,
        "map_epoch": found.map.epoch,
        "members": [
            {"node": node, "address": address, "up": members.get(node, False), "machine": nodes.machines.get(node, "")}
            for node, address in found.raft.members
        ],
        "readers": list(found.raft.readers),
        "pools": [_pool(found, row) for row in pool.describe(found)],
        "targets": [_target(target, usage.get(target.id)) for target in found.map.targets],
        "groups": len(found.map.groups),
        "sessions": session.as_rows(found),
        "inodes": found.inodes,
        "inline_files": found.inline_files,
        "inline_bytes": found.inline_bytes,
        "orphans": found.orphans,
        "garbage_chunks": found.garbage_chunks,
        "trashed": found.trashed,
        "trashed_bytes": found.trashed_bytes,
        "trash_reach": {"oldest_ns": found.trash_reach.oldest_ns, "purged_ns": found.trash_reach.purged_ns},
        "deletions_held": bool(found.upkeep.deletions_held),
        "repair": msgspec.structs.asdict(found.repair),
        "capacity_bytes": sum(target.capacity_bytes for target in present),
        "used_bytes": sum(usage[target.id].used_bytes for target in present if target.id in usage),
        "counters": dict(sorted(found.counters.items())),
        "links": connections.as_rows(links, own_name()),
        "cleartext_networks": list(found.cleartext_networks),
        "links_left_out": connections.left_out(links),
        "metadata": msgspec.structs.asdict(found.store),
        "tiers": _tiers(present, usage),
        "backups": backups.as_rows(nodes.dumps),
        **snapshots.as_json(found.snapshots),
        "mirrors": list(map(mirrors.as_json, found.mirrors)),
        "ports": port_rows,
        "metadata_nodes": node_limits.as_rows(nodes.usages),
    }


_MEMBERS: Final = {"node": "mds", "machine": "machine", "state": "state", "address": "address"}
_POOLS: Final = {key: title for key, title in pool.COLUMNS.items() if key not in ("groups", "state")}
_TARGETS: Final = {
    "id": "target",
    "node": "node",
    "state": "state",
    "used_bytes": "used",
    "capacity_bytes": "capacity",
    "chunks": "chunks",
    "seen_ms_ago": "last seen",
    "address": "address",
}


def _print_health(exact: Mapping[str, Any], subject: str) -> None:
    word = filesystems.word_of(exact)
    colour = {"healthy": "green", "at risk": "yellow", "degraded": "yellow", "broken": "red"}[word]
    console().print(f"[bold {colour}]{word}[/]  {subject}")
    for line in dict.fromkeys((*exact["reasons"], *exact["risks"], *exact["notes"])):
        print_line(f"  {line}")


def _print(found: MdsStatus, exact: Mapping[str, Any]) -> None:
    _print_health(exact, f"cluster {exact['cluster_id']}  map epoch {exact['map_epoch']}")
    print_line(
        f"namespace  {found.inodes} inodes, {found.inline_files} files inline ({size(found.inline_bytes)}), "
        f"{found.orphans} orphans, {found.garbage_chunks} garbage chunks, {found.trashed} files in the "
        f"trash{'; ' + space.totals(found)['trash'] if found.trashed else ''}"
    )
    if reach := space.trash_reach(found):
        print_line(f"trash      {reach}")
    for number, tier in enumerate(exact["tiers"]):
        kind = f", {tier['media']}" if len(exact["tiers"]) > 1 else ""
        used = f"{size(tier['used_bytes'])} of {size(tier['capacity_bytes'])} used"
        print_line(f"{'' if number else 'storage':<10} {used}{kind}")
    for number, line in enumerate(space.lines(found)):
        print_line(f"{'' if number else 'space':<10} {line}")
    print_line(f"metadata   {metadata(found)}")
    print_line(f"redundancy {redundancy(found)}")
    print_line(f"snapshots  {snapshots.summary(found.snapshots, space.totals(found)['snapshots'])}")
    print_line(f"off-site   {snapshots.backups(found.snapshots, time.time_ns())}")
    for number, mirror in enumerate(found.mirrors):
        print_line(f"{'' if number else 'mirrors':<10} {mirrors.line(mirror)}")
    print_line(f"network    {connections.summary(exact['links'], exact['links_left_out'])}")
    print_line()
    members_shown = [member | {"state": _role(member, found)} for member in exact["members"]]
    for rows, titles in (
        (members_shown, _MEMBERS),
        (exact["pools"], _POOLS),
        (exact["targets"], _TARGETS),
        (exact["sessions"], session.COLUMNS),
    ):
        print_line()
        print_rows(Format.TABLE, rows, titles)
    connections.show(exact["links"])


def _pool(found: MdsStatus, row: dict[str, Any]) -> dict[str, Any]:
    return row | {
        "replicas": row["data"] + row["parity"],
        "space": space.as_json(found, row["id"]),
        "reserved_bytes": space.reserved_bytes(found, row["id"]),
    }


def _target(target: Target, seen: TargetUsage | None) -> dict[str, Any]:
    """Return the JSON of one target. ``seen`` is what it reported last."""
    return {
        "id": target.id,
        "node": target.node,
        "address": target.address,
        "state": target.state.name.lower(),
        "epoch": target.epoch,
        "capacity_bytes": target.capacity_bytes,
        "used_bytes": None if seen is None else seen.used_bytes,
        "chunks": None if seen is None else seen.chunks,
        "seen_ms_ago": None if seen is None else seen.seen_ms_ago,
        "failed": "" if seen is None else seen.failed,
        "back_by_ns": target.back_by_ns or None,
    }


def _tiers(targets: Iterable[Target], usage: Mapping[TargetId, TargetUsage]) -> list[dict[str, Any]]:
    """Usage and capacity by media class."""
    found: dict[str, dict[str, Any]] = {}
    for target in targets:
        row = found.setdefault(target.media or "disk", {"targets": 0, "used_bytes": 0, "capacity_bytes": 0})
        row["targets"] += 1
        row["capacity_bytes"] += target.capacity_bytes
        row["used_bytes"] += usage[target.id].used_bytes if target.id in usage else 0
    return [{"media": media, **row} for media, row in found.items()]


def metadata(found: MdsStatus) -> str:
    """How full the metadata store is, in one line."""
    store = found.store
    percent = 100 * store.used_bytes // store.bytes_max if store.bytes_max else 0
    free = size(store.disk_free_bytes)
    return f"{size(store.used_bytes)} of {size(store.bytes_max)} used ({percent} %), {free} free on the leader's disk"


def full_metadata(found: MdsStatus) -> list[str]:
    """Reports that nothing new can be stored."""
    if not found.store.is_full:
        return []
    if found.store.used_bytes * 100 < found.store.bytes_max * STORE_FULL_PERCENT:
        free = size(found.store.disk_free_bytes)
        return [
            f"nothing new can be stored: the disk of mds {found.raft.leader} has {free} free: free some space on it"
        ]
    what = "the metadata store is full, nothing new can be stored"
    return [
        f"{what}: remove files, or raise mds.store_bytes_max on all metadata nodes, if their disks are large enough"
    ]


def redundancy(found: MdsStatus) -> str:
    """What is being copied and how long that will take, in one line."""
    repair = found.repair
    held = groups_by_target(found.map)
    away = sum(is_missed(target, held) for target in found.map.targets)
    parts = [f"the copies on {away} down or out targets are unavailable"] if away else []
    if not repair.missing_chunks and not repair.groups_moving and repair.checked_percent == 100:
        return ", ".join(parts) or "all copies are present, according to the targets' last reports"
    parts.append(f"{repair.missing_chunks} copies to create ({size(repair.missing_bytes)})")
    if repair.moving_chunks:
        parts.append(f"{repair.moving_chunks} of them for rebalancing")
    if repair.groups_moving:
        parts.append(f"{repair.groups_moving} groups moving")
    if repair.uncompared_bytes:
        parts.append(f"about {size(repair.uncompared_bytes)} more to follow")
    if repair.missing_chunks or repair.uncompared_bytes:
        left = "no estimate yet" if repair.eta_s is None else f"about {duration(1000 * repair.eta_s)} left"
        parts.append(f"{size(repair.bytes_per_s)}/s, {left}")
    if repair.checked_percent < 100:
        parts.append(f"{repair.checked_percent} % of the targets checked, more may be missing")
    return ", ".join(parts)


def _role(member: Mapping[str, Any], found: MdsStatus) -> str:
    if not member["up"]:
        return "down"
    if member["node"] in found.raft.readers:
        return "reader"
    return "leader" if member["node"] == found.raft.leader else "follower"
