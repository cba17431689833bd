"""Needs: which sessions' writes and locks other clients are waiting for. Pure."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from shoalfs.base.ids import SessionId


@dataclass(slots=True, eq=False)
class Need:
    """``waiter`` 0: an operator. ``holders`` is called only while some session is silent."""

    waiter: SessionId
    holders: Callable[[], Iterable[SessionId]]


class Needs:
    def __init__(self) -> None:
        self._waiting: dict[Need, None] = {}

    def __iter__(self) -> Iterator[Need]:
        return iter(self._waiting)

    @contextmanager
    def waiting(self, waiter: SessionId, holders: Callable[[], Iterable[SessionId]]) -> Iterator[None]:
        """Encloses a wait that only the holders can end, or the end of their sessions."""
        self._waiting[need := Need(waiter, holders)] = None
        try:
            yield
        finally:
            del self._waiting[need]
