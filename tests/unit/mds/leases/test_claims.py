"""The claims of one directory."""

import pytest

from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.sharing import Shared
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


@pytest.mark.parametrize(("period_ms", "waits"), [(10, 1), (100, 3), (900, 6), (5_000, 20)])
def test_a_frequent_reader_stops_meeting_predicted_claims(period_ms, waits):
    shared, met = Shared(1, Claims(), 0, 0), 0
    for now_ms in range(0, 20 * period_ms, period_ms):
        met += (meets := shared.may_predict(now_ms))
        shared.watched(now_ms, waits=meets)
    assert met == waits
    assert shared.may_predict(now_ms + (30 if period_ms == 5_000 else 1_000))
