"""CopyQueue: the copies that a target has not begun, and the batches in which it makes them. Pure."""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from itertools import chain

from shoalfs.base.limits import GET_MANY_BYTES_MAX, GET_MANY_CHUNK_BYTES_MAX, GET_MANY_CHUNKS_MAX
from shoalfs.mds.messages import CopyOrder


class CopyQueue:
    """A batch is one order, or several for small chunks that have the same sources and need no deep verification."""

    def __init__(self, orders: Iterable[CopyOrder] = ()) -> None:
        self._alike: dict[tuple[object, ...], deque[CopyOrder]] = {}  # Invariant: none is empty
        for order in orders:
            key: tuple[object, ...] = (order.sources, _goes_alone(order))
            if (plan := order.rebuild) is not None:
                key += plan.place, plan.data, plan.parity, *[(one.place, one.target) for one in plan.sources]
            if key not in self._alike:
                self._alike[key] = deque()
            self._alike[key].append(order)

    def __len__(self) -> int:
        return sum(map(len, self._alike.values()))

    def __iter__(self) -> Iterator[CopyOrder]:
        return chain.from_iterable(self._alike.values())

    def take(self, fetching: Counter[str]) -> list[CopyOrder]:
        """The first batch among those whose servers are least busy with this one. ``fetching``: the batches under way,
        by the addresses of their sources. The queue must not be empty."""
        key = min(self._alike, key=lambda one: sum(map(fetching.__getitem__, read_from(self._alike[one][0]))))
        waiting = self._alike[key]
        batch = [waiting.popleft()]
        room_bytes = 0 if _goes_alone(batch[0]) else GET_MANY_BYTES_MAX - batch[0].chunk_bytes
        while waiting and len(batch) < GET_MANY_CHUNKS_MAX and waiting[0].chunk_bytes <= room_bytes:
            room_bytes -= waiting[0].chunk_bytes
            batch.append(waiting.popleft())
        if not waiting:
            del self._alike[key]
        return batch


def _goes_alone(order: CopyOrder) -> bool:
    return order.deep or order.chunk_bytes > GET_MANY_CHUNK_BYTES_MAX


def read_from(order: CopyOrder) -> list[str]:
    """The addresses of the servers that are asked first."""
    if order.sources or order.rebuild is None:
        return [source.address for source in order.sources[:1]]
    return [source.address for source in order.rebuild.sources[: order.rebuild.data]]
