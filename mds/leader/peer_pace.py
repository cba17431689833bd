"""When a chunkserver or a mount of a large cluster is to send its next heartbeat or renewal. Pure.

A request that wakes the leader's thread costs more than one that follows another: the thread returns from the kernel,
and finds little in the processor's caches. So the leader schedules the peers' requests together, at the beginning of
slots that are short enough for a client's request to wait behind one of them. Many peers also send less often.

A pause counts from when the peer sent its request. 0 leaves it to the peer.
"""

from typing import Final

from shoalfs.base.limits import HEARTBEAT_MS, HEARTBEAT_MS_MAX, LEASE_TTLS, SESSION_RENEWALS_PER_TTL

SLOT_MS: Final = 100
FEW_PEERS_MAX: Final = 100  # of one kind; up to this number the leader sets no pause
RENEWALS_PER_S: Final = 125  # of all mounts together, as far as their leases allow

_SLOTS_MIN: Final = 10  # in a period; a slot would change a shorter one too much


def heartbeat_period_ms(servers: int) -> int:
    """Return the mean time between the heartbeats of a server that has nothing to do."""
    return min(max(HEARTBEAT_MS, HEARTBEAT_MS * servers // FEW_PEERS_MAX), HEARTBEAT_MS_MAX - SLOT_MS)


def heartbeat_pause_ms(now_ms: int, servers: int, *, has_orders: bool) -> int:
    """The results of orders are not to wait longer than in a small cluster."""
    return _to_slot(now_ms, HEARTBEAT_MS if has_orders else heartbeat_period_ms(servers), servers)


def pressed_pause_ms(servers: int) -> int:
    """Between the heartbeats of few servers, while writers wait for deletions: each takes two heartbeats."""
    return max(2 * SLOT_MS, HEARTBEAT_MS * servers // FEW_PEERS_MAX)


def renewal_period_ms(sessions: int, ttl_ms: int) -> int:
    """Return the time between a session's renewals, which grows with the number of sessions.

    It is at most half of the time for which a mount may use its leases: the other half is how long it can do without
    the leader, and has room for a renewal that is lost.
    """
    usual_ms, longest_ms = ttl_ms // SESSION_RENEWALS_PER_TTL, round(ttl_ms * LEASE_TTLS / 2)
    return min(max(usual_ms, 1000 * sessions // RENEWALS_PER_S), longest_ms)


def renewal_due_ms(sessions: int, ttl_ms: int) -> int:
    """The time after which a session has missed a renewal."""
    return 7 * renewal_period_ms(sessions, ttl_ms) // 5


def renewal_slack_ms(sessions: int, ttl_ms: int) -> int:
    """Return by how much sessions that renew less often than usual outlast their TTL, so that they survive the same
    cuts.
    """
    return renewal_period_ms(sessions, ttl_ms) - ttl_ms // SESSION_RENEWALS_PER_TTL


def renewal_pause_ms(now_ms: int, sessions: int, ttl_ms: int) -> int:
    return _to_slot(now_ms, renewal_period_ms(sessions, ttl_ms), sessions)


def requests_per_s(servers: int, sessions: int, ttl_ms: int) -> int:
    """The heartbeats and renewals of a cluster at rest."""
    return 1000 * servers // heartbeat_period_ms(servers) + 1000 * sessions // renewal_period_ms(sessions, ttl_ms)


def _to_slot(now_ms: int, period_ms: int, peers: int) -> int:
    """To the nearest one, so that a peer which is a little early or late keeps its own."""
    if peers <= FEW_PEERS_MAX or period_ms < _SLOTS_MIN * SLOT_MS:
        return 0
    return (now_ms + period_ms + SLOT_MS // 2) // SLOT_MS * SLOT_MS - now_ms
