"""Which cache of a group fetches a chunk for all: rendezvous hashing, so a failure moves only that cache's. Pure."""

from collections.abc import Mapping

import xxhash

from shoalfs.base.ids import ChunkId


def seed_of(address: str) -> int:
    return xxhash.xxh3_64_intdigest(address.encode())


def ranked(chunk: ChunkId, seeds: Mapping[str, int]) -> list[str]:
    """The addresses of the caches. The first one that answers is responsible."""
    number = chunk.to_bytes(8, "little")
    return sorted(seeds, key=lambda address: xxhash.xxh3_64_intdigest(number, seeds[address]), reverse=True)
