"""Needs: which sessions' writes and locks other clients are waiting for. Pure."""

from collections.abc import Callable, Iterable, Iterator

from msgspec import Struct

from shoalfs.base.ids import SessionId


class Need(Struct, eq=False):
    """A context within which ``waiter`` needs the writes or locks of other sessions.

    ``waiter`` is 0 for an operator. ``holders`` is called only while some session is silent.
    """

    among: dict[Need, None]
    waiter: SessionId
    holders: Callable[[], Iterable[SessionId]]

    def __enter__(self) -> None:
        self.among[self] = None

    def __exit__(self, *_: object) -> None:
        del self.among[self]


class Needs:
    def __init__(self) -> None:
        self._waiting: dict[Need, None] = {}

    def __iter__(self) -> Iterator[Need]:
        return iter(self._waiting)

    def waiting(self, waiter: SessionId, holders: Callable[[], Iterable[SessionId]]) -> Need:
        """Encloses a wait that only the holders can end, or the end of their sessions."""
        return Need(self._waiting, waiter, holders)
