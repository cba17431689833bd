"""How fast inventories are asked for, so that the leader stays free for others."""

import heapq

import pytest

from shoalfs.chunkserver.heartbeat.agent import HURRIED_BEAT_MS
from shoalfs.mds.redundancy.inventory_pace import HURRIED_PER_S_MAX, USUAL_PER_S_MAX, Pace
from shoalfs.transport.base.limits import HEARTBEAT_MS, INVENTORY_PER_HEARTBEAT_MAX


def sweeps(servers, chunks_of, awaited=frozenset(), seconds=600):
    """Servers that beat as chunkservers do until all that they have was compared. Returns when each was done, in ms,
    and how many chunks were compared in each second."""
    pace, left, done, compared = Pace(), dict.fromkeys(range(servers), chunks_of), {}, [0] * seconds
    beats = [(1_000_000 + server, server, INVENTORY_PER_HEARTBEAT_MAX) for server in left]
    heapq.heapify(beats)
    while beats and beats[0][0] < 1_000_000 + seconds * 1_000:
        now_ms, server, count = heapq.heappop(beats)
        part = min(count, left[server])
        compared[(now_ms - 1_000_000) // 1_000] += part
        left[server] -= part
        if not left[server]:
            done.setdefault(server, now_ms - 1_000_000)
            continue
        count = pace.count(now_ms, str(server), servers, 1, hurried=True, awaited=server in awaited)
        pause_ms = HURRIED_BEAT_MS if count > INVENTORY_PER_HEARTBEAT_MAX else HEARTBEAT_MS
        heapq.heappush(beats, (now_ms + pause_ms, server, count))
    return done, compared


def test_a_small_cluster_is_looked_through_at_once():
    done, _ = sweeps(5, 20_000)
    assert len(done) == 5
    assert max(done.values()) < 3_000


def test_inventories_after_an_election_do_not_fill_the_thread():
    done, compared = sweeps(200, 50_000)
    assert len(done) == 200
    # What the first beats report was told by the leader before; and what was saved up is spent first.
    for second in range(5, len(compared) - 10):
        assert sum(compared[second : second + 10]) <= 10 * (HURRIED_PER_S_MAX + USUAL_PER_S_MAX) + HURRIED_PER_S_MAX


def test_whom_somebody_waits_for_comes_first():
    done, _ = sweeps(200, 50_000, awaited={150})
    assert done[150] < 5_000
    assert sorted(done.values())[100] > 50_000


def test_at_rest_many_servers_share_what_one_thread_can_compare():
    pace = Pace()
    for servers, count in ((1, 1_000), (15, 1_000), (150, 100), (600, 25)):
        times = range(0, 20_000 * HEARTBEAT_MS, HEARTBEAT_MS)
        asked = [pace.count(now_ms, "node", servers, 12, hurried=False, awaited=False) for now_ms in times]
        assert set(asked) <= {0, INVENTORY_PER_HEARTBEAT_MAX}
        assert sum(asked) / len(asked) == pytest.approx(count, rel=0.15)


def test_in_a_large_cluster_a_target_rests_between_sweeps():
    pace = Pace()
    for members, rest_ms in ((6 * 48, 0), (2_400 * 48, 115_200)):
        assert pace.may_begin(0, members, members)
        pace.began(0, members, members)
        assert pace.may_begin(rest_ms, members, members)
        assert pace.may_begin(rest_ms - 1, members, members) == (not rest_ms)
