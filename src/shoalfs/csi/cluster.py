"""Cluster: how the driver reaches the cluster.

Each call has its own connection and session. Between two calls the driver holds no lease for which a mount could wait,
and it needs no recovery after an outage.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.base.filesystems import FIRST
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import connect_direct
from shoalfs.client.errors import ungrouped
from shoalfs.csi.refusal import Code, Refusal
from shoalfs.host import connection, filesystems
from shoalfs.process import filesystem_config

CALL_S: Final = 50.0  # below the time after which the manifest's sidecars give up


@dataclass(frozen=True, slots=True)
class Cluster:
    """The options of the command. They are resolved again for each call: a node may join while its mounter runs."""

    choice: connection.ClusterChoice

    def reach(self) -> connection.Reach:
        """Return how to reach the cluster as an operator. Raises UserError."""
        return self.choice.first()

    def further(self) -> list[str]:
        """The names of the further filesystems. Raises UserError and ShoalError."""
        return [reach.filesystem for reach in self.choice.further(self.reach())]

    def first(self) -> Cluster:
        """How to reach the cluster's first filesystem. Raises UserError."""
        reach = self.reach()
        return self._at(reach.config, FIRST) if reach.filesystem else self

    def _at(self, config: str, filesystem: str) -> Cluster:
        return Cluster(connection.ClusterChoice(None, filesystem_config.path_of(config, filesystem), self.choice.state))

    def of(self, filesystem: str, missing: Code = Code.NOT_FOUND) -> Cluster:
        """How to reach a further filesystem; "": the driver's own.

        Raises Refusal with the code ``missing`` only if the cluster has said that it has none of that name.
        """
        if not filesystem:
            return self
        config = self.reach().config
        if not config or not (
            filesystem in filesystems.last_table_of(config).ready or filesystem in filesystems.table_of(config).ready
        ):
            raise Refusal(missing, f"filesystem {filesystem}: the cluster has none: see `shoal filesystem list`")
        return self._at(config, filesystem)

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
