"""Tally: how many calls in progress concern each key. Pure."""

from collections.abc import Collection, Hashable
from typing import Any

from msgspec import Struct


class Counting(Struct):
    tally: dict[Any, int]
    keys: Collection[Any]

    def __enter__(self) -> None:
        for key in self.keys:
            self.tally[key] = self.tally.get(key, 0) + 1

    def __exit__(self, *_: object) -> None:
        for key in self.keys:
            if left := self.tally.pop(key) - 1:
                self.tally[key] = left


class Tally[K: Hashable](dict[K, int]):
    """Counts by key. It has no zero entries, so ``in`` says whether any call concerns a key."""

    def during(self, keys: Collection[K]) -> Counting:
        """Counts them for the length of a ``with`` block."""
        return Counting(self, keys)
