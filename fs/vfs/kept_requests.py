"""KeptRequests: what programs have asked for by setting an attribute, until they read it to have it carried out.

The kernel refuses setxattr(2) on a read-only mount, also on a container's bind mount of which this process knows
nothing. But that call holds the directory's lock, which a recall needs. So a request that makes the leader recall this
mount's leases takes both calls.
"""

from collections import Counter
from typing import Final

KEPT_MAX: Final = 64  # the user who has the most loses the oldest


class KeptRequests[T]:
    """Requests by user and attribute."""

    def __init__(self) -> None:
        self._kept: dict[tuple[int, bytes], T] = {}  # the oldest first

    def put(self, uid: int, name: bytes, request: T) -> None:
        self._kept[uid, name] = request
        if len(self._kept) > KEPT_MAX:
            ((busiest, _),) = Counter(owner for owner, _ in self._kept).most_common(1)
            del self._kept[next(key for key in self._kept if key[0] == busiest)]

    def get(self, uid: int, name: bytes) -> T | None:
        return self._kept.get((uid, name))

    def pop(self, uid: int, name: bytes) -> T | None:
        return self._kept.pop((uid, name), None)

    def of(self, uid: int) -> list[T]:
        return [request for (owner, _), request in self._kept.items() if owner == uid]
