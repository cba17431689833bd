"""`shoal target`, `shoal node` and `shoal rebalance`: control which disks the cluster uses.

Requests are checked where they are applied. A command for which data has to move returns at once, unless it has
`--wait`; `shoal status` shows the progress. `shoal target add` sends its request to the chunkserver, because only that
can access the directory.

Unless a filesystem is named, a command covers all, and a disk has the number of its target in the first.
"""

import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Final

import typer

from shoalfs.base import values
from shoalfs.base.errors import PeerUnreachable, UserError
from shoalfs.base.limits import CHUNK_BYTES_MAX, TARGET_ID_MAX
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.client.messages import AddTarget
from shoalfs.cli.cluster import absences
from shoalfs.cli.cluster.draining import wait_drained
from shoalfs.cli.cluster.new_targets import add, address_of, replace
from shoalfs.cli.filesystems.disks import naming, on_disks, wait_added, without_successor
from shoalfs.cli.options import ClusterOptions, parsed
from shoalfs.cli.output import Format, OutputOption, print_json, print_rows
from shoalfs.cli.readable import size
from shoalfs.cli.reports.diagnosis import stuck_groups
from shoalfs.host.connection import ClusterChoice, Operator, Reach, call, further_of
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.messages import MdsStatus, Op, RemoveTarget, SetTarget, SetTargetState, Target, TargetState, Upkeep
from shoalfs.process.progress import say

TARGET_SIZE_BYTES_MAX: Final = 1 << 60  # the largest size that an operator may set: 1 EiB; the wire has 64 bits for it

target_app = typer.Typer(rich_markup_mode=None)
node_app = typer.Typer(rich_markup_mode=None)
rebalance_app = typer.Typer(rich_markup_mode=None)

TargetArgument = Annotated[
    int,
    typer.Argument(metavar="TARGET", min=1, max=TARGET_ID_MAX, help="Number of the target, from `shoal target list`."),
]
NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Name of the chunkserver, from `shoal node list`.")]
WaitOption = Annotated[bool, typer.Option("--wait", help="Show the progress, and return when all data has moved.")]

ObjectOption = Annotated[
    str,
    typer.Option(
        "--object",
        metavar="URL",
        help="Store the data in this object store: s3://BUCKET/PREFIX, gs://, az:// or file:///DIR. DIR then "
        "holds only the index, and can be omitted.",
    ),
]
CredentialsOption = Annotated[
    str,
    typer.Option(
        metavar="FILE",
        help="File with the object store's credentials, on the chunkserver's machine; default: the "
        "chunkserver's environment.",
    ),
]
PoolOption = Annotated[
    str,
    typer.Option(
        metavar="NAME", help='Pool of the media class "object" that uses the store; created if it does not exist.'
    ),
]


# --- targets --------------------------------------------------------------------------------------------------------


