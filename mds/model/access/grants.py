"""Grants in the store: one row for each name, and the cluster's policy. Pure."""

from collections.abc import Iterator
from typing import Final

from shoalfs.mds.messages.grants import GrantPolicy, Grants, IdRange
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_NO_POLICY: Final = GrantPolicy()
_NO_GRANTS: Final = Grants()


def load_policy(txn: ReadTxn) -> GrantPolicy:
    return records.GRANT_POLICY.load(txn, keys.GRANT_POLICY) or _NO_POLICY


def restrictions(txn: ReadTxn, name: str) -> Grants | None:
    """The grants that limit a client of this name; None: nothing does."""
    held = records.GRANTS.load(txn, keys.grants(name))
    if held is None:
        return _NO_GRANTS if load_policy(txn).is_enforced else None
    return None if held.are_unlimited else held


def by_name(txn: ReadTxn, first: str = "") -> Iterator[tuple[str, Grants]]:
    for key, value in txn.range(keys.grants(first), keys.all_of(b"g")[1]):
        yield key[1:].decode(errors="replace"), records.GRANTS.decode(key, value)


def overlap(ranges: tuple[IdRange, ...]) -> bool:
    """Whether an id of the machine, or one of the cluster, is in two of the ranges."""
    sides = ([(one.first, one.last) for one in ranges], [(one.stored, last_stored(one)) for one in ranges])
    return any(side[at][1] >= side[at + 1][0] for side in map(sorted, sides) for at in range(len(side) - 1))


def last_stored(one: IdRange) -> int:
    return one.stored + one.last - one.first
