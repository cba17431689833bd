"""Relays: fetches from chunkservers the inline bytes that the leader has only named (`chunkserver/inline_relay.py`)."""

import logging
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

import trio
import xxhash

from shoalfs.base.errors import PosixError, ShoalError, UserError
from shoalfs.mds.client.leader_finder import Members
from shoalfs.mds.messages import READ_INLINE, ClusterMap, InlineBatch, TargetState

log = logging.getLogger("shoal.mds.client.relays")

_TIMEOUT_MS: Final = 2_000
_AVOIDED_S: Final = 60.0


class Relays:
    """All mounts choose the same server for a batch. One that has failed is left out for a while."""

    def __init__(self, network: Members, cluster_map: Callable[[], ClusterMap]) -> None:
        self._network = network
        self._map = cluster_map
        self._failed_at: dict[str, float] = {}

    async def read(self, batches: Sequence[InlineBatch]) -> bytes | None:
        """Their bytes, one after another. None: the leader has to send them."""
        since, parts = trio.current_time() - _AVOIDED_S, []
        up = {target.address for target in self._map().targets if target.state == TargetState.UP}
        servers = [address for address in up if self._failed_at.get(address, -inf) < since]
        for batch in batches:
            if not servers or (data := await self._read(batch, servers)) is None:
                return None
            parts.append(data)
        return b"".join(parts)

    async def _read(self, batch: InlineBatch, servers: list[str]) -> memoryview | None:
        address = max(servers, key=lambda one: xxhash.xxh3_64_intdigest(batch.token + one.encode()))
        try:
            data = (await self._network.call(address, READ_INLINE, batch, timeout_ms=_TIMEOUT_MS)).payload
        except PosixError:
            return None  # a file has changed
        except (ShoalError, UserError) as error:
            log.info("%s does not relay inline files, so they are read from the leader: %s", address, error)
        else:
            if xxhash.xxh3_128_digest(data) == batch.checksum:
                return data
            log.warning("%s has relayed damaged bytes, so they are read from the leader: check its memory", address)
        self._failed_at[address] = trio.current_time()
        return None