@target_app.command("list")
def list_targets(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the targets with their state, usage and placement groups. "leaving" counts the groups that are still moving
    off a target. With several filesystems, each row has the sums of all that share the disk."""
    rows = _describe_all(cluster)
    if output is Format.TABLE:
        rows = [{**row, "state": f"{row['state']}, draining"} if row["draining_when_back"] else row for row in rows]
    print_rows(output, rows, _COLUMNS)


@target_app.command("add")
def add_target(
    cluster: ClusterOptions,
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="NODE",
            help="Name of the chunkserver, from `shoal node list`; default with --object: all that are up.",
        ),
    ] = None,
    directory: Annotated[
        str | None,
        typer.Argument(metavar="DIR", help="An empty directory on that machine, preferably on its own disk."),
    ] = None,
    limit: Annotated[
        str | None,
        typer.Option("--size", metavar="SIZE", help="Maximum amount of data to store; default: the size of the disk."),
    ] = None,
    url: ObjectOption = "",
    endpoint: Annotated[
        str, typer.Option(metavar="URL", help="Endpoint of the object store, if it is not the provider's default.")
    ] = "",
    region: Annotated[str, typer.Option(metavar="REGION", help="Region of the bucket.")] = "",
    credentials_file: CredentialsOption = "",
    compression: Annotated[
        str, typer.Option(metavar="zstd", help="Compress each object if that saves at least 10 %.")
    ] = "",
    pool: PoolOption = "",
) -> None:
    """Add a directory or an object store as a target to a running chunkserver. The target persists across restarts."""
    if not directory and not url:
        raise UserError("name a NODE and a DIR, or an object store with --object")
    for path in filter(None, (directory, credentials_file)):
        if not os.path.isabs(path):
            raise UserError(
                f"{path}: expected an absolute path, as it is on the machine of {node or 'the chunkserver'}"
            )
    size_bytes = None if limit is None else _bytes(limit)
    if url:
        request = AddTarget("", size_bytes, url, directory or "", endpoint, region, credentials_file, compression)
    elif endpoint or region or credentials_file or compression or pool:
        raise UserError("--endpoint, --region, --credentials-file, --compression and --pool need --object")
    else:
        request = AddTarget(directory or "", size_bytes)
    reach = cluster.locate() if url else cluster.first()  # filesystems share disks, but no object store
    local = None if cluster.mds or cluster.config or reach.machine else StateDir(cluster.state)
    further = [] if url else cluster.further(reach)
    call(reach, partial(add, request, node, pool, local))
    if further and node:
        call(reach, lambda operator: wait_added(operator, node, further))
    if size_bytes:
        say(f"the target is limited to {size(size_bytes)}")


def _bytes(text: str) -> int:
    size_bytes = parsed("--size", text, values.size_bytes)
    if not CHUNK_BYTES_MAX <= size_bytes <= TARGET_SIZE_BYTES_MAX:
        raise UserError(f"--size: {text}: expected {size(CHUNK_BYTES_MAX)} (one of the largest chunks) or more")
    return size_bytes


@target_app.command("set")
def set_target(
    cluster: ClusterOptions,
    target: TargetArgument,
    media: Annotated[
        str,
        typer.Option(
            metavar="CLASS", help='Media class: nvme, ssd, hdd or object; "auto": the chunkserver detects it.'
        ),
    ],
) -> None:
    """Set the media class of a target. Pools that require another class move their data off it."""

    async def change(operator: Operator, chosen: Sequence[Target]) -> None:
        for one in chosen:
            await mutate(operator, Op.SET_TARGET, SetTarget(one.id, "" if media == "auto" else media))

    _with_each(_targets(cluster, target), change)
    found = "detected by its chunkserver at its next start" if media == "auto" else media
    say(f"the class of target {target} is {found}")


@target_app.command("drain")
def drain_target(cluster: ClusterOptions, target: TargetArgument, wait: WaitOption = False) -> None:
    """Drain a target: move all its data to other targets. It serves reads until then and accepts no new data."""
    _drain(_targets(cluster, target), wait=wait)


@target_app.command("resume")
def resume_target(cluster: ClusterOptions, target: TargetArgument) -> None:
    """Return a draining or out target to service. Chunks that it has missed are copied to it."""
    _with_each(_targets(cluster, target), partial(_change, TargetState.SYNCING))
    say(f"target {target} accepts data again")


@target_app.command("remove")
def remove_target(cluster: ClusterOptions, target: TargetArgument) -> None:
    """Remove a target that was drained or is out. Refused while a placement group needs it."""
    _with_each(_targets(cluster, target, removes=True)[::-1], _remove)  # the first is last: its number names the disk
    say(f"target {target} was removed")


@target_app.command("replace")
def replace_target(
    cluster: ClusterOptions,
    target: TargetArgument,
    directory: Annotated[
        str, typer.Argument(metavar="DIR", help="Empty directory on the new disk, on the machine of the target.")
    ],
) -> None:
    """Replace a disk, working or failed: add DIR to the target's chunkserver, drain the target, wait for that, and
    remove it. If the command is interrupted, repeat it."""
    if not os.path.isabs(directory):
        raise UserError(f"{directory}: expected an absolute path, as it is on the machine of target {target}")
    reach = cluster.first()
    if reach.filesystem:
        raise UserError("--filesystem: all filesystems share a disk: leave it out, and see `shoal target list`")
    call(reach, partial(replace, target, directory, further_of(reach)))


# --- nodes ----------------------------------------------------------------------------------------------------------


@node_app.command("list")
def list_nodes(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the chunkservers, each with its rack and the totals of its targets."""
    print_rows(output, by_node(_describe_all(cluster)), _NODE_COLUMNS)


@node_app.command("counters")
def show_counters(cluster: ClusterOptions, node: NodeArgument, output: OutputOption = Format.TABLE) -> None:
    """Show a chunkserver's counters since its start, such as the requests and bytes sent to an object store."""
    counted = call(cluster.locate(), partial(_counters, node))
    print_rows(output, as_rows(counted), {"counter": "counter", "count": "count"})


def as_rows(counted: Mapping[str, int]) -> list[dict[str, Any]]:
    return [{"counter": name, "count": count} for name, count in sorted(counted.items())]


async def _counters(node: str, operator: Operator) -> dict[str, int]:
    address = address_of((await ask_status(operator)).map, node)
    try:
        return (await ChunkClient(operator.network).status(address)).counters
    except PeerUnreachable as error:
        raise UserError(f"node {node}: its chunkserver does not answer: start it first ({error})") from error


@node_app.command("drain")
def drain_node(cluster: ClusterOptions, node: NodeArgument, wait: WaitOption = False) -> None:
    """Drain all targets of a chunkserver."""
    _drain(_targets(cluster, node), wait=wait)


@node_app.command("resume")
def resume_node(
    cluster: ClusterOptions,
    node: NodeArgument,
    back_in: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Instead, expect it back within this time, and do not re-replicate its data until then; 0 ends that.",
        ),
    ] = None,
) -> None:
    """Return all targets of a chunkserver to service."""
    if back_in is not None:
        within_ms = absences.back_in_ms(back_in)
        for at, one in enumerate(_targets(cluster, node)):
            _with_each([one], partial(_expect, node, within_ms, is_first=not at))
        return
    _with_each(_targets(cluster, node), partial(_change, TargetState.SYNCING))
    say(f"node {node} accepts data again")


