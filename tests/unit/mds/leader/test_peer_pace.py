"""When the peers of a large cluster come."""

import random

import pytest

from harness.in_process.invented import CAPACITY, DISKS_PER_SERVER, InventedCluster, groups, targets
from shoalfs.base.ids import chunk_id
from shoalfs.base.limits import HEARTBEAT_MS, HEARTBEAT_MS_MAX, SESSION_RENEWALS_PER_TTL, SESSION_TTL_MS
from shoalfs.chunkserver.heartbeat.report_state import ReportState
from shoalfs.mds import messages as m
from shoalfs.mds.leader.peer_pace import FEW_PEERS_MAX, SLOT_MS, heartbeat_pause_ms, renewal_pause_ms

RENEWAL_MS = SESSION_TTL_MS // SESSION_RENEWALS_PER_TTL


def test_few_peers_are_told_nothing():
    assert not heartbeat_pause_ms(17, FEW_PEERS_MAX, has_orders=False)
    assert not renewal_pause_ms(17, FEW_PEERS_MAX, SESSION_TTL_MS)


@pytest.mark.parametrize("servers", [FEW_PEERS_MAX + 1, 150, 200, 10_000])
def test_no_pause_is_longer_than_the_timeouts_allow(servers):
    for now_ms in range(2 * SLOT_MS):
        assert HEARTBEAT_MS - SLOT_MS < heartbeat_pause_ms(now_ms, servers, has_orders=False) <= HEARTBEAT_MS_MAX
        assert abs(heartbeat_pause_ms(now_ms, servers, has_orders=True) - HEARTBEAT_MS) <= SLOT_MS // 2


@pytest.mark.parametrize(("mounts", "period_ms"), [(101, 2_000), (500, 4_000), (750, 6_000), (10_000, 8_000)])
def test_many_mounts_renew_less_often_but_in_the_middle_of_their_leases(mounts, period_ms):
    for now_ms in range(2 * SLOT_MS):
        assert abs(renewal_pause_ms(now_ms, mounts, SESSION_TTL_MS) - period_ms) <= SLOT_MS // 2


def test_mounts_come_in_slots_and_stay_spread_over_all_of_them():
    chance = random.Random(1)
    times_ms = [chance.randrange(RENEWAL_MS) for _ in range(500)]
    for _ in range(200):
        arrivals_ms = [at_ms + chance.randrange(-10, 10) for at_ms in times_ms]
        times_ms = [at_ms + renewal_pause_ms(at_ms, len(times_ms), SESSION_TTL_MS) for at_ms in arrivals_ms]
    assert {at_ms % RENEWAL_MS for at_ms in times_ms} == set(range(0, RENEWAL_MS, SLOT_MS))


def test_server_of_a_large_cluster_comes_less_often_unless_it_has_orders():
    disks = targets(200 * DISKS_PER_SERVER)
    cluster, server = InventedCluster(disks, groups(disks[:36])), ReportState("server-0")
    cluster.beat()

    def pause_ms():
        sent = m.Heartbeat("server-0", (m.TargetReport(1, 1, CAPACITY, 0, 0),))
        with cluster.store.read() as txn:
            server.answered(sent, cluster.beats.heartbeat(txn, sent))
        return server.pause_ms

    assert pause_ms() == HEARTBEAT_MS_MAX - SLOT_MS
    cluster.state.garbage.add([chunk_id(1, 1)], cluster.index())
    assert pause_ms() == HEARTBEAT_MS


@pytest.mark.parametrize(("told_ms", "pause_ms"), [(0, HEARTBEAT_MS), (10**9, HEARTBEAT_MS_MAX)])
def test_server_that_is_told_nothing_or_too_much_stays_within_its_bounds(told_ms, pause_ms):
    server = ReportState("server")
    server.answered(m.Heartbeat("server", ()), m.HeartbeatReply(1, (), told_ms))
    assert server.pause_ms == pause_ms
