"""What a client cannot read, by the cluster map. Pure."""

from typing import Final

from shoalfs.base.ids import PgId
from shoalfs.mds.messages import ClusterMap, TargetState

_SERVING: Final = (TargetState.UP, TargetState.DRAINING, TargetState.SYNCING)


def unreadable_groups(map_: ClusterMap) -> list[PgId]:
    """Placement groups of which no target is up, or too few in an erasure-coded pool."""
    reading = {target.id for target in map_.targets if target.state in _SERVING}
    needed = {pool.id: pool.data for pool in map_.pools}
    return [
        group.id
        for group in map_.groups
        if not reading.issuperset(group.targets)
        and len({group.place(t) if needed[group.pool] > 1 else 0 for t in reading.intersection(group.holders)})
        < needed[group.pool]
    ]