async def _expect(node: str, within_ms: int, operator: Operator, chosen: Sequence[Target], *, is_first: bool) -> None:
    if not (targets := absences.concerned(chosen, within_ms)):
        raise UserError(f"node {node} is already out: when it is back, run `shoal node resume {node}`")
    await absences.announce(operator, node, targets, within_ms, is_quiet=not is_first)


@node_app.command("remove")
def remove_node(cluster: ClusterOptions, node: NodeArgument) -> None:
    """Remove all targets of a chunkserver. Refused while a placement group needs one of them."""

    async def check(operator: Operator, chosen: Sequence[Target]) -> None:
        map_ = (await ask_status(operator)).map
        for target in chosen:  # all or none; each is checked again where it is applied
            held = sum(target.id in group.holders for group in map_.groups)
            if held:
                text = f"still holds {held} placement groups: `shoal node drain {node}`, and wait until they have moved"
                raise UserError(f"node {node}: target {target.id} {text}")

    _with_each(each := _targets(cluster, node, removes=True), check)
    _with_each(each[::-1], _remove)
    say(f"node {node} was removed")


# --- rebalance ------------------------------------------------------------------------------------------------------


@rebalance_app.command("start")
def start(cluster: ClusterOptions) -> None:
    """Resume rebalancing after `pause`. Rebalancing is on by default."""
    _pause(cluster, paused=False)
    say("rebalancing is on")


@rebalance_app.command("pause")
def pause(cluster: ClusterOptions) -> None:
    """Pause rebalancing. Re-replication and draining continue."""
    _pause(cluster, paused=True)
    say("rebalancing is paused")


