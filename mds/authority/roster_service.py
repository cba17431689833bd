"""RosterService: serves the roster from this node's store, and makes this node refuse revoked certificates."""

import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.method import Nothing
from shoalfs.mds.messages.roster import (
    GET_REVOKED,
    GET_ROSTER,
    REVOCATION_MS,
    Revocation,
    Revoked,
    Roster,
)
from shoalfs.mds.model.access import roster
from shoalfs.mds.store.txn import Store
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

log: Final = logging.getLogger("shoal.mds.authority")


class RosterService:
    """Answers requests for the roster, and keeps this node's list of revoked certificates current.

    ``leading`` returns when this node may answer as the leader.
    """

    def __init__(self, store: Store, service: Service, leading: Callable[[], Awaitable[None]]) -> None:
        self._store = store
        self._service = service
        self._leading = leading
        service.add(GET_ROSTER, self._get_roster)
        service.add(GET_REVOKED, self._get_revoked)
        self._enforce()

    async def run(self) -> None:
        """Follow the store until cancelled; followers, too."""
        while True:
            await next_period(REVOCATION_MS / 1000)
            self._enforce()

    def _enforce(self) -> None:
        try:
            with self._store.read() as txn:
                revocations = roster.records_of(txn, Revocation)
        except DamagedRecord as error:
            log.error("cannot read which certificates are revoked, those known so far stay refused: %s", error)
        else:
            self._service.revoke(Roster(0, revocations=revocations).revoked_peers)

    async def _get_roster(self, call: Call, request: Nothing, payload: memoryview) -> Roster:
        await self._leading()
        with self._store.read() as txn:
            return roster.load(txn, int(time.time()))

    async def _get_revoked(self, call: Call, request: Nothing, payload: memoryview) -> Revoked:
        await self._leading()
        with self._store.read() as txn:
            return Revoked(Roster(0, revocations=roster.records_of(txn, Revocation)).revoked_peers)
