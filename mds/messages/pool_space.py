"""How many bytes of files a pool holds, and how many more it takes. Pure."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple, Protocol

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import fill_bytes_max
from shoalfs.mds.messages import Pool, Target, TargetState


class Reported(Protocol):
    """The last report of a target."""

    @property
    def capacity_bytes(self) -> int: ...
    @property
    def used_bytes(self) -> int: ...
    @property
    def failed(self) -> str: ...


class Space(NamedTuple):
    """The space of a pool, in bytes of files. ``available_bytes``: the part of the unused ones that writes can fill."""

    capacity_bytes: int
    unused_bytes: int
    available_bytes: int
    lacks_reports: bool = False  # of a target that is not down


def space_of(pool: Pool, targets: Iterable[Target], usage_of: Callable[[TargetId], Reported | None]) -> Space:
    """A target that is out does not count, and one whose use is unknown counts as full. One that is down keeps its
    room, because writes wait for it."""
    capacity_bytes, unused_bytes, lacks_reports = 0, 0, False
    rooms: list[tuple[Target, int]] = []
    for target in targets:
        if target.state is TargetState.OUT or not pool.uses(target):
            continue
        usage = usage_of(target.id)
        capacity_bytes += target.capacity_bytes if usage is None else usage.capacity_bytes
        lacks_reports |= usage is None and target.state is not TargetState.DOWN
        if usage is None or (usage.failed and not usage.used_bytes):  # its server cannot open it
            continue
        unused_bytes += max(0, usage.capacity_bytes - usage.used_bytes)
        if target.state is not TargetState.DRAINING:
            rooms.append((target, max(0, fill_bytes_max(usage.capacity_bytes) - usage.used_bytes)))
    by_node, by_rack = Counter[str](), Counter[str]()
    for target, room_bytes in rooms:
        by_node[target.node] += room_bytes
        by_rack[target.rack or target.node] += room_bytes
    levels = ([room_bytes for _, room_bytes in rooms], by_node.values(), by_rack.values())
    available_bytes = pool.data * min(_piece_bytes(level, pool.replicas) for level in levels)
    data, width = pool.data, pool.replicas
    return Space(data * capacity_bytes // width, data * unused_bytes // width, available_bytes, lacks_reports)


def _piece_bytes(rooms_bytes: Collection[int], pieces: int) -> int:
    """How large so many copies or fragments can be, if they are spread over places with these rooms. A place with more
    room than the others can match takes its part of the pieces, and the rest of its room stays empty."""
    left_bytes, most = sum(rooms_bytes), -(-pieces // max(1, len(rooms_bytes)))
    for room_bytes in sorted(rooms_bytes, reverse=True):
        if room_bytes * pieces <= left_bytes * most:
            break
        left_bytes, pieces = left_bytes - room_bytes, pieces - most
    return left_bytes // pieces