@rebalance_app.command("status")
def rebalance_status(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """Show how many placement groups are moving, the time left, and the usage of the fullest and the emptiest target.
    Rebalancing continues until these two are about equal."""
    row = balance(call(cluster.locate(), ask_status))
    if output is Format.JSON:
        print_json(row)
    else:
        print_rows(output, [row], _REBALANCE_COLUMNS)


def balance(found: MdsStatus) -> dict[str, Any]:
    """The values that `shoal rebalance status` shows."""
    fills = [row["fill_percent"] for row in describe(found) if row["state"] == "up" and row["fill_percent"] is not None]
    return {
        "paused": bool(found.upkeep.rebalance_paused),
        "groups_moving": found.repair.groups_moving,
        "fullest_percent": max(fills, default=None),
        "emptiest_percent": min(fills, default=None),
        "left_bytes": found.repair.missing_bytes + found.repair.uncompared_bytes,
        "bytes_per_s": found.repair.bytes_per_s,
        "eta_s": found.repair.eta_s,
    }


def _pause(cluster: ClusterChoice, *, paused: bool) -> None:
    for reach in (first := cluster.first(), *cluster.further(first)):
        with naming(reach.filesystem):
            call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, Upkeep(rebalance_paused=paused)))


# --- what they share ------------------------------------------------------------------------------------------------

_COLUMNS: Final = {
    "id": "target",
    "node": "node",
    "rack": "rack",
    "media": "class",
    "state": "state",
    "groups": "groups",
    "leaving": "leaving",
    "used_bytes": "used",
    "capacity_bytes": "capacity",
    "fill_percent": "fill",
    "chunks": "chunks",
    "address": "address",
    "failed": "failed",
}
_REBALANCE_COLUMNS: Final = {
    "paused": "paused",
    "groups_moving": "groups moving",
    "left_bytes": "to copy",
    "bytes_per_s": "rate",
    "eta_s": "time left",
    "fullest_percent": "fullest",
    "emptiest_percent": "emptiest",
}
_NODE_COLUMNS: Final = {
    "node": "node",
    "rack": "rack",
    "states": "targets",
    "groups": "groups",
    "leaving": "leaving",
    "used_bytes": "used",
    "capacity_bytes": "capacity",
    "chunks": "chunks",
}


def describe(found: MdsStatus) -> list[dict[str, Any]]:
    """One row for each target. ``groups``: those of which it is a member; ``leaving``: those that are moving away and
    still need its data."""
    member = Counter(target for group in found.map.groups for target in group.targets)
    leaving = Counter(target for group in found.map.groups for target in group.leaving)
    usage = {entry.target: entry for entry in found.usage}
    rows = []
    for target in found.map.targets:
        seen = usage.get(target.id)
        rows.append(
            {
                "id": target.id,
                "node": target.node,
                "rack": target.rack,
                "media": target.media,
                "state": target.state.name.lower(),
                "draining_when_back": target.draining,
                "groups": member[target.id],
                "leaving": leaving[target.id],
                "used_bytes": None if seen is None else seen.used_bytes,
                "capacity_bytes": target.capacity_bytes,
                "fill_percent": None if seen is None else _percent(seen.used_bytes, seen.capacity_bytes),
                "chunks": None if seen is None else seen.chunks,
                "address": target.address,
                "failed": "" if seen is None else seen.failed,
            }
        )
    return rows


def _describe_all(cluster: ClusterChoice) -> list[dict[str, Any]]:
    """As :func:`describe`, with what the further filesystems have on each disk."""
    first = cluster.first()
    found = call(first, ask_status)
    rows = describe(found)
    for reach in cluster.further(first):
        with naming(reach.filesystem):
            own = call(reach, ask_status)
        own_rows = {row["id"]: row for row in describe(own)}
        for disk, row in zip(found.map.targets, rows, strict=True):
            shared = on_disks(without_successor([disk], found.map.targets), own.map.targets)
            for other in (own_rows[target.id] for target in shared):
                row |= {
                    key: (row[key] or 0) + (other[key] or 0) for key in ("groups", "leaving", "used_bytes", "chunks")
                }
                row["fill_percent"] = _percent(row["used_bytes"], row["capacity_bytes"])
                row["failed"] = row["failed"] or (other["failed"] and f"{reach.filesystem}: {other['failed']}")
    return rows


