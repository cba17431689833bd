"""Sorts the removed files on some targets by who still has them open.

A client that has died must not keep the space of files that others have removed. Such a file can be *abandoned*: the
leader forgets that silent sessions have it open, and removes it. Their sessions stay, and a program that returns to the
file gets an error. A file that the client may have removed itself, or is writing, is its own data, and is safe for ten
minutes.
"""

from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.ids import InodeId, PoolId, SessionId
from shoalfs.mds.leader import peer_pace
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import pool_overlap
from shoalfs.mds.redundancy.freed_space import FreedSpace
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn

OWN_FILES_KEPT_MS: Final = 600_000  # of silence

_ORPHANS_MAX: Final = 1_000
_END_ROWS: Final = 4


@dataclass
class RemovedFiles:
    """All sizes are those on the disks, with the room that fallocate has reserved there."""

    closed_bytes: int = 0  # of those that are about to become garbage
    of_others: dict[InodeId, int] = field(default_factory=dict)  # only silent sessions have them open
    own: dict[InodeId, int] = field(default_factory=dict)  # likewise, and their ten minutes are over
    doubtful_bytes: int = 0  # of those that depend on whether a session renews, or on its report to a new leader


def survey(txn: BulkTxn, state: LeaderState, pools: set[PoolId], now_ms: int) -> RemovedFiles:
    """Looks at the first _ORPHANS_MAX removed files."""
    found, sessions, index = RemovedFiles(), state.sessions, state.map_index(txn)
    if not (orphans := scans.orphans(txn, _ORPHANS_MAX)):
        return found
    freed = FreedSpace(_END_ROWS)
    late = _late_sessions(state, now_ms)
    holders = sessions.holders_among(set(orphans))
    for ino in orphans:
        if not late.issuperset(held_by := holders.get(ino, ())):
            continue
        if (inode := records.INODE.load(txn, keys.inode(ino))) is None:
            continue
        pool, size_bytes = index.pools.get(inode.pool), 0
        replicas, data = (pool.replicas, pool.data) if pool else (1, 1)
        if pools & pool_overlap.pools_of_file(txn, index, inode):
            size_bytes = inode.used_bytes * replicas // data
            if held_by:
                size_bytes = freed.of(txn, index, state.history(), inode, pools).size_bytes
        if inode.reserved is not None and inode.pool in pools:
            size_bytes += inode.reserved.left_bytes * replicas // data
        if not size_bytes:
            continue
        if sessions.unreported:
            found.doubtful_bytes += size_bytes
        elif not held_by:
            found.closed_bytes += size_bytes
        elif any(_is_own(state, session, ino) for session in held_by):
            if all(sessions.silent_ms(session, now_ms) >= OWN_FILES_KEPT_MS for session in held_by):
                found.own[ino] = size_bytes
        elif sessions.silent.issuperset(held_by):
            found.of_others[ino] = size_bytes
        else:
            found.doubtful_bytes += size_bytes
    return found


def _late_sessions(state: LeaderState, now_ms: int) -> set[SessionId]:
    """Return the sessions that are silent, or have missed a renewal."""
    sessions = state.sessions
    due_ms = peer_pace.renewal_due_ms(sessions.count, sessions.ttl_ms)
    return {session for session, _, _, ago_ms in sessions.describe(now_ms) if ago_ms > due_ms}


def _is_own(state: LeaderState, session: SessionId, ino: InodeId) -> bool:
    coherence = state.coherence
    if coherence is not None and (ino in coherence.sharing.inodes or ino in coherence.table.written(session)):
        return True
    return state.sessions.may_have_removed(session, ino)
