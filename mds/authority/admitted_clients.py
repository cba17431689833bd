"""AdmittedClients: makes a metadata node of a further filesystem refuse whom the first filesystem does not trust.

A client that the first restricts is served only once it has a record of grants here, which then decides. A client of
which this machine has not heard yet is not served either. So no delay and no outage gives a client more than it has.
"""

from collections.abc import Callable

from shoalfs.base.errors import DamagedRecord, PeerUnreachable, ShoalError
from shoalfs.base.filesystems import FIRST, Filesystems
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import Store
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.carriers.local_peer import Stranger
from shoalfs.transport.rpc.service import Service


class AdmittedClients:
    """``name``: of this filesystem. ``leads`` says whether this node's store is current."""

    def __init__(self, name: str, store: Store, service: Service, leads: Callable[[], bool]) -> None:
        self._name = name
        self._store = store
        self._service = service
        self._leads = leads
        self._table = Filesystems()
        service.client_refusal = self._refusal

    def apply(self, table: Filesystems) -> None:
        """Refuse by this table from now on."""
        self._table = table
        self._service.revoke(table.revoked)
        self.review()

    async def run(self, period_s: float) -> None:
        """Notice when a record of grants is deleted, until cancelled."""
        while True:
            await next_period(period_s)
            self.review()

    def review(self) -> None:
        """Close the connections that would be refused now."""
        for connection in self._service.accepted:
            if connection.client_name and (refusal := self._refusal(connection.client_name)):
                connection.close(str(refusal))

    def _refusal(self, client: str) -> ShoalError | None:
        if client in self._table.unrestricted:
            return None
        try:
            with self._store.read() as txn:
                if txn.get(keys.grants(client)) is not None:
                    return None
        except DamagedRecord as error:
            return PeerUnreachable(str(error))
        if client not in self._table.restricted or not self._leads():
            return PeerUnreachable(f"this node does not know yet what {client} may do")
        return Stranger(
            f"{client} is restricted in the filesystem {FIRST}, and has no grant in {self._name}: an operator gives "
            f"one with `shoal client allow {client} --path DIR --filesystem {self._name}`"
        )
