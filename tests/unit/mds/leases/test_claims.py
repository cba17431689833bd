"""The claims of one directory."""

from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.model.store_format import Layout, _root
from sim.leases.lease_group import POOLS

DIRECTORY = _root(POOLS[0], Layout(), 0)


def test_only_a_repeated_request_gets_a_claimed_name():
    claims = Claims()
    assert claims.add(1, 5, b"a", 0)
    assert claims.add(1, 5, b"a", 0)
    for session, serial, name in ((2, 5, b"a"), (1, 6, b"a"), (1, 5, b"b"), (1, 0, b"b")):
        assert not claims.add(session, serial, name, 0)
    assert (claims.members, claims.holders(b"b")) == ({1}, ())


def test_a_late_release_leaves_a_newer_claim_on_the_name():
    claims = Claims()
    claims.add(1, 5, b"a", 0)
    claims.end(1, 5)
    assert not claims.members
    assert claims.add(1, 6, b"a", 0)
    claims.end(1, 5)
    claims.end(2, 6)
    assert claims.holders(b"a") == (1,)


def test_the_link_count_is_unknown_while_a_name_is_claimed():
    claims = Claims()
    claims.add(1, 5, b"a", 0)
    assert claims.shown(DIRECTORY).nlink == 1
    claims.drop(1)
    assert claims.shown(DIRECTORY) == DIRECTORY
