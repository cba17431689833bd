"""Counts work by its kind and by how long it took, in plain numbers. Pure."""

from bisect import bisect_left
from collections import defaultdict
from typing import Final

BOUNDS_S: Final = (0.0001, 0.00025, 0.001, 0.0025, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0)


class Timing:
    """One kind of work. ``counts[i]``: how often it took longer than the bound before, and at most ``BOUNDS_S[i]``; the
    last count is of all that took longer. Threads may share it: the interpreter does not switch within an addition."""

    __slots__ = ("counts", "errors", "received_bytes", "sent_bytes", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.total_s = 0.0
        self.errors = 0
        self.received_bytes = 0
        self.sent_bytes = 0

    def add(self, took_s: float, failed: bool = False, received_bytes: int = 0, sent_bytes: int = 0) -> None:
        self.counts[bisect_left(BOUNDS_S, took_s)] += 1
        self.total_s += took_s
        self.errors += failed
        self.received_bytes += received_bytes
        self.sent_bytes += sent_bytes


Timings = defaultdict[str, Timing]
"""By the name of the kind. Bounded, because the names come from the program and never from a peer or a user."""
