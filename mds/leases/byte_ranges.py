"""The write leases on byte ranges of one shared file. Pure.

Each byte has at most one holder, who may keep what it writes there uncommitted. A session gains its ranges one by one,
and loses them all at once.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from shoalfs.base.ids import SessionId
from shoalfs.base.range_map import RangeMap

RANGES_PER_FILE_MAX: Final = 65_536  # of all sessions; beyond, writers commit each write


class ByteRanges:
    def __init__(self) -> None:
        self._map = RangeMap[SessionId]()
        self._by_session: dict[SessionId, list[tuple[int, int]]] = {}  # Invariant: its pieces of the map
        self.members = self._by_session.keys()
        self._serials: dict[SessionId, int] = {}  # the highest of each holder's requests

    @property
    def is_full(self) -> bool:
        return len(self._map) >= RANGES_PER_FILE_MAX

    def holders(self, name: bytes | None = None) -> Collection[SessionId]:
        """All of them: each may change the size and the times."""
        return self._by_session.keys()

    def holders_in(self, ranges: Iterable[tuple[int, int]]) -> set[SessionId]:
        return {piece.value for start, end in ranges for piece in self._map.pieces(start, end)}

    def begin_again(self, session: SessionId, serial: int) -> None:
        """End the session's ranges, unless a later request has got one of them."""
        if serial > self._serials.get(session, -1):
            self.drop(session)

    def add(self, session: SessionId, start: int, end: int, serial: int = 0) -> int:
        """Lease [start, end), up to the first byte that another session holds. Returns where the lease ends."""
        end = next((piece.start for piece in self._map.pieces(start, end) if piece.value != session), end)
        for gap in self._map.gaps(start, end) if start < end else ():
            self._map.set(*gap, session)
            self._by_session.setdefault(session, []).append(gap)
        if session in self._by_session:
            self._serials[session] = max(serial, self._serials.get(session, 0))
        return end

    def add_while_free(self, session: SessionId, ranges: Sequence[tuple[int, int]]) -> int:
        """Lease whole ranges, up to the first in which another session holds a byte. Returns how many."""
        for count, one in enumerate(ranges):
            if self.is_full or self.holders_in([one]) - {session}:
                return count
            self.add(session, *one)
        return len(ranges)

    def drop(self, session: SessionId) -> None:
        self._serials.pop(session, None)
        for start, end in reversed(self._by_session.pop(session, ())):
            self._map.clear(start, end)
