"""Passes chunks on to other chunkservers (see :mod:`~shoalfs.chunkserver.client.chain`).

The addresses come from the metadata service. Requests name targets and never addresses, so no client can make a server
connect to anything but a chunkserver of its cluster. The server fetches the cluster map when a target is not in it, and
again after a target could not be reached. At other times it does not wait for the metadata service.

Two rules keep servers from waiting for each other, each with its memory full of chunks for the other. Chunks that are
being passed on take at most half of the buffers, which leaves memory for chunks that end here. And a chunk that does
not fit is refused at once, so that its sender can use another way.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import DeadlineExceeded, Overloaded, PeerUnreachable, ShoalError, UserError
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import FORWARDED_BYTES_MAX
from shoalfs.chunkserver.client.chain import checked, failed, pass_on
from shoalfs.chunkserver.client.messages import PUT_CHAIN, ChainLink, PutChain
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import GET_MAP, GetMap
from shoalfs.transport.rpc.client_pool import Network

FORWARD_MAP_MS_MIN: Final = 1_000  # a cluster map that was stale is fetched again no more often than this


class Addresses:
    """The addresses of the cluster's targets."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader
        self._known: Mapping[TargetId, str] = {}
        self._doubted: set[TargetId] = set()  # Invariant: a subset of ``_known``
        self._fetched_at = -FORWARD_MAP_MS_MIN / 1000
        self._fetching = trio.Lock()

    async def of(self, target: TargetId) -> str:
        """Return a target's address. Raises PeerUnreachable if the cluster map does not have the target."""
        if target not in self._known or target in self._doubted:
            await self._fetch(target)
        if target not in self._known:
            raise PeerUnreachable(f"the cluster map that is known here has no target {target}")
        return self._known[target]

    def doubt(self, target: TargetId) -> None:
        """The target could not be reached at its known address."""
        if target in self._known:
            self._doubted.add(target)

    async def _fetch(self, target: TargetId) -> None:
        """Fetch the cluster map, unless that was done in the last FORWARD_MAP_MS_MIN. If it cannot be fetched, a known
        target keeps its address; for another one this raises ShoalError."""
        async with self._fetching:
            if trio.current_time() - self._fetched_at < FORWARD_MAP_MS_MIN / 1000:
                return
            self._fetched_at = trio.current_time()
            try:
                found = (await self._leader.call(GET_MAP, GetMap(wants_groups=False))).body
            except ShoalError:
                if target not in self._known:
                    raise
                return
            self._known = {one.id: one.address for one in found.targets}
            self._doubted.clear()


class Forwarder:
    """Passes chunks on to the next targets of their chain.

    ``counters``: chunks that other targets stored, that they did not store, and that were refused for lack of memory.
    ``further_bytes``: as of the server's service; half of them are for forwarding.
    """

    def __init__(self, network: Network, addresses: Addresses, further_bytes: Callable[[], int] = int) -> None:
        self._further_bytes = further_bytes
        self.counters: Counter[str] = Counter()
        self._network = network
        self._addresses = addresses
        self._held_bytes = 0

    async def forward(self, request: PutChain, payload: memoryview, timeout_s: float) -> tuple[ChainLink, ...]:
        """Store the chunk on ``request.targets``, none of which is here. Returns the result of each, errors of
        peers included. ``timeout_s`` is that of the sender. The payload must not change meanwhile."""
        if not request.targets:
            return ()
        if self._held_bytes + len(payload) > FORWARDED_BYTES_MAX + self._further_bytes() // 2:
            self.counters["forwards_refused"] += len(request.targets)
            full = Overloaded("the server is already forwarding as much as it can")
            return tuple(failed(target, full) for target in request.targets)
        self._held_bytes += len(payload)
        try:

            async def send(target: TargetId, left: Sequence[TargetId]) -> Sequence[ChainLink]:
                return await self._send(
                    target, msgspec.structs.replace(request, targets=tuple(left)), payload, timeout_s
                )

            passed = await pass_on([(target, target) for target in request.targets], send)
        finally:
            self._held_bytes -= len(payload)
        stored = sum(link.receipt is not None for link in passed.links)
        self.counters["forwards"] += stored
        self.counters["forwards_failed"] += len(passed.links) - stored
        return passed.links

    async def _send(
        self, target: TargetId, request: PutChain, payload: memoryview, timeout_s: float
    ) -> Sequence[ChainLink]:
        # A shorter timeout than the sender's: if a target hangs, this server can still try the next one, and answer.
        timeout_ms = max(1, int(1000 * timeout_s * len(request.targets) / (len(request.targets) + 1)))
        try:
            address: str | None = None
            with trio.move_on_after(timeout_ms / 1000):
                address = await self._addresses.of(target)
            if address is None:
                raise DeadlineExceeded(f"the metadata service did not say in time where target {target} is")
            reply = await self._network.call(address, PUT_CHAIN, request, payload, timeout_ms=timeout_ms)
        except ShoalError:
            self._addresses.doubt(target)
            raise
        except UserError as error:  # an address that this server cannot dial: others may
            raise PeerUnreachable(str(error)) from error
        return checked(request, reply.body.links)
