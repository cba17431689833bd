"""What the failure of one more disk or machine would lose or stop, each with the next command.

A machine is known by the host in its servers' addresses, so chunkservers with different names on one machine count as
one.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from shoalfs.cli.reports.diagnosis import single_copies
from shoalfs.mds.messages import OBJECT_STORE, ClusterMap, MdsStatus, Pool

_LOCAL: Final = "this machine"


def risks(found: MdsStatus) -> list[str]:
    """The risks of a cluster in which everything is up."""
    pools = [line for pool in found.map.pools if (line := _of_pool(found, pool))]
    return [*_of_group(found), *single_copies(found), *pools]


def _of_group(found: MdsStatus) -> list[str]:
    machines = Counter(_machine(address) for address in found.raft.voting.values())
    count, (fullest, there) = machines.total(), machines.most_common(1)[0]
    if 2 * (count - there) > count:
        return []
    more = "`shoal cluster init --grow`, then add machines" if fullest == _LOCAL else "`shoal cluster add-metadata`"
    if len(machines) == 1:
        return [f"all metadata is on {fullest} only: keep dumps (`shoal dump`); {more}"]
    return [f"without {fullest} the {count} metadata nodes have no quorum, and all calls wait: {more}"]


def _of_pool(found: MdsStatus, pool: Pool) -> str:
    groups = [group for group in found.map.groups if group.pool == pool.id]
    if not groups:
        has_none = bool(found.map.targets) and not pool.closing_epoch
        return f"pool {pool.name} needs {pool.replicas} targets to store anything: add disks" if has_none else ""
    if not pool.parity:
        return ""  # see single_copies()
    machines = {target.id: _machine(target.address) for target in found.map.targets}
    crowded = Counter(
        machine
        for group in groups
        for machine, there in Counter(machines[one] for one in group.targets if one in machines).items()
        if there > pool.parity
    )
    if not crowded:
        return ""
    machine, count = crowded.most_common(1)[0]
    return (
        f"{count} of {len(groups)} placement groups of pool {pool.name} would be lost if {machine} failed: add "
        "storage machines, and the data is rebalanced automatically"
    )


def stopped_writes(map_: ClusterMap, pool: Pool) -> str:
    """Says that the pool takes no writes while one of its servers is down; empty if it does. Another server takes over
    an object store."""
    nodes = {target.id: target.node for target in map_.targets}
    groups = [[nodes[one] for one in group.targets if one in nodes] for group in map_.groups if group.pool == pool.id]

    def left_without(node: str) -> Iterator[int]:
        return (len(group) - group.count(node) for group in groups)

    needed = sorted(node for node in set().union(*groups) if all(left < pool.min_ack for left in left_without(node)))
    if not needed or pool.media == OBJECT_STORE:
        return ""
    who = needed[0] if len(needed) == 1 else f"one of {', '.join(needed)}"
    least = min(max(left_without(node)) for node in needed)
    remedy = "add a storage machine"
    if least >= pool.data:
        remedy += f", or accept less redundancy meanwhile with `shoal pool set {pool.name} --min-ack {least}`"
    return (
        f"pool {pool.name} takes no writes while {who} is down, since min_ack is {pool.min_ack} and a placement group "
        f"then has at most {least} of its targets: {remedy}"
    )


def _machine(address: str) -> str:
    scheme, _, place = address.partition(":")
    host = place.rpartition(":")[0].strip("[]")
    return _LOCAL if scheme != "tcp" or host.startswith("127.") or host in ("::1", "localhost") else host
