"""SessionWatch: replaces a session that ended while the process stood still, before a change is sent under it.

A client runs inside its user's process. It cannot renew its session or answer recalls while a C function holds the
interpreter's lock, or while the process is stopped, and the leader then ends the session. Between calls the client has
nothing uncommitted, so that loses nothing. But a change that is sent under the ended session fails, and repeating it is
not safe: the client cannot know whether an earlier attempt was applied.
"""

import logging
from contextlib import suppress
from typing import Final, NoReturn

import trio

from shoalfs.base.errors import SessionGone
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import LEASE_TTLS, RECALL_TIMEOUT_TTLS
from shoalfs.mds.client.leader_finder import RETRY_MS
from shoalfs.mds.client.session import MdsClient, boot_time
from shoalfs.mds.messages import GETATTR, GetAttr

log = logging.getLogger("shoal.client")

_TRUSTED_TTLS: Final = 0.75 * RECALL_TIMEOUT_TTLS  # the leader fences no session that was silent for less
_LOOK_S: Final = 1.0
_LOOKS_BEFORE_WARNING: Final = 3  # counted, not timed: a pause of this process is no silence of the leader


class SessionWatch:
    """Confirms that a client's session is alive. ``nodes`` are the metadata service's addresses, for messages."""

    def __init__(self, session: MdsClient, nodes: tuple[str, ...]) -> None:
        self._session = session
        self._nodes = nodes
        self._confirmed_s = 0.0  # when the last request of :meth:`confirm` was sent, on boot_time()

    @property
    def _is_trusted(self) -> bool:
        ttl_s = self._session.ttl_ms / 1000
        renewed_s = self._session.leased_until - LEASE_TTLS * ttl_s
        return boot_time() - max(renewed_s, self._confirmed_s) < _TRUSTED_TTLS * ttl_s

    async def confirm(self) -> None:
        """Return when the client has a live session: at once, unless it has not been in contact with the leader
        lately. Raises ShoalError."""
        if self._is_trusted:
            return
        sent_s = boot_time()
        with suppress(SessionGone):  # a new session is open when this is raised
            await self._session.read(GETATTR, GetAttr(ROOT_INODE, self._session.session))
        self._confirmed_s = sent_s

    async def warn_of_silence(self) -> NoReturn:
        """Log once for each outage what calls are waiting for."""
        silent_looks = 0
        while True:
            await trio.sleep(_LOOK_S)
            has_leases = boot_time() < self._session.leased_until
            silent_looks = 0 if has_leases else silent_looks + 1
            if silent_looks == _LOOKS_BEFORE_WARNING:
                log.warning(
                    "the metadata service at %s does not answer: each call waits for it for up to %d s",
                    ", ".join(self._nodes),
                    RETRY_MS // 1000,
                )
