"""Makes all sessions commit what they have changed under leases, as a snapshot needs it."""

import trio

from shoalfs.base.errors import NotLeader
from shoalfs.base.ids import SessionId
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.session_table import SessionTable

_PAUSE_S = 0.05


async def commit_all(coherence: Coherence, sessions: SessionTable, waiting: set[SessionId]) -> None:
    """Return when every change is committed whose call has returned before this one, or is lost with its session. It
    takes as long as a session fails to commit: the caller sets the deadline, and finds those in ``waiting``. Raises
    NotLeader."""
    while sessions.unreported and not coherence.is_over:  # noqa: ASYNC110 - a pure table; their leases are not known yet
        await trio.sleep(_PAUSE_S)
    waiting.update(filter(coherence.table.written, coherence.table.sessions()), coherence.recalls.behind)
    waiting.update(*(shared.parts.holders() for shared in coherence.sharing.inodes.values()))

    async def ask(session: SessionId) -> None:
        while not await coherence.recalls.write_back_all(session):  # noqa: ASYNC110 - each round is a request
            await trio.sleep(_PAUSE_S)
        waiting.discard(session)

    async with trio.open_nursery() as nursery:
        for session in waiting:
            nursery.start_soon(ask, session)
    if coherence.is_over:
        raise NotLeader
