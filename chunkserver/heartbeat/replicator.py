"""Carries out orders to have chunks or fragments: copies them from a peer, or rebuilds the fragments from others.

The small chunks of a batch (copy_queue.py) share each request, one write and one sync. Each has a result of its own.

It works in this order, so that a crash leaves nothing to undo:

1. The chunk that is here is verified, byte by byte if the order says so.
2. If it is missing or wrong, a good copy is fetched or rebuilt, and compared with the ordered hash, which is that of
   the file's extents.
3. The copy is stored. The same step quarantines what was here instead.
4. The copy is synced. Only then is it reported.
"""

import logging
import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

import trio

from shoalfs.base import erasure
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, ShoalError, TargetFull, wire_code
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.chunkserver.client.chunk_client import ChunkClient, Fetched
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.chunkserver.store.appender import NewChunk
from shoalfs.chunkserver.target.target import Target
from shoalfs.mds.messages import CopyFailed, CopyOrder, CopySource, FragmentSource, Rebuild
from shoalfs.transport.native.payloads import hash_blocks

_log: Final = logging.getLogger("shoal.chunkserver.replicator")
_OURSELVES: Final = TargetId(0)
_WRONG_RESULT: Final = "the fragment that was rebuilt from good fragments does not match its hash"
_FULL_LOGGED_EVERY_S: Final = 600.0  # a full target refuses every chunk, and the leader orders each again
_quiet_until: Final = WeakKeyDictionary[Target, float]()


async def carry_out(
    target: Target, orders: Sequence[CopyOrder], client: ChunkClient
) -> tuple[list[ChunkId], list[CopyFailed]]:
    """The chunks that the target has on disk now, and the error of each source that failed. Every other chunk has an
    error. Raises nothing that a disk or a peer answers. If cancelled, any chunk may be stored or not."""
    batch = _Batch(target, orders, client)
    await batch.run()
    return batch.copied, batch.failures


