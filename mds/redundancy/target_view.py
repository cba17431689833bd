"""What the leader knows of one target's copies: how far they were compared, and which are missing. Pure."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import filterfalse
from typing import Final

from shoalfs.base.ids import CHUNK_SEQUENCE_BITS, ChunkId, PgId, TargetId, chunk_pg
from shoalfs.base.limits import ORDERS_PER_HEARTBEAT_MAX
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import PlacementGroup
from shoalfs.mds.redundancy.group_sweeps import GroupSweeps
from shoalfs.mds.redundancy.used_chunks import Difference

LACK_CERTAIN_MS: Final = 2_000  # a chunk that is missing for this long was not just stored during the inventory
ORDERS_MIN: Final = 32  # that a target may have open before its speed is known
NEVER: Final = -1


@dataclass(slots=True)
class Lack:
    """A missing copy. ``deep``: the target may have it damaged; else it was not in the inventory, maybe because it was
    stored while this was on its way. ``ordered``: the target has not answered the order to fetch it yet."""

    chunk_bytes: int
    chunk_hash: bytes
    deep: bool
    since_ms: int
    ordered: bool = False
    failures: int = 0
    no_room: bool = False  # the last attempt failed for lack of space
    not_before_ms: int = 0
    sources: tuple[TargetId, ...] = ()  # that its order names first

    def is_certain(self, now_ms: int) -> bool:
        return self.deep or now_ms - self.since_ms >= LACK_CERTAIN_MS


@dataclass
class TargetView:
    """What is known of a target since it last registered. Invariant: ``lacking`` counts ``lacks`` by group."""

    target_epoch: int
    expected: int = 0  # the next part of the inventory begins after this id
    began_epoch: int = NEVER  # of the map, as the target knew it when the present sweep began
    swept_epoch: int = NEVER  # the same for the last sweep that ended
    seen_epoch: int = NEVER  # all its groups were seen when the newest of them had this epoch
    lacks: dict[ChunkId, Lack] = field(default_factory=dict)
    lacking: Counter[PgId] = field(default_factory=Counter)
    sweep_bytes: Counter[PgId] = field(default_factory=Counter)
    room_bytes: float = 0.0  # what may be copied now; below 0 after a large chunk
    room_ms: int = 0  # when that was computed
    is_idle: bool = False  # as in its last report
    recent_copies: float = 0.0  # that it has made; they count half after each second
    recent_ms: int = 0  # when that was computed
    full_at_bytes: int | None = None  # what it held when a copy did not fit; None: it has space, as far as is known
    chunks: int = 0  # that it has
    useful: int | None = None  # chunks of its last part that were compared, if missing copies ended that early
    has_used_group: bool = False  # since its last comparison, an unseen group was found that is not empty
    groups: GroupSweeps = field(default_factory=GroupSweeps)

    def has_seen(self, group: PlacementGroup) -> bool:
        """Whether the group was compared since it has its present members."""
        return self.swept_epoch >= group.epoch or self.groups.has_seen(group)

    def unseen(self, index: MapIndex, target: TargetId) -> Iterator[PlacementGroup]:
        return filterfalse(self.groups.has_seen, index.changed_since(target, max(self.swept_epoch, self.seen_epoch)))

    def has_seen_all(self, index: MapIndex, target: TargetId) -> bool:
        """Whether there is no :meth:`unseen` group. Asked in every heartbeat, so it remembers the answer."""
        needed_epoch = index.needed_epoch(target)
        if self.swept_epoch >= needed_epoch or self.seen_epoch >= needed_epoch:
            return True
        if next(self.unseen(index, target), None) is not None:
            return False
        self.seen_epoch = needed_epoch
        return True

    def compared_bytes(self, group: PlacementGroup) -> int:
        """How far the comparison of a group has come that was not seen yet."""
        if self.groups.detour is not None and self.groups.detour.group == group.id:
            return self.groups.detour.swept_bytes[group.id]
        return self.sweep_bytes[group.id] if self.began_epoch >= group.epoch else 0

    def note_copies(self, count: int, now_ms: int) -> None:
        self.recent_copies = self.recent_copies * 0.5 ** (max(0, now_ms - self.recent_ms) / 1000) + count
        self.recent_ms = now_ms

    @property
    def orders_max(self) -> int:
        """Work for about three seconds: it outlasts the next heartbeat, and is not repeated in many."""
        return min(ORDERS_MIN + int(2 * self.recent_copies), ORDERS_PER_HEARTBEAT_MAX)

    def order(self, chunks: list[ChunkId], sources: tuple[TargetId, ...], room_bytes: float) -> tuple[int, int]:
        """Mark the first of them as ordered, until the room is used up. Returns their number and their size."""
        count = size_bytes = 0
        while count < len(chunks) and size_bytes < room_bytes:
            lack = self.lacks[chunks[count]]
            lack.ordered, lack.sources = True, sources
            count, size_bytes = count + 1, size_bytes + lack.chunk_bytes
        return count, size_bytes

    def certain_lacks(self, index: MapIndex, target: TargetId, now_ms: int) -> dict[ChunkId, Lack]:
        """A chunk that it lacked when other targets replaced it is now missing on those."""
        groups = {group for group in self.lacking if index.is_member(target, group)}
        lacks = self.lacks.items()
        return {
            chunk: lack for chunk, lack in lacks if chunk >> CHUNK_SEQUENCE_BITS in groups and lack.is_certain(now_ms)
        }

    def count_failed(self) -> int:
        return len([lack for lack in self.lacks.values() if lack.failures])

    def add(self, chunk: ChunkId, lack: Lack) -> None:
        if chunk not in self.lacks:
            self.lacks[chunk] = lack
            self.lacking[chunk_pg(chunk)] += 1

    def note_lacks(self, after: int, found: Difference, since_ms: int, lacks_max: int) -> tuple[int, dict[PgId, int]]:
        """Take what a comparison has found behind ``after``, until the given number of chunks are missing. Returns up
        to which id it was taken, and what is used of each group up to there."""
        through, used_bytes = found.through, found.used_bytes
        for copy in found.missing:
            if len(self.lacks) >= lacks_max and copy.chunk not in self.lacks:
                through, group = copy.chunk - 1, chunk_pg(copy.chunk)
                used_bytes = {g: size for g, size in used_bytes.items() if g < group} | {group: copy.before_bytes}
                break
            self.add(copy.chunk, Lack(copy.chunk_bytes, copy.chunk_hash, copy.is_other, since_ms))
        doubted = {c for c, lack in self.lacks.items() if after < c <= through and not lack.deep and not lack.ordered}
        for chunk in doubted.difference(copy.chunk for copy in found.missing):
            self.drop(chunk)  # it was stored while the last inventory was on its way, or is used no more
        return through, used_bytes

    def has_room_again(self, now_ms: int) -> None:
        """Something was deleted: copies that did not fit are tried again at once."""
        self.full_at_bytes = None
        for lack in self.lacks.values():
            if lack.no_room:
                lack.no_room, lack.not_before_ms = False, now_ms

    def drop_moved(self, index: MapIndex, target: TargetId) -> None:
        """Forget what it lacks of groups that have left it, or whose pool was removed."""
        moved = {group for group, count in self.lacking.items() if count and not index.is_member(target, group)}
        for chunk in [chunk for chunk in self.lacks if chunk_pg(chunk) in moved] if moved else ():
            self.drop(chunk)

    def drop(self, chunk: ChunkId) -> Lack | None:
        lack = self.lacks.pop(chunk, None)
        if lack is not None:
            self.lacking[chunk_pg(chunk)] -= 1
        return lack
