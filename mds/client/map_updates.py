"""Brings a client's cluster map up to date with the reply to GET_MAP. Pure."""

from collections.abc import Sequence

from shoalfs.mds.messages import ClusterMap, MapUpdate, PlacementGroup, Target


def whole(update: MapUpdate) -> ClusterMap:
    """The map in the reply to a request that named no epoch."""
    assert not update.since_epoch, update.since_epoch
    return ClusterMap(update.cluster_id, update.epoch, update.pools, update.targets, update.groups)


def updated(known: ClusterMap, update: MapUpdate) -> ClusterMap:
    """The newer of the two. ``known`` may have changed since the request was sent; an update that does not fit it is
    ignored."""
    if not update.since_epoch:
        return whole(update) if update.epoch >= known.epoch else known
    if not update.since_epoch <= known.epoch < update.epoch:
        return known
    targets, groups = _with(known.targets, update.targets), _with(known.groups, update.groups)
    return ClusterMap(update.cluster_id, update.epoch, update.pools, targets, groups)


def _with[Row: (Target, PlacementGroup)](known: tuple[Row, ...], changed: Sequence[Row]) -> tuple[Row, ...]:
    """Return the known rows with the changed ones. All are in the order of their numbers: new rows have the highest."""
    if not changed:
        return known
    return tuple({row.id: row for rows in (known, changed) for row in rows}.values())
