"""The write leases on byte ranges of one shared file. Pure.

Each byte has at most one holder, who may keep what it writes there uncommitted. A session gains its ranges one by one,
and loses them all at once.

No byte is leased while a commit of another session to it is in progress. So the inode in the grant is final for the
range, and the holder may read those bytes and write them again (`fs/vfs/page_stores.py`).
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
        self.committing: dict[object, tuple[SessionId, RangeMap[None]]] = {}  # by the admitted change

    def note_commit(self, change: object, session: SessionId, ranges: Iterable[tuple[int, int]]) -> None:
        """The caller removes it from ``committing`` at its end."""
        self.committing[change] = session, (written := RangeMap[None]())
        for start, end in ranges:
            if start < end:
                written.set(start, end, None)

    def _free_end(self, session: SessionId, start: int, end: int) -> int:
        """The first byte of [start, end) that another session holds or commits; else ``end``."""
        end = next((piece.start for piece in self._map.pieces(start, end) if piece.value != session), end)
        for other, written in self.committing.values():
            if other != session:
                end = next((piece.start for piece in written.pieces(start, end)), end)
        return end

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
        """Lease [start, end), up to the first byte that another session holds or commits. Returns where the lease
        ends."""
        end = self._free_end(session, start, end)
        for gap in self._map.gaps(start, end) if start < end else ():
            self._map.set(*gap, session)
            self._by_session.setdefault(session, []).append(gap)
        if session in self._by_session:
            self._serials[session] = max(serial, self._serials.get(session, 0))
        return end

    def add_while_free(self, session: SessionId, ranges: Sequence[tuple[int, int]]) -> int:
        """Lease whole ranges, up to the first in which another session holds a byte. Returns how many."""
        for count, one in enumerate(ranges):
            if self.is_full or self._free_end(session, *one) < one[1]:
                return count
            self.add(session, *one)
        return len(ranges)

    def drop(self, session: SessionId) -> None:
        self._serials.pop(session, None)
        for start, end in reversed(self._by_session.pop(session, ())):
            self._map.clear(start, end)
