"""What the leader reports of the room for changes that return early, and how much a full store takes."""

import errno
from types import SimpleNamespace as Fake

import msgspec
import pytest

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import HEARTBEAT_MS, MIB
from shoalfs.mds import messages as m
from shoalfs.mds.leader import reservations
from shoalfs.mds.leader.reservations import Reservations

GIB = 1024 * MIB


def test_the_reserves_are_divided_among_the_sessions_that_use_them_and_the_one_that_asks():
    room, known = Reservations(), {1, 2, 3}

    def sharers(session, *, reserves):
        return room.sharers(Fake(count=len(known), knows=known.__contains__), m.Renew(session, reserves=reserves))

    assert [sharers(1, reserves=True), sharers(2, reserves=True), sharers(3, reserves=False)] == [1, 2, 3]
    known.difference_update({2, 3})
    assert sharers(1, reserves=True) == 1


def test_a_pool_is_full_when_each_group_has_a_full_target():
    room, used_bytes = Reservations(), {1: GIB - MIB, 2: 0, 3: 0}
    groups = [Fake(pool=1, targets=(1, 2)), Fake(pool=1, targets=(2, 3)), Fake(pool=2, targets=(1,))]
    index = Fake(
        targets={number: Fake(id=number, state=m.TargetState.UP) for number in used_bytes},
        map=Fake(groups=groups, pools=[Fake(id=1), Fake(id=2)]),
    )
    targets = Fake(filled=lambda number: Fake(used_bytes=used_bytes[number], capacity_bytes=GIB, failed=False))
    assert room.full_pools(index, targets, 0) == (2,)
    used_bytes[3] = GIB
    assert room.full_pools(index, targets, HEARTBEAT_MS) == (1, 2)


def test_a_full_store_takes_a_bounded_amount_from_each_session(monkeypatch):
    monkeypatch.setattr(reservations, "FULL_STORE_BYTES_MAX", 150)
    room, commit = Reservations(), [Fake(op=m.Op.COMMIT_INLINE, body=msgspec.Raw(bytes(100)))]
    room.admit(1, commit, lambda: True)
    room.admit(2, commit, lambda: True)
    with pytest.raises(PosixError, check=lambda error: error.errno == errno.ENOSPC):
        room.admit(1, commit, lambda: True)
    room.admit(1, commit, lambda: False)
    room.admit(1, commit, lambda: True)
