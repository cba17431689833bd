"""Cluster: how the driver reaches the cluster.

Each call has its own connection and session. Between two calls the driver holds no lease for which a mount could wait,
and it needs no recovery after an outage.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import connect_direct
from shoalfs.client.errors import ungrouped
from shoalfs.csi.refusal import Code, Refusal
from shoalfs.host import connection

CALL_S: Final = 50.0  # below the time after which the manifest's sidecars give up


@dataclass(frozen=True, slots=True)
class Cluster:
    """The options of the command. They are resolved again for each call: a node may join while its mounter runs."""

    choice: connection.ClusterChoice

    def reach(self) -> connection.Reach:
        """Return how to reach the cluster as an operator. Raises UserError."""
        return self.choice.locate()

    def files(self, root: str = "") -> AbstractAsyncContextManager[AsyncClient]:
        """Connect a client whose paths begin at ``root``. Raises OSError."""
        choice = self.choice
        return connect_direct(choice.mds, root=root, config=choice.config, state=choice.state, label="csi")

    def operator(self) -> AbstractAsyncContextManager[connection.Operator]:
        return ungrouped(connection.connect(self.reach()))


def run[T](work: Callable[[], Awaitable[T]], timeout_s: float = CALL_S) -> T:
    """Run ``work`` in this thread, which must have no event loop. Raises what it raises, and Refusal if the cluster
    does not answer."""

    async def in_time() -> T:
        with trio.move_on_after(timeout_s):
            return await work()
        raise Refusal(Code.UNAVAILABLE, f"the cluster has not answered in {timeout_s:g} s: see `shoal status`")

    return trio.run(in_time)
