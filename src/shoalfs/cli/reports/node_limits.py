"""Warns of the limits of metadata nodes before they are reached: the store's size, its disk, memory, and the leader's
thread."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from shoalfs.base.limits import DISK_RESERVE_BYTES, SATURATED_PERCENT, STORE_FULL_PERCENT
from shoalfs.base.method import Nothing
from shoalfs.cli.readable import size
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import ask_all
from shoalfs.mds.messages import MdsStatus
from shoalfs.mds.messages.node_usage import GET_NODE_USAGE, NodeUsage

_SCARCE_PERCENT: Final = STORE_FULL_PERCENT - 10
_DISK_SCARCE_BYTES: Final = 2 * DISK_RESERVE_BYTES
_INLINE_PERCENT_MIN: Final = 25  # of the store; with less, small files are not what fills it

Usages = Mapping[int, NodeUsage]


async def ask(operator: Operator, found: MdsStatus, members: Mapping[int, bool]) -> dict[int, NodeUsage]:
    """Ask the members that are up."""
    addresses = {node: address for node, address in sorted(found.raft.members) if members.get(node)}
    return await ask_all(operator, addresses, GET_NODE_USAGE, Nothing())


def scarce_space(found: MdsStatus, usages: Usages) -> list[str]:
    """Nodes that soon cannot store more. Any of them may become the leader, and then decides that for all. A leader
    whose store is full already is a problem of the cluster's health, and is left out here."""
    known = {**usages, found.raft.leader: NodeUsage(found.store)}
    if found.store.is_full:
        del known[found.raft.leader]
    lines = []
    if named := _named(known, _little_disk):
        lines.append(f"the metadata of {named}: free some space there, or move mds.data_dir to a larger disk")
    if named := _named(known, _near_maximum):
        lines.append(f"the metadata of {named}: remove files, or raise mds.store_bytes_max")
    return [line + _inline_advice(found) for line in lines]


def slowdowns(found: MdsStatus, usages: Usages) -> list[str]:
    """What makes calls slower, but endangers nothing."""
    lines = []
    if named := _named(usages, _little_memory):
        lines.append(
            f"the metadata of {named}: calls wait for the disk if it does not fit: add memory or raise the cgroup's "
            f"limit (MemoryMax), remove files, or put new data into a second cluster{_inline_advice(found)}"
        )
    return lines + _saturated_leader(found.raft.leader, usages)


def _named(usages: Usages, describe: Callable[[NodeUsage], str]) -> str:
    """The nodes of which ``describe`` says something. They have the same rows, so one line serves all."""
    return ", that of ".join(f"mds {node} {text}" for node in sorted(usages) if (text := describe(usages[node])))


def _little_disk(usage: NodeUsage) -> str:
    used, free = usage.store.used_bytes, usage.store.disk_free_bytes
    is_scarce = free < _DISK_SCARCE_BYTES or used * 100 >= (used + free) * _SCARCE_PERCENT
    return f"has {size(free)} left on its disk" if usage.store.bytes_max and is_scarce else ""


def _near_maximum(usage: NodeUsage) -> str:
    percent = usage.store.used_bytes * 100 // usage.store.bytes_max if usage.store.bytes_max else 0
    return f"uses {percent} % of its maximum size" if percent >= _SCARCE_PERCENT else ""


def _little_memory(usage: NodeUsage) -> str:
    used, memory = usage.store.used_bytes, usage.memory_bytes
    if not memory or used * 100 < memory * _SCARCE_PERCENT:
        return ""
    return f"takes {used * 100 // memory} % of its {size(memory)} of memory"


def _inline_advice(found: MdsStatus) -> str:
    if found.inline_bytes * 100 <= found.store.used_bytes * _INLINE_PERCENT_MIN:
        return ""
    return (
        f"; the contents of small files are {size(found.inline_bytes)} of it: "
        "`setfattr -n trusted.shoal.inline_bytes -v 0 DIR` puts those of new files in DIR on chunkservers"
    )


def _saturated_leader(leader: int, usages: Usages) -> list[str]:
    load = usages[leader].thread if leader in usages else None
    if load is None or (busy := load.running_percent + load.waiting_percent) < SATURATED_PERCENT:
        return []
    what = f"the leader, mds {leader}, is saturated: its thread was busy for {busy} % of the last minute"
    if 3 * load.waiting_percent > busy:
        remedy = "stop other programs on its machine, raise its CPU limit, or run `shoal mds transfer-leader OTHER`"
        return [f"{what}, and waited for a processor for {load.waiting_percent} %: {remedy}"]
    remedy = "find the job with `shoal top --jobs` and cap it with `shoal limit set`, or move it to a second cluster"
    return [f"{what}: more cores would not help: {remedy}"]


def as_rows(usages: Usages) -> list[dict[str, Any]]:
    """The nodes that have answered. Keys are only ever added."""
    return [
        {
            "node": node,
            **msgspec.structs.asdict(usage.store),
            "memory_bytes": usage.memory_bytes,
            "running_percent": usage.thread and usage.thread.running_percent,
            "waiting_percent": usage.thread and usage.thread.waiting_percent,
        }
        for node, usage in usages.items()
    ]
