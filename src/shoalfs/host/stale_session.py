"""Closes the session that a killed mount has left, for which other clients wait until its TTL has expired.

A command that unmounts a dead mount knows that its process has ended, and can close the session at once.
"""

import logging
import os

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.host import mountinfo
from shoalfs.host.connection import LEADER_TIMEOUT_MS, locate, own_name
from shoalfs.host.state_dir import StateDir
from shoalfs.process.progress import say

log = logging.getLogger("shoal.host.stale_session")


def end_session(mounted: mountinfo.Mount, state: str | None, config: str | None = None) -> None:
    """Close the session of the mount that was ``mounted``, if there is one. If that fails, the session expires."""
    from shoalfs.host.previous_session import session_file

    path = StateDir(state).session_file(mounted.point)
    if not os.path.exists(path):
        return
    with session_file(path) as previous:
        if previous is None or not previous.nonce:
            return
        import trio

        from shoalfs.mds.client.session import SessionStart, caches_nothing, open_session
        from shoalfs.mds.messages import CLIENT
        from shoalfs.transport.rpc.client_pool import open_network
        from shoalfs.transport.wire.session import Hello

        async def end() -> None:
            """Open a session in its place, as the next mount there would."""
            hello = Hello(role=CLIENT, name=own_name())
            reach = locate(None, config, state, mounted)
            async with (
                open_network(reach.carriers(), hello, caches_nothing()) as network,
                open_session(network, reach.mds, own_name(), start=SessionStart(LEADER_TIMEOUT_MS, previous=previous)),
            ):
                pass

        try:
            trio.run(end)
        except* (ShoalError, UserError) as errors:
            log.info("cannot close the session of %s, it will expire: %s", mounted.point, errors.exceptions[0])
            say(f"{mounted.point}: the cluster is unreachable: other clients may wait a few seconds for its open files")
