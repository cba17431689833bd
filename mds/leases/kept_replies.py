"""KeptReplies: encoded replies to bulk reads, for the other mounts of a job, which ask for the same. Pure.

Building such a reply costs ten times as much as sending it. A reply is kept under the rule of a client's cache: it is
built while none of its inodes is marked for a change, and dropped when one is (`mds/leases/lease_table.py`). Like
there, access times and the places of merged chunks may lag behind, here by at most AGE_MS_MAX.
"""

from collections.abc import Hashable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import MIB
from shoalfs.mds.leases.compact_leases import BLOCK_INODES

KEPT_BYTES_MAX: Final = 512 * MIB  # two million files that are not inline; beyond, further replies are not kept
AGE_MS_MAX: Final = 120_000
_OVERHEAD_BYTES: Final = 1_024


class Kept(NamedTuple):
    """``masks``: the inodes on which it depends, as in `mds/leases/compact_leases.py`."""

    body: Any
    payload: bytes
    masks: Mapping[int, int]
    size_bytes: int
    at_ms: int


class KeptReplies:
    def __init__(self, bytes_max: int = KEPT_BYTES_MAX) -> None:
        self._room_bytes = self._bytes_max = bytes_max
        self._replies: dict[Hashable, Kept] = {}  # the oldest first
        self._by_block: dict[int, set[Hashable]] = {}  # Invariant: the keys whose masks have the block; none is empty

    @property
    def is_half_full(self) -> bool:
        return 2 * self._room_bytes < self._bytes_max

    def get(self, key: Hashable, now_ms: int) -> Kept | None:
        self.expire(now_ms)
        return self._replies.get(key)

    def put(self, key: Hashable, reply: Kept) -> None:
        """Nothing is evicted for it: mounts go through a data set in different orders, so any part serves as well."""
        if key not in self._replies and reply.size_bytes + _OVERHEAD_BYTES <= self._room_bytes:
            self._room_bytes -= reply.size_bytes + _OVERHEAD_BYTES
            self._replies[key] = reply
            for block in reply.masks:
                self._by_block.setdefault(block, set()).add(key)

    def changing(self, inos: Iterable[InodeId]) -> None:
        for ino in inos if self._replies else ():
            block, bit = divmod(ino, BLOCK_INODES)
            for key in [key for key in self._by_block.get(block, ()) if self._replies[key].masks[block] >> bit & 1]:
                self._drop(key)

    def expire(self, now_ms: int) -> None:
        while self._replies and now_ms - self._replies[key := next(iter(self._replies))].at_ms > AGE_MS_MAX:
            self._drop(key)

    def _drop(self, key: Hashable) -> None:
        reply = self._replies.pop(key)
        self._room_bytes += reply.size_bytes + _OVERHEAD_BYTES
        for block in reply.masks:
            self._by_block[block].remove(key)
            if not self._by_block[block]:
                del self._by_block[block]
