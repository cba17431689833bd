"""RangeLeases: the write leases of this mount on byte ranges of files that other clients write to as well.

A write that lies in such a range stays in memory, as under the lease of the whole file. One that does not, requests its
range first, with those that the next writes will probably need (`fs/pending/ownership/predictions.py`).

**No commit under a lease may wait for another mount**, or two recalls could wait for each other. A write without a
lease, and a truncation, wait for the other holders. So the mount first commits what it has under its ranges, and
keeps nothing under them until that call has ended (`fs/data/kept_writes.py`).

A successor knows only which files had ranges. It owes the leader the bytes that it has inherited of those, and uses
no range of its predecessor for new writes.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import count
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, RANGES_PER_SESSION_MAX
from shoalfs.base.range_map import RangeMap
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.ownership.predictions import WritePattern
from shoalfs.mds import messages as m

_END: Final = 1 << 63


class RangeLeases:
    """Requests, tracks and releases this mount's write leases on byte ranges.

    Unless ``is_enabled``, only whole files are leased. Methods that wait raise ShoalError.
    """

    def __init__(self, core: Core, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._cache = core.cache
        self._metadata = core.metadata
        self._files = core.files
        self._drain = core.drain
        self._serials = count(1)
        self._record: Callable[[InodeId], None] = lambda ino: None
        self._held: dict[InodeId, RangeMap[bool]] = {}
        self.files = self._held.keys()
        # Ranges that are over here, until their bytes are committed.
        self._owed: dict[InodeId, list[tuple[int, int]]] = {}
        self._patterns: defaultdict[InodeId, WritePattern] = defaultdict(WritePattern)  # one for each open file
        self._granted: dict[InodeId, m.Inode] = {}  # open files as they were at the newest grant of a range

    def record_with(self, record: Callable[[InodeId], None], first_serial: int) -> None:
        """Call ``record`` with each file that gets ranges. ``first_serial`` is above those of earlier processes, whose
        requests may still be on their way."""
        self._record, self._serials = record, count(first_serial)

    def inherit(self, ino: InodeId, written: Iterable[tuple[int, int]]) -> None:
        """The previous process has left these bytes uncommitted, under ranges that the leader still counts."""
        merged = RangeMap[bool]()
        for start, end in written:
            merged.set(start, end, True)
        self._owed[ino] = [(start, end) for start, end, _ in merged.pieces(0, _END)]

    def owes(self, ino: InodeId) -> bool:
        """Whether ranges of the file are over here, and their bytes may be uncommitted."""
        return ino in self._owed

    def covers(self, ino: InodeId, start: int, end: int) -> bool:
        """Whether this mount has the write lease of these bytes."""
        if ino in self._cache.writes:
            return True
        held = self._held.get(ino)
        return held is not None and not held.gaps(start, end)

    def keeps(self, file: FileData, start: int, end: int) -> bool:
        """Whether a write to these bytes need not be committed at once."""
        return file.ino in self._cache.writes or (not file.kept.pauses and self.covers(file.ino, start, end))

    def around(self, file: FileData, offset_bytes: int) -> tuple[int, int]:
        """A range for which :meth:`keeps` holds, and that has this byte; else an empty one."""
        if file.ino in self._cache.writes:
            return 0, FILE_SIZE_BYTES_MAX
        held = None if file.kept.pauses else self._held.get(file.ino)
        piece = None if held is None else next(held.pieces(offset_bytes, _END), None)
        return (piece.start, piece.end) if piece is not None and piece.start == offset_bytes else (0, 0)

    def tenure(self, file: FileData) -> object:
        """The file learns what others have committed to its ranges before their grant. Returns an object that stays the
        same until the ranges end; None if there are none."""
        if (inode := self._granted.get(file.ino)) is not None and inode.version > file.committed_inode.version:
            file.refresh(inode)
        return self._held.get(file.ino)

    def note_write(self, ino: InodeId, start: int, end: int, writes: int = 1) -> bool:
        """A program writes these bytes, with so many requests. Returns as :meth:`covers`."""
        if ino in self._cache.writes:
            return True
        self._patterns[ino].note(start, end, writes)
        return self.covers(ino, start, end)

    async def request(self, file: FileData, start: int, end: int) -> None:
        """Request a lease for a write that has none. :meth:`covers` says whether it has one then."""
        ino = file.ino
        ahead_bytes, stride_bytes, repeats = self._patterns[ino].expected()
        if sum(map(len, self._held.values())) >= RANGES_PER_SESSION_MAX:
            await self.give_up(max(self._held, key=lambda one: len(self._held[one])))
        asked = m.WantedRange(start, end, ahead_bytes, stride_bytes=stride_bytes, repeats=repeats)

        def wanted() -> m.WantedRange | None:
            if not self._is_enabled:
                return None
            is_first = ino not in self._held and ino not in self._owed
            return replace(asked, is_first=is_first, serial=next(self._serials))

        def granted(answer: m.WriteLeased) -> None:
            if answer.inode is not None and file.committed_inode.storage is not m.Storage.EXTENTS:
                file.refresh(answer.inode)
            if answer.inode is not None and answer.inode.version >= self._granted.get(ino, answer.inode).version:
                self._granted[ino] = answer.inode
            self._record(ino)
            held = self._held.setdefault(ino, RangeMap())
            for one in (start, answer.end_bytes), *asked.repeated(answer.end_bytes, answer.repeats):
                held.set(*one, True)

        await self._metadata.request_write_lease(ino, wanted, granted)

    async def give_up(self, ino: InodeId) -> None:
        """Stop using the ranges of the file, and commit what was written under them."""
        self.recalled(ino)
        if owed := self._owed.get(ino):
            before = owed.copy()
            if (file := self._files.find(ino)) is not None:
                await file.flush(durable=False)
            if self._owed.get(ino) == before:
                self.committed(ino)

    def recalled(self, ino: InodeId) -> None:
        if ino in self._held:
            self._drain(ino)
        if (held := self._held.pop(ino, None)) is not None:
            self._owed.setdefault(ino, []).extend((start, end) for start, end, _ in held.pieces(0, _END))

    def committed(self, ino: InodeId) -> None:
        """What was written under ranges that are over is committed, or lost."""
        self._owed.pop(ino, None)

    def closed(self, ino: InodeId) -> None:
        self._held.pop(ino, None)
        self._owed.pop(ino, None)
        self._patterns.pop(ino, None)
        self._granted.pop(ino, None)

    def session_lost(self) -> None:
        self._held.clear()
        self._owed.clear()

    def meet_new_leader(self) -> None:
        """Keep only the ranges that are reported."""
        for ranges in (self._held, self._owed):
            for ino in [ino for ino in ranges if not self._files.is_dirty(ino)]:
                del ranges[ino]

    def reported(self) -> list[m.LeasedRange]:
        """The ranges that a new leader has to know."""
        held = [(ino, start, end) for ino, one in self._held.items() for start, end, _ in one.pieces(0, _END)]
        owed = [(ino, *one) for ino, ranges in self._owed.items() if self._files.is_dirty(ino) for one in ranges]
        return [m.LeasedRange(*one) for one in (*held, *owed)]
