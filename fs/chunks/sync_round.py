"""One round of requests that make targets write chunks to their disks."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import batched
from typing import Final

from shoalfs.base.errors import ShoalError, TargetDown
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Chunks
from shoalfs.fs.chunks.placement import Placement
from shoalfs.mds.messages import Receipt

SYNC_CHUNKS_MAX: Final = 1_000  # ids in one SYNC


async def sync_once(
    servers: Chunks,
    placement: Placement,
    counters: Counter[str],
    held: Mapping[ChunkId, Collection[TargetId]],
    receipts: dict[ChunkId, tuple[Receipt, ...]],
) -> set[TargetId]:
    """Ask each target once and put its receipts into ``receipts``. Returns the targets that did not respond."""

    async def sync(target: TargetId, chunks: Sequence[ChunkId]) -> Sequence[Receipt]:
        """A chunk that the target lacks gets no receipt."""
        if (found := placement.target(target)) is None:
            raise TargetDown(f"target {target} is no longer in the cluster map")
        return await servers.sync(found, chunks)

    by_target: dict[TargetId, list[ChunkId]] = {}
    for chunk, targets in held.items():
        receipts[chunk] = ()
        for target in targets:
            by_target.setdefault(target, []).append(chunk)
    batches = [
        (target, some)
        for target, chunks in by_target.items()
        for some in batched(chunks, SYNC_CHUNKS_MAX, strict=False)
    ]
    unanswered: set[TargetId] = set()
    results = await settle_all([partial(sync, target, chunks) for target, chunks in batches])
    for (target, _), result in zip(batches, results, strict=True):
        if isinstance(result, ShoalError):
            counters["syncs_failed"] += 1
            unanswered.add(target)
            continue
        for receipt in result:
            if receipt.durable:
                receipts[receipt.chunk] = (*receipts[receipt.chunk], receipt)
    return unanswered
