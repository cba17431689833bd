"""Which cache of a group fetches a chunk for all: rendezvous hashing, so a failure moves only that cache's. Pure."""

from collections.abc import Mapping

import xxhash


def seed_of(address: str) -> int:
    return xxhash.xxh3_64_intdigest(address.encode())


def ranked(key: int, seeds: Mapping[str, int]) -> list[str]:
    """The addresses of the caches. The first one that answers is responsible."""
    number = key.to_bytes(8, "little")
    return sorted(seeds, key=lambda address: xxhash.xxh3_64_intdigest(number, seeds[address]), reverse=True)
