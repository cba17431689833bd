"""Compact leases: many for the price of few, within bounds. tests/property/mds/test_lease_table.py has the promises."""

from shoalfs.mds.leases.compact_leases import BLOCK_INODES
from shoalfs.mds.leases.lease_table import LeaseTable


def test_a_block_counts_as_one_lease_and_each_inode_ends_alone():
    table, inos = LeaseTable(16), range(8 * BLOCK_INODES)
    assert table.lease_inodes(1, inos, compact=True) == []
    assert (table.held_by(1), table.crowded(1)) == (8, None)
    table.removed(300)
    assert [ino for ino in range(9 * BLOCK_INODES) if table.holders(ino)] == [ino for ino in inos if ino != 300]
    table.forget(1)
    assert (table._compact._masks, table._compact._sessions) == ({}, {})


def test_at_the_bound_the_oldest_block_is_recalled():
    table, inos = LeaseTable(16), [5, 7, *range(BLOCK_INODES, 17 * BLOCK_INODES, BLOCK_INODES)]
    assert table.lease_inodes(1, inos, compact=True) == inos[-1:]
    change = table.call_back(1, table.crowded(1))
    assert change.recalls[1].inodes == {5, 7}
    table.acknowledged(change, 1)
    table.end(change)
    assert table.lease_inodes(1, inos[-1:], compact=True) == []
