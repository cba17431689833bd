"""Sends the copies of one chunk to the targets of a group, and returns the result of each.

*Fanout*: this client sends the chunk to all targets at once. *Chain*: it sends the chunk to the first target only, and
chunkservers pass it on (docs/internals/data_path.md). That is for clients whose link is slower than those between
servers. Fragments differ from target to target, so they always fan out. So do chunks for the targets' reserves.

A broken chain costs no copies: this client sends the chunk directly to targets that the chain did not reach, unless it
has asked them itself.
"""

from collections import Counter
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Literal, NamedTuple

import trio

from shoalfs.base.errors import DeadlineExceeded, ShoalError
from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.limits import REQUEST_TIMEOUT_MS_DEFAULT
from shoalfs.chunkserver.client.chain import error_of, pass_on, worth_a_direct_try
from shoalfs.chunkserver.client.messages import ChainLink, PutChain, PutChunk
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Chunks
from shoalfs.fs.chunks.encoding import Pieces
from shoalfs.fs.chunks.write_load import Owed
from shoalfs.mds.messages import Receipt, Target
from shoalfs.transport.runner import Parked, is_cancelled, park, wake

Replication = Literal["fanout", "chain"]
Outcome = Receipt | ShoalError


class Copies(NamedTuple):
    """One chunk to be stored. ``need``: the number of receipts that is enough. ``owed`` learns when each target has
    stored it."""

    chunk: ChunkId
    ino: InodeId
    offset_bytes: int
    pieces: Pieces
    durable: bool
    need: int
    owed: Owed
    is_promised: bool = False


class Replicator:
    """Counts ``chains``, and ``chain_copies_direct`` for copies that a chain did not deliver."""

    def __init__(self, chunks: Chunks, replication: Replication, counters: Counter[str]) -> None:
        self._chunks = chunks
        self._replication = replication
        self._counters = counters

    def store(self, copies: Copies, members: Sequence[tuple[int, Target]]) -> Awaitable[list[Outcome]]:
        """Store the chunk on ``members``, targets with their places in the group. Returns a receipt or an error for
        each, in their order. A chain begins with the first. Cancelled: any of them may have the chunk."""
        if self._replication == "chain" and len(members) > 1 and not (copies.pieces.fragments or copies.is_promised):
            return self._along_chain(copies, members)
        return self._fan_out(copies, members)

    async def _fan_out(self, copies: Copies, members: Sequence[tuple[int, Target]]) -> list[Outcome]:
        """Copies that can leave at once take no task, and only the last answer wakes the caller."""
        chunk, ino, offset_bytes, pieces, durable, _, owed, is_promised = copies
        outcomes: dict[TargetId, Outcome] = {}
        caller: Parked = {}

        def answered(target: TargetId, outcome: Outcome) -> None:
            outcomes[target] = outcome
            if isinstance(outcome, Receipt):
                owed.end(target, is_stored=True)
            if len(outcomes) == len(members):
                wake(caller)

        if is_cancelled():
            await trio.lowlevel.checkpoint()
        others = {}
        for place, target in members:
            payload, digest = pieces.at(place)
            fragment = pieces.fragment(place)
            put = PutChunk(target.id, chunk, ino, offset_bytes, digest, durable, fragment, is_promised=is_promised)
            if not self._chunks.begin_put(target, (put, payload), partial(answered, target.id)):
                others[target.id] = partial(self._directly, copies, place, target)
        if others:
            outcomes.update(zip(others, await settle_all([*others.values()]), strict=True))
        if len(outcomes) < len(members):
            await park(caller)
        return [outcomes[target.id] for _, target in members]

    async def _directly(self, copies: Copies, place: int, target: Target) -> Receipt:
        payload, digest = copies.pieces.at(place)
        receipt = await self._chunks.put(
            target,
            chunk=copies.chunk,
            ino=copies.ino,
            offset_bytes=copies.offset_bytes,
            payload=payload,
            chunk_hash=digest,
            durable=copies.durable,
            fragment=copies.pieces.fragment(place),
            is_promised=copies.is_promised,
            timeout_ms=REQUEST_TIMEOUT_MS_DEFAULT,
        )
        copies.owed.end(target.id, is_stored=True)
        return receipt

    async def _along_chain(self, copies: Copies, members: Sequence[tuple[int, Target]]) -> list[Outcome]:
        payload, digest = copies.pieces.at(0)
        self._counters["chains"] += 1

        async def send(target: Target, left: Sequence[TargetId]) -> Sequence[ChainLink]:
            request = PutChain(
                tuple(left), copies.chunk, copies.ino, copies.offset_bytes, digest, durable=copies.durable
            )
            return await self._chunks.put_chain(target, request, payload)

        passed = await pass_on([(target.id, target) for _, target in members], send)
        outcomes: list[Outcome] = [link.receipt or error_of(link) for link in passed.links]
        for link in passed.links:
            if link.receipt is not None:
                copies.owed.end(link.target, is_stored=True)
        stored = sum(link.receipt is not None for link in passed.links)
        again = [
            at
            for at, link in enumerate(passed.links)
            if worth_a_direct_try(link, passed.asked)
            # A target that hangs would delay this client again, for a copy that is not needed.
            and (stored < copies.need or link.code != DeadlineExceeded.code)
        ]
        self._counters["chain_copies_direct"] += len(again)
        direct = await settle_all([partial(self._directly, copies, *members[at]) for at in again])
        for at, outcome in zip(again, direct, strict=True):
            outcomes[at] = outcome
        return outcomes
