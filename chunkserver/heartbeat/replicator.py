"""Carries out an order to have a chunk or a fragment: copies it from a peer, or rebuilds the fragment from others.

It works in this order, so that a crash leaves nothing to undo:

1. The chunk that is here is verified, byte by byte if the order says so.
2. If it is missing or wrong, a good copy is fetched or rebuilt, and compared with the ordered hash, which is that of
   the file's extents.
3. The copy is stored. The same step quarantines what was here instead.
4. The copy is synced. Only then is it reported.
"""

import logging
import math
from collections.abc import Collection
from typing import Final
from weakref import WeakKeyDictionary

import trio

from shoalfs.base import erasure
from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, ShoalError, TargetFull, wire_code
from shoalfs.base.ids import TargetId
from shoalfs.chunkserver.client.chunk_client import ChunkClient, Fetched, hash_chunk
from shoalfs.chunkserver.target.target import Target
from shoalfs.mds.messages import CopyFailed, CopyOrder, CopySource, FragmentSource

_log: Final = logging.getLogger("shoal.chunkserver.replicator")
_OURSELVES: Final = TargetId(0)
_FULL_LOGGED_EVERY_S: Final = 600.0  # a full target refuses every chunk, and the leader orders each again
_quiet_until: Final = WeakKeyDictionary[Target, float]()


async def carry_out(target: Target, order: CopyOrder, client: ChunkClient) -> tuple[bool, list[CopyFailed]]:
    """True once the target has the chunk on disk; and the error of each source that failed. Raises nothing that a disk
    or a peer answers. If cancelled, the chunk may be stored or not."""
    failures: list[CopyFailed] = []
    try:
        if await _is_here(target, order):
            await target.sync((order.chunk,))
            return True, failures
        found = await _copied(order, client, failures) or await _rebuilt(order, client, failures)
        if found is not None:
            await target.put(
                chunk=order.chunk,
                ino=found.ino,
                offset_bytes=found.file_offset_bytes,
                data=[found.data],
                chunk_hash=order.chunk_hash,
                durable=True,
                replaces_other=True,
                fragment=order.fragment,
            )
            return True, failures
    except ShoalError as error:
        if not isinstance(error, TargetFull):
            _log.warning("%s: chunk %#x cannot be stored: %s", target.path, order.chunk, error)
        elif trio.current_time() >= _quiet_until.get(target, -math.inf):
            _quiet_until[target] = trio.current_time() + _FULL_LOGGED_EVERY_S
            _log.warning("%s is full: missing copies cannot be stored: add a target, or remove files", target.path)
        failures.append(CopyFailed(order.chunk, _OURSELVES, wire_code(error)))
    if not failures:
        failures.append(CopyFailed(order.chunk, _OURSELVES, ChunkMissing.code))
    return False, failures


async def _copied(order: CopyOrder, client: ChunkClient, failures: list[CopyFailed]) -> Fetched | None:
    """What was ordered, from the first source that has it."""
    for source in order.sources:
        found = await _fetch(order, source, order.chunk_hash, client, failures)
        if found is not None:
            return found
    return None


async def _rebuilt(order: CopyOrder, client: ChunkClient, failures: list[CopyFailed]) -> Fetched | None:
    """The ordered fragment, rebuilt from others; as many are fetched at a time as are still missing. Raises
    ChunkCorrupt if the result is wrong, and PosixError(EOPNOTSUPP)."""
    plan = order.rebuild
    if plan is None:
        return None
    found: dict[int, Fetched] = {}
    untried = list(plan.sources)
    while len(found) < plan.data and untried:
        asked = _next_asked(untried, found.keys(), plan.data - len(found))
        if not asked:
            break

        async def fetch(source: FragmentSource) -> None:
            peer = CopySource(source.target, source.address)
            fetched = await _fetch(order, peer, source.fragment_hash, client, failures)
            if fetched is not None:
                found[source.place] = fetched

        async with trio.open_nursery() as nursery:
            for source in asked:
                nursery.start_soon(fetch, source)
    if len(found) < plan.data:
        return None
    fragments = {place: fetched.data for place, fetched in found.items()}
    (rebuilt,) = await trio.to_thread.run_sync(erasure.rebuild, fragments, [plan.place], plan.data, plan.parity)
    if await hash_chunk(rebuilt) != order.chunk_hash:
        raise ChunkCorrupt("the fragment that was rebuilt from good fragments does not match its hash")
    other = next(iter(found.values()))
    return Fetched(rebuilt, other.ino, other.file_offset_bytes)


def _next_asked(untried: list[FragmentSource], have: Collection[int], count: int) -> list[FragmentSource]:
    """Take up to ``count`` sources of different fragments that are not in ``have``."""
    asked: dict[int, FragmentSource] = {}
    for source in list(untried):
        if source.place in have:
            untried.remove(source)
        elif source.place not in asked and len(asked) < count:
            asked[source.place] = source
            untried.remove(source)
    return list(asked.values())


async def _fetch(
    order: CopyOrder, source: CopySource, chunk_hash: bytes, client: ChunkClient, failures: list[CopyFailed]
) -> Fetched | None:
    """Fetch from one source what has this hash and the ordered length. If that fails, note the failure and return
    None."""
    try:
        wanted = CopyOrder(order.chunk, order.chunk_bytes, chunk_hash, (source,))
        return await client.fetch(source, wanted)
    except ShoalError as error:
        _log.warning("chunk %#x from target %d: %s", order.chunk, source.target, error)
        failures.append(CopyFailed(order.chunk, source.target, wire_code(error)))
        return None


async def _is_here(target: Target, order: CopyOrder) -> bool:
    """Whether the target has the chunk; if ordered, every byte was read. Raises TargetDown."""
    try:
        row = await target.verify(order.chunk, deep=order.deep)
    except (ChunkMissing, ChunkCorrupt):
        return False
    return (row.chunk_bytes, row.chunk_hash) == (order.chunk_bytes, order.chunk_hash)
