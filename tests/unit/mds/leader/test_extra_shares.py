"""The leader's and the clients' rules for shares of the reserves, together."""

import random
from types import SimpleNamespace as Fake

import pytest
from msgspec.structs import replace

from shoalfs.base.limits import HEARTBEAT_MS, MIB
from shoalfs.fs.data.pool_share import PoolShare
from shoalfs.mds import messages as m
from shoalfs.mds.leader.reservations import Reservations
from shoalfs.mds.messages.pool_space import Space

POOL, HALF = 1, 100 * MIB


class Site:
    def __init__(self, mounts):
        self.leader, self.available_percent, self._now_ms = Reservations(), 50, 0
        self.sessions = Fake(count=mounts, knows=lambda session: True, silent=set(), unreported=set())
        self.budgets = [Fake(used_bytes=0, bytes_max=1024 * MIB) for _ in range(mounts)]
        self.shares, self.rooms = [PoolShare(one, lambda: None) for one in self.budgets], [m.Room()] * mounts
        for mount in [*range(mounts)] * 2:
            self.renew(mount)

    def renew(self, mount, is_answered=True):
        share, self._now_ms = self.shares[mount], self._now_ms + HEARTBEAT_MS
        wanted, held = share.report(self.rooms[mount], self.budgets[mount].used_bytes)
        self.rooms[mount] = replace(self.rooms[mount], extra=min(self.rooms[mount].extra, wanted))
        renewal = m.Renew(mount, reserves=True, extra_wanted=wanted, extra_held=held)
        index, targets = Fake(targets={}, pools={POOL: Fake(id=POOL)}), self
        room = self.leader.in_pools(self.sessions, renewal, index, targets, self._now_ms)
        if is_answered:
            self.rooms[mount] = room

    def space(self, index, pool, now_ms):
        return Space(100, 100, self.available_percent)

    def fill(self, mount):
        """Accept as much as the share allows. Returns its size in MiB."""
        size_bytes, budget = self.shares[mount].size_bytes(self.rooms[mount], POOL, HALF), self.budgets[mount]
        budget.used_bytes = max(budget.used_bytes, size_bytes)
        return round(size_bytes / MIB)

    def write(self, mount):
        self.budgets[mount].used_bytes = 0
        self.fill(mount)
        self.renew(mount)
        return self.fill(mount)


def test_idle_mounts_take_no_share_while_the_pool_has_room():
    site = Site(100)
    assert (site.fill(0), site.write(0)) == (1, 100)
    assert [(site.write(1), site.write(0)) for _ in range(3)][-1] == (50, 50)
    site.available_percent = 9
    assert site.write(0) == 1


def test_dead_writer_gets_the_reserve_when_the_pool_runs_short():
    site = Site(100)
    site.write(0)
    site.sessions.silent.add(0)
    assert (site.write(1), site.rooms[1].full_pools) == (100, ())
    site.available_percent = 9
    site.renew(2)
    assert site.rooms[2].full_pools == (POOL,)


def test_new_leader_grants_nothing_that_may_be_held():
    site = Site(100)
    site.write(0)
    site.leader, site.sessions.unreported = Reservations(), {0}
    for mount in range(1, 100):
        site.renew(mount)
    assert site.write(1) == 1
    site.renew(0)
    site.sessions.unreported = set()
    assert site.write(1) == 2


@pytest.mark.parametrize("seed", range(10))
def test_accepted_bytes_fit_the_reserves_in_any_order(seed):
    site, chance = Site(20), random.Random(seed)
    for mount in range(20):
        site.fill(mount)
    for _ in range(2000):
        mount, step = chance.randrange(2 + seed), chance.random()
        if step < 0.3:
            site.fill(mount)
        elif step < 0.5:
            site.budgets[mount].used_bytes //= chance.choice((2, 100))
        else:
            site.renew(mount, is_answered=chance.random() < 0.7)
        assert sum(budget.used_bytes for budget in site.budgets) <= 2 * HALF
