"""Copies on targets where they do not belong any more, and when they may be deleted. Pure; leader memory.

If a target reports a chunk of a group of which it is neither a member nor an outgoing one, a move left this copy
behind, or a client with an old map stored it there. The target must delete it once it was seen there for the grace
period. If files use the chunk, every member of its group must also be up and have every chunk of the group. So the last
copy is never deleted, whatever was lost since the move. Chunks that a live session may still commit stay.
"""

from collections.abc import Callable, Iterable
from typing import Final

from shoalfs.base.ids import ChunkId, PgId, TargetId, chunk_pg
from shoalfs.base.limits import ORDERS_PER_HEARTBEAT_MAX
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import ChunkClass
from shoalfs.mds.query import scans
from shoalfs.mds.store.txn import ReadTxn

EVICTIONS_PER_TARGET_MAX: Final = 4_000  # remembered copies that are on a target where they do not belong any more

_GOES: dict[ChunkClass, bool] = {ChunkClass.LINKED: False, ChunkClass.GARBAGE: True, ChunkClass.UNKNOWN: True}
"""Chunks that may be deleted where they do not belong. True: whether there are other copies or not."""


class MisplacedReplicas:
    def __init__(self, grace_ms: int) -> None:
        self._grace_ms = grace_ms
        self._seen: dict[TargetId, dict[ChunkId, int]] = {}  # since when; at most EVICTIONS_PER_TARGET_MAX each
        # Of groups with more than that, their epoch and since when. Else a disk would free so few in each grace period.
        self._left: dict[tuple[TargetId, PgId], tuple[int, int]] = {}

    def clear(self) -> None:
        self._seen.clear()
        self._left.clear()

    def consider(self, index: MapIndex, target: TargetId, classes: dict[ChunkId, ChunkClass], now_ms: int) -> None:
        """Record those of the chunks reported by a target that do not belong there."""
        seen = self._seen.setdefault(target, {})
        for chunk, known in classes.items():
            if known not in _GOES or index.holds(target, number := chunk_pg(chunk)):
                continue
            since_ms, has_room = now_ms, len(seen) < EVICTIONS_PER_TARGET_MAX
            if known is ChunkClass.LINKED and (group := index.groups.get(number)) is not None:
                if (left := self._left.get((target, number))) is not None and left[0] == group.epoch:
                    since_ms = left[1]  # the target cannot have been a member meanwhile
                elif not has_room:
                    self._left[target, number] = group.epoch, now_ms
            if has_room:
                seen.setdefault(chunk, since_ms)

    def orders(
        self,
        txn: ReadTxn,
        index: MapIndex,
        target: TargetId,
        now_ms: int,
        is_whole: Callable[[PgId], bool],
        sharers: int = 1,
    ) -> tuple[ChunkId, ...]:
        """What the target must delete now; repeated until it confirms. ``is_whole``: every member of the group is up
        and has all of it. ``sharers``: the targets of its server that get such orders, each of which costs a lookup."""
        seen = self._seen.get(target)
        if not seen:
            return ()
        due = [chunk for chunk, since_ms in seen.items() if now_ms - since_ms >= self._grace_ms]
        goes = []
        for chunk, known in scans.classified(txn, due[: ORDERS_PER_HEARTBEAT_MAX // sharers]).items():
            if known not in _GOES or index.holds(target, chunk_pg(chunk)):
                del seen[chunk]  # it is needed there after all
            elif _GOES[known] or is_whole(chunk_pg(chunk)):
                goes.append(chunk)
            else:
                seen[chunk] = seen.pop(chunk)  # those of other groups need not wait for it
        return tuple(goes)

    def end_grace(self, target: TargetId, now_ms: int) -> None:
        """Writers wait for space. A reader with an old map fetches the new one."""
        self._seen[target] = dict.fromkeys(self._seen.get(target, ()), now_ms - self._grace_ms)

    def confirm(self, target: TargetId, deleted: Iterable[ChunkId]) -> None:
        seen = self._seen.get(target, {})
        for chunk in deleted:
            seen.pop(chunk, None)

    @property
    def has_any(self) -> bool:
        """Whether any misplaced copy may be left."""
        return bool(self._seen)

    def waiting(self, target: TargetId) -> int:
        return len(self._seen.get(target, {}))
