"""How fast inventories are asked for, so that the leader stays free for others."""

import heapq

import pytest

from shoalfs.base.limits import (
    BACKGROUND_PERCENT_DEFAULT,
    HEARTBEAT_MS,
    INVENTORY_PER_HEARTBEAT_MAX,
    SESSION_TTL_MS,
)
from shoalfs.chunkserver.heartbeat.report_state import HURRIED_BEAT_MS
from shoalfs.mds.leader import peer_pace
from shoalfs.mds.messages import INVENTORY_CHUNKS_MAX
from shoalfs.mds.redundancy import inventory_pace
from shoalfs.mds.redundancy.inventory_pace import (
    HURRIED_US_PER_S_MIN,
    USUAL_PER_S_MAX,
    Pace,
    hurried_us_per_s,
    usual_count,
)

SPARE_US_PER_S = hurried_us_per_s(BACKGROUND_PERCENT_DEFAULT, peer_pace.requests_per_s(200, 1_000, SESSION_TTL_MS))


def sweeps(servers, chunks_of, awaited=frozenset(), seconds=600, *, is_beside=False, us_per_s=SPARE_US_PER_S):
    """Servers that beat as chunkservers do until all that they have was compared. Returns when each was done, in ms,
    and how many chunks were compared in each second."""
    pace, left, done, compared = Pace(), dict.fromkeys(range(servers), chunks_of), {}, [0] * seconds
    beats = [(1_000_000 + server * 1_000 // servers, server, INVENTORY_PER_HEARTBEAT_MAX) for server in left]
    heapq.heapify(beats)
    while beats and beats[0][0] < 1_000_000 + seconds * 1_000:
        now_ms, server, count = heapq.heappop(beats)
        part = min(count, left[server])
        compared[(now_ms - 1_000_000) // 1_000] += part
        left[server] -= part
        if not left[server]:
            done.setdefault(server, now_ms - 1_000_000)
            continue
        count = usual_count(now_ms, str(server), servers, is_beside=is_beside)
        if pace.may_hurry(now_ms, us_per_s, awaited=server in awaited):
            count = pace.hurry({1: left[server]}, 1, is_beside=is_beside)[1]
        pause_ms = HURRIED_BEAT_MS if count > INVENTORY_PER_HEARTBEAT_MAX else HEARTBEAT_MS
        heapq.heappush(beats, (now_ms + pause_ms, server, count))
    return done, compared


def test_a_small_cluster_is_looked_through_at_once():
    done, _ = sweeps(5, 20_000, us_per_s=hurried_us_per_s(BACKGROUND_PERCENT_DEFAULT, 10))
    assert len(done) == 5
    assert max(done.values()) < 5_000


def test_inventories_after_an_election_do_not_fill_the_thread():
    done, compared = sweeps(200, 50_000)
    assert len(done) == 200
    hurried_per_s = SPARE_US_PER_S / inventory_pace.CHUNK_US
    # What the first beats report was told by the leader before; and what was saved up is spent first.
    for second in range(5, len(compared) - 10):
        assert sum(compared[second : second + 10]) <= 10 * (hurried_per_s + USUAL_PER_S_MAX) + hurried_per_s


def test_beside_the_thread_a_hundredth_of_three_billion_copies_takes_a_minute_and_a_half():
    done, _ = sweeps(200, 150_000, is_beside=True)
    assert len(done) == 200
    assert max(done.values()) < 90_000


def test_whom_somebody_waits_for_comes_first():
    done, _ = sweeps(200, 50_000, awaited={150})
    assert done[150] < 8_000
    assert sorted(done.values())[100] > 50_000


def test_copies_that_were_found_missing_hold_back_the_search_for_more():
    pace = Pace()
    assert pace.may_hurry(1_000, SPARE_US_PER_S, awaited=True)
    pace.found_missing(16_000)
    assert not pace.may_hurry(2_000, SPARE_US_PER_S, awaited=True)
    assert pace.may_hurry(40_000, SPARE_US_PER_S, awaited=True)


def test_hours_of_copying_hold_back_urgent_reports_for_half_a_minute_only():
    pace = Pace()
    pace.found_missing(10**7)
    assert pace.may_hurry(31_000, SPARE_US_PER_S, awaited=True)


@pytest.mark.parametrize(
    ("is_beside", "servers", "mean"),
    [(False, 1, 1_000), (False, 15, 1_000), (False, 150, 100), (False, 600, 25), (True, 16, 1_000), (True, 200, 320)],
)
def test_at_rest_many_servers_take_turns(is_beside, servers, mean):
    times = range(0, 40_000 * HEARTBEAT_MS, HEARTBEAT_MS)
    asked = [usual_count(now_ms, "node", servers, is_beside=is_beside) for now_ms in times]
    assert set(asked) <= {0, INVENTORY_CHUNKS_MAX if is_beside else INVENTORY_PER_HEARTBEAT_MAX}
    assert sum(asked) / len(asked) == pytest.approx(mean, rel=0.15)


def test_in_a_large_cluster_a_target_rests_between_sweeps():
    pace = Pace()
    for members, rest_ms in ((6 * 48, 0), (2_400 * 48, 115_200)):
        assert pace.may_begin(0, members, members)
        pace.began(0, members, members)
        assert pace.may_begin(rest_ms, members, members)
        assert pace.may_begin(rest_ms - 1, members, members) == (not rest_ms)


def test_urgent_reports_get_what_the_peers_leave_and_never_nothing():
    shares = [hurried_us_per_s(20, requests_per_s) for requests_per_s in (0, 100, 200, 10_000)]
    assert 200_000 > shares[0] > shares[1] > shares[2] > shares[3] == HURRIED_US_PER_S_MIN
    assert hurried_us_per_s(50, 200) == shares[2] + 300_000


@pytest.mark.parametrize("speed", [0.5, 1, 2])
def test_repairs_take_idle_time_and_yield_to_clients(speed):
    """``speed``: of the processor, compared with the one of the costs."""
    idle, now_ms, busy_s = inventory_pace.IdleTime(), 0, 0.0

    def share_of_repairs(clients, seconds):
        nonlocal now_ms, busy_s
        shares = []
        for _ in range(4 * seconds):
            shares.append(idle.us_per_s / 1e6 / speed)
            now_ms, busy_s = now_ms + 250, busy_s + min(1, clients + shares[-1]) / 4
            idle.measure(now_ms, busy_s.__float__, is_used_up=True)
        return shares[-1]

    assert 0.25 <= share_of_repairs(0.1, 5) <= 0.51
    assert share_of_repairs(0.7, 2) < 0.01
    assert 0.15 <= share_of_repairs(0.3, 5) <= 0.31


def test_many_servers_collect_their_results_for_longer():
    assert inventory_pace.results_pause_ms(3, 600_000) < 50
    assert inventory_pace.results_pause_ms(200, 600_000) == HEARTBEAT_MS
