"""When a chunkserver or a mount of a large cluster is to send its next heartbeat or renewal. Pure.

A request that wakes the leader's thread costs more than one that follows another: the thread returns from the kernel,
and finds little in the processor's caches. So peers are told to come together, at the beginning of slots that are short
enough for a client's request to wait behind one of them. Many chunkservers also come less often.

A pause counts from when the peer sent its request. 0 leaves it to the peer. Peers of older releases ignore it.
"""

from typing import Final

from shoalfs.transport.base.limits import HEARTBEAT_MS, HEARTBEAT_MS_MAX, SESSION_RENEWALS_PER_TTL

SLOT_MS: Final = 50
FEW_PEERS_MAX: Final = 100  # of one kind; they are told nothing

_SLOTS_MIN: Final = 10  # in a period; a slot would change a shorter one too much


def heartbeat_period_ms(servers: int) -> int:
    """On average, of a server that has nothing to do."""
    return min(max(HEARTBEAT_MS, HEARTBEAT_MS * servers // FEW_PEERS_MAX), HEARTBEAT_MS_MAX - SLOT_MS)


def heartbeat_pause_ms(now_ms: int, servers: int, *, has_orders: bool) -> int:
    """The results of orders are not to wait longer than in a small cluster."""
    return _to_slot(now_ms, HEARTBEAT_MS if has_orders else heartbeat_period_ms(servers), servers)


def renewal_pause_ms(now_ms: int, sessions: int, ttl_ms: int) -> int:
    """As often as in a small cluster, because the rest of the TTL is how long a mount can do without the leader."""
    return _to_slot(now_ms, ttl_ms // SESSION_RENEWALS_PER_TTL, sessions)


def _to_slot(now_ms: int, period_ms: int, peers: int) -> int:
    """To the nearest one, so that a peer which is a little early or late keeps its own."""
    if peers <= FEW_PEERS_MAX or period_ms < _SLOTS_MIN * SLOT_MS:
        return 0
    return (now_ms + period_ms + SLOT_MS // 2) // SLOT_MS * SLOT_MS - now_ms
