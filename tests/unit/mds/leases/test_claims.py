"""The claims of one directory."""

from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.model.store_format import Layout, _root
from sim.leases.lease_group import POOLS

DIRECTORY = _root(POOLS[0], Layout(), 0)


def test_a_stored_file_counts_once_and_stays_claimed_until_its_mutation_ends():
    claims, stored = Claims(), {b"a": 10}
    for ino, name in ((10, b"a"), (11, b"b")):
        assert claims.add(1, ino, name, 0, 0, is_rename=False)
    claims.committing.update((b"a", b"b"))
    claims.note_stored(stored.get)
    assert claims.shown(DIRECTORY).size_bytes == 1
    assert list(claims.holders(b"a")) == [1]
    claims.end_stored((b"a", b"b"), stored.get)
    assert claims.shown(DIRECTORY).size_bytes == 1
    assert not claims.holders(b"a")
    claims.drop(1)
    assert claims.shown(DIRECTORY) == DIRECTORY
