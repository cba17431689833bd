"""FairQueue: orders the waiting requests of several clients so that each client gets an equal share. Pure.

This is start-time fair queueing (Goyal, Vin and Cheng, 1996). A request's place is the cost of its client's earlier
requests. A client that was idle continues at the place that is being served, so it is next, and has saved nothing up.
"""

from bisect import bisect_left, insort
from collections.abc import Hashable
from itertools import count
from typing import Final

_CLIENTS_MIN: Final = 1_024  # that are remembered


class FairQueue[T: Hashable]:
    """The items of one client keep their order. ``items``: all that wait, in the order of their arrival."""

    def __init__(self) -> None:
        self.items: dict[T, tuple[int, int, T]] = {}
        self._ordered: list[tuple[int, int, T]] = []
        self._next_places: dict[Hashable, int] = {}  # by client, the one that was idle longest first
        self._place = 0
        self._serials = count()

    def add(self, item: T, client: Hashable, cost: int) -> None:
        self.items[item] = entry = self.charge(client, cost), next(self._serials), item
        insort(self._ordered, entry)

    def charge(self, client: Hashable, cost: int) -> int:
        """Move the client's later items back. Returns the place that the next one would have had."""
        places = self._next_places
        place = max(places.pop(client, 0), self._place)
        if len(places) >= _CLIENTS_MIN:
            oldest = next(iter(places))
            if places[oldest] <= self._place or not self.items:
                del places[oldest]
        places[client] = place + cost
        return place

    def pop(self) -> T:
        self._place, _, item = self._ordered.pop(0)
        del self.items[item]
        return item

    def discard(self, item: T) -> None:
        if (entry := self.items.pop(item, None)) is not None:
            del self._ordered[bisect_left(self._ordered, entry)]