class _Batch:
    def __init__(self, target: Target, orders: Sequence[CopyOrder], client: ChunkClient) -> None:
        self.copied: list[ChunkId] = []
        self.failures: list[CopyFailed] = []
        self._target = target
        self._client = client
        self._first = orders[0]  # all have its sources
        self._missing = {order.chunk: order for order in orders}
        self._found: list[NewChunk] = []

    async def run(self) -> None:
        try:
            for chunk in await self._present():
                self.copied.append(self._missing.pop(chunk).chunk)
            for source in self._first.sources:
                wanted = [Wanted(one.chunk, one.chunk_bytes, one.chunk_hash) for one in self._missing.values()]
                self._take(await self._fetch(source, wanted))
            if self._first.rebuild is not None and self._missing:
                await self._rebuild(self._first.rebuild)
        except ShoalError as error:
            self._fail(self._missing, error)
        await self._store()
        unexplained = self._missing.keys() - {failed.chunk for failed in self.failures}
        self.failures += [CopyFailed(chunk, _OURSELVES, ChunkMissing.code) for chunk in unexplained]

    async def _present(self) -> list[ChunkId]:
        """Return the ordered chunks that the target has already, once they are on disk."""
        if len(self._missing) > 1:
            receipts = await self._target.sync(tuple(self._missing), skips_missing=True)
            return [one.chunk for one in receipts if one.chunk_hash == self._missing[one.chunk].chunk_hash]
        if not await _is_here(self._target, self._first):
            return []
        await self._target.sync((self._first.chunk,))
        return [self._first.chunk]

    async def _fetch(self, source: CopySource, wanted: Sequence[Wanted]) -> dict[ChunkId, Fetched]:
        """What the source has of them. The others are noted as its failures."""
        try:
            results = await self._client.fetch(source, wanted) if wanted else ()
        except ShoalError as error:
            results = [error] * len(wanted)
        pairs = [(one.chunk, result) for one, result in zip(wanted, results, strict=True)]
        if failed := [(chunk, result) for chunk, result in pairs if isinstance(result, ShoalError)]:
            _log.warning("%s from target %d: %s", _named([chunk for chunk, _ in failed]), source.target, failed[0][1])
            self.failures += [CopyFailed(chunk, source.target, wire_code(error)) for chunk, error in failed]
        return {chunk: result for chunk, result in pairs if isinstance(result, Fetched)}

    def _take(self, found: dict[ChunkId, Fetched]) -> None:
        for chunk, (parts, ino, offset_bytes) in found.items():
            order = self._missing.pop(chunk)
            self._found.append(NewChunk(chunk, ino, offset_bytes, parts, order.chunk_hash, order.fragment))

    async def _rebuild(self, plan: Rebuild) -> None:
        """As many fragments are fetched at a time as are still missing. Raises PosixError(EOPNOTSUPP)."""
        found: dict[ChunkId, dict[int, Fetched]] = {chunk: {} for chunk in self._missing}
        untried = list(plan.sources)

        async def fetch(source: FragmentSource, orders: list[CopyOrder]) -> None:
            at = plan.sources.index(source)
            wanted = [
                Wanted(order.chunk, order.chunk_bytes, order.rebuild.sources[at].fragment_hash)
                for order in orders
                if order.rebuild is not None and source.place not in found[order.chunk]
            ]
            for chunk, fetched in (await self._fetch(CopySource(source.target, source.address), wanted)).items():
                found[chunk][source.place] = fetched

        while untried and (short := {chunk: set(have) for chunk, have in found.items() if len(have) < plan.data}):
            count = plan.data - min(map(len, short.values()))
            async with trio.open_nursery() as nursery:
                for source in _next_asked(untried, set.intersection(*short.values()), count):
                    nursery.start_soon(fetch, source, [self._missing[chunk] for chunk in short])
        if enough := {chunk: have for chunk, have in found.items() if len(have) >= plan.data}:
            for chunk, rebuilt, digest in await trio.to_thread.run_sync(_rebuilt, enough, plan):
                if digest == self._missing[chunk].chunk_hash:
                    self._take({chunk: rebuilt})
                else:
                    self._fail([chunk], ChunkCorrupt(_WRONG_RESULT))

    async def _store(self) -> None:
        if len(self._found) == 1:
            await self._store_one(self._found[0])
        elif self._found:
            with suppress(ShoalError):  # then each gets a result of its own below
                if await self._target.put_new(self._found, durable=True):
                    self.copied += [new.chunk for new in self._found]
                    return
            async with trio.open_nursery() as nursery:
                for new in self._found:
                    nursery.start_soon(self._store_one, new)

    async def _store_one(self, new: NewChunk) -> None:
        try:
            await self._target.put(
                chunk=new.chunk,
                ino=new.ino,
                offset_bytes=new.offset_bytes,
                data=new.data,
                chunk_hash=new.chunk_hash,
                durable=True,
                replaces_other=True,
                fragment=new.fragment,
            )
        except ShoalError as error:
            self._fail([new.chunk], error)
        else:
            self.copied.append(new.chunk)

    def _fail(self, chunks: Collection[ChunkId], error: ShoalError) -> None:
        """The target itself has failed."""
        target = self._target
        if not isinstance(error, TargetFull):
            _log.warning("%s: %s cannot be stored: %s", target.path, _named(chunks), error)
        elif trio.current_time() >= _quiet_until.get(target, -math.inf):
            _quiet_until[target] = trio.current_time() + _FULL_LOGGED_EVERY_S
            _log.warning("%s is full: missing copies cannot be stored: add a target, or remove files", target.path)
        self.failures += [CopyFailed(chunk, _OURSELVES, wire_code(error)) for chunk in chunks]


def _named(chunks: Collection[ChunkId]) -> str:
    return f"chunk {min(chunks):#x}" + (f" and {len(chunks) - 1} more" if len(chunks) > 1 else "")


def _rebuilt(found: dict[ChunkId, dict[int, Fetched]], plan: Rebuild) -> list[tuple[ChunkId, Fetched, bytes]]:
    """The wanted fragment of each chunk, with its hash."""
    results = []
    for chunk, have in found.items():
        places, parts = sorted(have)[: plan.data], []
        for stripe in zip(*[have[place].parts for place in places], strict=True):
            parts += erasure.rebuild(dict(zip(places, stripe, strict=True)), [plan.place], plan.data, plan.parity)
        results.append((chunk, have[places[0]]._replace(parts=parts), chunk_hash(*hash_blocks([parts]))))
    return results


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


async def _is_here(target: Target, order: CopyOrder) -> bool:
    """Whether the target has the chunk; if ordered, every byte was read. Raises TargetDown."""
    try:
        row = await target.verify(order.chunk, deep=order.deep)
    except ChunkMissing, ChunkCorrupt:
        return False
    return (row.chunk_bytes, row.chunk_hash) == (order.chunk_bytes, order.chunk_hash)