def _percent(used_bytes: int, capacity_bytes: int) -> float | None:
    return round(100 * used_bytes / capacity_bytes, 1) if capacity_bytes else None


def by_node(targets: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """One row for each node, with the sums over its targets; ``states``: the number of targets in each state."""
    nodes: dict[str, list[dict[str, Any]]] = {}
    for row in targets:
        nodes.setdefault(row["node"], []).append(row)
    added = ("groups", "leaving", "used_bytes", "capacity_bytes", "chunks")
    return [
        {
            "node": node,
            "rack": rows[-1]["rack"],
            "states": dict(sorted(Counter(row["state"] for row in rows).items())),
            **{name: sum(row[name] or 0 for row in rows) for name in added},
        }
        for node, rows in sorted(nodes.items())
    ]


type _Chosen = list[tuple[Reach, list[Target]]]


def _targets(cluster: ClusterChoice, wanted: int | str, *, removes: bool = False) -> _Chosen:
    """The targets of a disk, by its number, or of a node, by its name, in each filesystem that has some.

    The first filesystem comes first. Raises UserError if it has none. ``removes``: also if only the first is named, and
    another uses the disk, which would then pass for free.
    """
    first = cluster.first()
    known = call(first, ask_status).map.targets
    disks = [one for one in known if wanted in (one.id, one.node)]
    if not disks:
        what = "node" if isinstance(wanted, str) else "target"
        raise UserError(f"{what} {wanted}: not in the cluster map: see `shoal target list`")
    found = [(first, disks)]
    for reach in further_of(first) if removes else cluster.further(first):
        with naming(reach.filesystem):
            targets = call(reach, ask_status).map.targets
        shared = on_disks(without_successor(disks, known), targets)
        if cluster.filesystem or cluster.mds:
            if shared:
                raise UserError(
                    f"the filesystem {reach.filesystem} uses that disk, too: drain and remove it without --filesystem "
                    "and --mds"
                )
        elif own := [one for one in targets if one.node == wanted] or shared:
            found.append((reach, own))
    return found


def _with_each(each: _Chosen, work: Callable[[Operator, Sequence[Target]], Awaitable[None]]) -> None:
    for reach, chosen in each:
        with naming(reach.filesystem):
            call(reach, lambda operator: work(operator, chosen))  # noqa: B023 - called at once


def _drain(each: _Chosen, *, wait: bool) -> None:
    _with_each(each, partial(_change, TargetState.DRAINING))
    numbers = ", ".join(str(target.id) for target in each[0][1])
    if not wait:
        say(f"draining target {numbers}: done when `shoal target list` shows 0 groups and 0 leaving; then remove it")

    async def follow(operator: Operator, targets: Sequence[Target]) -> None:
        found, chosen = await ask_status(operator), {target.id for target in targets}
        for target in found.map.targets if targets is each[0][1] else ():
            if target.id in chosen and target.draining:
                say(
                    f"target {target.id} is down: its chunks are copied from other replicas; if it holds the only copy "
                    "of any, start its chunkserver"
                )
        if wait:
            await wait_drained(operator, chosen, f"target {numbers}")
        for reason in () if wait else stuck_groups(found, chosen):
            say(reason)

    _with_each(each, follow)
    if wait:
        say(f"target {numbers} is empty, and can be removed")


async def _change(new: TargetState, operator: Operator, chosen: Sequence[Target]) -> None:
    """Set the state of these targets. Raises UserError."""
    refused: list[str] = []
    for target in chosen:
        in_use = new is TargetState.SYNCING and target.state is TargetState.UP
        replaced = new is TargetState.DRAINING and target.state is TargetState.OUT
        if in_use or replaced:
            continue
        try:
            await mutate(operator, Op.SET_TARGET_STATE, SetTargetState(target.id, new))
        except UserError as error:
            refused.append(str(error))  # the other targets of a node are still changed
    if refused:
        raise UserError("; ".join(refused))


async def _remove(operator: Operator, chosen: Sequence[Target]) -> None:
    for target in chosen:
        await mutate(operator, Op.REMOVE_TARGET, RemoveTarget(target.id))
