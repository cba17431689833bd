"""Sends a chunk along a chain of targets, also if some of them fail.

The sender gives the chunk, with the list of all targets that are left, to the first one that takes it. That one stores
the chunk and is the sender for the others. If a target cannot be reached, the sender leaves it out and tries the next
one. So a chain that breaks somewhere still reaches all targets behind the break. Each target has a result of its own.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from shoalfs.base.errors import (
    ChunkCorrupt,
    ProtocolViolation,
    ShoalError,
    from_wire,
    wire_code,
)
from shoalfs.base.ids import TargetId
from shoalfs.chunkserver.client.messages import ChainLink, PutChain

_PATH_CODES = range(1000, 2000)  # errors of the transport, which say nothing about the target


class Passed(NamedTuple):
    """The result of sending a chunk along a chain.

    ``links`` has the result of each target, in their order. ``asked`` are the targets to which this sender itself sent
    the chunk.
    """

    links: tuple[ChainLink, ...]
    asked: frozenset[TargetId]


async def pass_on[T](
    targets: Sequence[tuple[TargetId, T]],
    send: Callable[[T, Sequence[TargetId]], Awaitable[Sequence[ChainLink]]],
) -> Passed:
    """Send a chunk to all ``targets`` along a chain.

    ``send`` gives it to one target, with all targets that it is for, that one first. It returns the result of each, or
    raises a ShoalError, which becomes the result. If cancelled, some targets may have the chunk.
    """
    links: list[ChainLink] = []
    for at, (target, to) in enumerate(targets):
        try:
            links += await send(to, [target for target, _ in targets[at:]])
            break
        except ShoalError as error:
            links.append(failed(target, error))
    return Passed(tuple(links), frozenset(target for target, _ in targets[: at + 1]) if targets else frozenset())


def failed(target: TargetId, error: ShoalError) -> ChainLink:
    return ChainLink(target, None, wire_code(error), str(error))


def error_of(link: ChainLink) -> ShoalError:
    """Why the target gave no receipt."""
    return from_wire(link.code, link.text)


def worth_a_direct_try(link: ChainLink, asked: frozenset[TargetId]) -> bool:
    """Whether it is worth sending the chunk to the target directly: the chain did not deliver it, or not whole, and
    this sender did not ask the target itself."""
    if link.receipt is not None or link.target in asked:
        return False
    return link.code in _PATH_CODES or link.code == ChunkCorrupt.code


def checked(request: PutChain, links: Sequence[ChainLink]) -> Sequence[ChainLink]:
    """Check the answers of a chain, and return them.

    Raises ProtocolViolation unless each target has one answer, and receipts are for this chunk.
    """
    if [link.target for link in links] != list(request.targets):
        raise ProtocolViolation("an answer about other targets than the chunk was for")
    for link in links:
        receipt = link.receipt
        if receipt is None:
            continue
        stated = (receipt.chunk, receipt.target, receipt.chunk_hash)
        if stated != (request.chunk, link.target, request.chunk_hash) or receipt.durable < request.durable:
            raise ProtocolViolation(f"target {link.target} sent a receipt for something else")
    return links
