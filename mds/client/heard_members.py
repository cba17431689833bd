"""The metadata nodes that this process has last heard of, over a connection that it has anyway."""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from typing import Final

import trio

_RECENT_S: Final = 15.0  # a LeaderFinder asks every five to ten seconds


@dataclass(slots=True)
class HeardMembers:
    """The addresses of the metadata nodes, as last heard. ``changed`` is set, and replaced, when they change."""

    addresses: frozenset[str] = frozenset()
    heard_s: float = -inf
    changed: trio.Event = field(default_factory=trio.Event)

    def note(self, addresses: Collection[str]) -> None:
        before, self.addresses, self.heard_s = self.addresses, frozenset(addresses), trio.current_time()
        if before and before != self.addresses:
            self.changed.set()
            self.changed = trio.Event()

    def are(self, addresses: Collection[str]) -> bool:
        """Whether exactly these were heard of lately."""
        return trio.current_time() < self.heard_s + _RECENT_S and self.addresses == frozenset(addresses)


_heard: Final = trio.lowlevel.RunVar[HeardMembers]("heard members")


def heard_members() -> HeardMembers:
    """The one of this event loop."""
    try:
        return _heard.get()
    except LookupError:
        _heard.set(heard := HeardMembers())
        return heard
