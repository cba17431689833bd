"""BadReplicaReports: reports missing and corrupt copies of chunks to the metadata service, so that they are replaced.

Readers find such copies. A writer knows of missing ones when not all targets of a group stored its chunk. Neither waits
for a report: findings are collected, without duplicates and up to a bound, and sent once a second. A lost report does
no harm: the next reader, inventories and scrubbing find the copy again.
"""

from contextlib import suppress
from typing import Final, Never

import trio

from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, ShoalError, wire_code
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import BAD_REPLICAS_MAX
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.mds.messages import REPORT_REPLICAS, BadReplica, ReportReplicas

_PAUSE_S: Final = 1.0


class BadReplicaReports:
    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._met: dict[tuple[TargetId, ChunkId], BadReplica] = {}
        self._some = trio.Event()

    def note(self, target: TargetId, chunk: ChunkId, error: ShoalError) -> None:
        """Record a target's error, if it concerns the copy."""
        if isinstance(error, ChunkMissing | ChunkCorrupt) and len(self._met) < BAD_REPLICAS_MAX:
            self._met[target, chunk] = BadReplica(target, chunk, wire_code(error))
            self._some.set()

    async def run(self) -> Never:
        """Send what was recorded, until cancelled."""
        while True:
            await self._some.wait()
            self._some = trio.Event()
            met, self._met = self._met, {}
            with suppress(ShoalError):  # a lost report does no harm
                await self._metadata.read(REPORT_REPLICAS, ReportReplicas(tuple(met.values())))
            await trio.sleep(_PAUSE_S)
