"""Candidates: the files that may be worth compacting, and when each is looked at. Pure; leader memory.

Commits name them at once. The census finds all others: those of an earlier leader or release, those that a snapshot or
a clone no longer shares, and those that found no place here.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import NO_SESSION, InodeId, SessionId
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.model.request_heads import CommitHead
from shoalfs.mds.space.file_layout import DENSE_EXTENTS, PIECE_BYTES, FileLayout, Need

REST_MS: Final = 5_000  # a file that has not changed for so long is at rest
FILES_MAX: Final = 10_000
SEEN_MAX: Final = 200_000  # files whose state is remembered; the oldest is forgotten first
CREDIT_MS: Final = 24 * 3_600_000  # after this time a file may be put in order once more

_BUSY_BYTES_MIN: Final = 64 * MIB  # a file that never rests is looked at after so many written bytes, or its size
_BUSY_PIECES_MIN: Final = 2 * DENSE_EXTENTS  # or after so many short extents, or a quarter of those that it has
_LOOK_MS: Final = 500  # between two looks at one file, at least
_RETRY_MS_MAX: Final = 600_000
_decode_commit: Final = msgspec.msgpack.Decoder(CommitHead).decode
_decode_allocate: Final = msgspec.msgpack.Decoder(m.Allocate).decode
_OPS: Final = frozenset({m.Op.COMMIT_EXTENTS, m.Op.ALLOCATE})
_TRAFFIC_FACTOR: Final = 3


@dataclass(slots=True)
class Traffic:
    """Keeps the compaction of a file within three times what programs wrote, plus one pass over it.

    Emptying chunks keeps that bound by itself (`mds/space/file_layout.py`), and is never refused. Rewriting for readers
    gets what is left after the cost of the present waste is set aside.
    """

    written_bytes: int = 0  # by programs
    copied_bytes: int = 0  # by compaction
    ordered_bytes: int = 0  # the part of that which was for readers
    _unexplained_bytes: int | None = None  # what the file stored at the last look, less the first two

    def looked(self, layout: FileLayout) -> None:
        """Commits within batches of steps are not counted as they arrive. They show as growth of the file's chunks."""
        if self._unexplained_bytes is not None:
            grown_bytes = layout.stored_bytes - self._unexplained_bytes - self.copied_bytes
            self.written_bytes = max(self.written_bytes, grown_bytes)
        self._unexplained_bytes = layout.stored_bytes - self.written_bytes - self.copied_bytes

    def copied(self, size_bytes: int, *, is_for_readers: bool) -> None:
        self.copied_bytes += size_bytes
        self.ordered_bytes += is_for_readers * size_bytes

    def may_order(self, size_bytes: int, layout: FileLayout, *, is_resting: bool) -> bool:
        """The one pass is kept for when the file is at rest."""
        pass_bytes, waste_bytes = is_resting * layout.live_bytes, max(0, layout.stored_bytes - layout.live_bytes)
        left_bytes = _TRAFFIC_FACTOR * (self.written_bytes - waste_bytes) - self.copied_bytes
        return size_bytes <= pass_bytes + max(left_bytes, -self.ordered_bytes)


@dataclass(slots=True)
class Candidate:
    ino: InodeId
    since_ms: int
    changed_ms: int
    writer: SessionId = NO_SESSION
    traffic: Traffic = field(default_factory=Traffic)  # since ``since_ms``
    busy_bytes: int = _BUSY_BYTES_MIN  # that remain to be written until it is due without a rest
    busy_pieces: int = _BUSY_PIECES_MIN  # likewise
    served: int = 0  # the highest need for which it was looked at since it last changed
    was_resting: bool = False  # at that look
    looked_ms: int = 0
    copied_ms: int = 0  # when its last order ended
    next_ms: int = 0
    failures: int = 0

    def rests(self, now_ms: int) -> bool:
        return now_ms - self.changed_ms >= REST_MS

    def wrote(self, extents: Sequence[m.Extent]) -> None:
        size_bytes = sum([one.length_bytes for one in extents])
        self.traffic.written_bytes += size_bytes
        self.busy_bytes -= size_bytes
        self.busy_pieces -= sum([one.length_bytes < PIECE_BYTES and not one.is_inline for one in extents])

    def is_due(self, need: Need, now_ms: int) -> bool:
        if now_ms < (self.looked_ms + _LOOK_MS if need is Need.LAST else self.next_ms):
            return False
        if self.rests(now_ms) and not self.was_resting:
            return True
        return self.served < need and (need > Need.NONE or self.busy_bytes <= 0 or self.busy_pieces <= 0)

    def begin_look(self, need: Need, now_ms: int, inode: m.Inode) -> None:
        self.served, self.was_resting = need, self.rests(now_ms)
        self.busy_bytes = max(_BUSY_BYTES_MIN, inode.used_bytes)
        self.busy_pieces = max(_BUSY_PIECES_MIN, inode.extents // 4)
        self.looked_ms, self.next_ms = now_ms, now_ms + _LOOK_MS + inode.extents // 4

    def again(self) -> None:
        self.served, self.was_resting = 0, False

    def failed(self, now_ms: int) -> None:
        self.again()
        self.failures += 1
        self.next_ms = now_ms + min(_RETRY_MS_MAX, _LOOK_MS << min(self.failures, 16))


class Candidates:
    def __init__(self) -> None:
        self._files: dict[InodeId, Candidate] = {}
        # A hash of all that mattered when the census last made the file due.
        self._seen = BoundedDict[InodeId, int](SEEN_MAX)

    def applied(self, request: m.Mutate, outcomes: Sequence[m.Outcome], now_ms: int) -> None:
        for command, outcome in zip(request.commands, outcomes, strict=True):
            if command.op not in _OPS or outcome.code:
                continue
            try:
                body = (_decode_allocate if command.op == m.Op.ALLOCATE else _decode_commit)(command.body)
            except msgspec.DecodeError:
                continue  # the outcome is the recorded one of an earlier command
            if (file := self.add(body.ino, now_ms)) is not None:
                file.changed_ms, file.writer = now_ms, request.session
                if isinstance(body, CommitHead):
                    file.wrote(body.extents)

    def add(self, ino: InodeId, now_ms: int) -> Candidate | None:
        """Make a file a candidate, or renew it as one. Returns None if there are too many."""
        if (file := self._files.get(ino)) is not None:
            file.again()
        elif len(self._files) < FILES_MAX:
            file = self._files[ino] = Candidate(ino, now_ms, now_ms)
        return file

    def add_unless_seen(self, ino: InodeId, mark: int, now_ms: int) -> None:
        if self._seen.get(ino) != mark and self.add(ino, now_ms) is not None:
            self._seen[ino] = mark

    def all_again(self) -> None:
        self._seen.clear()
        for file in self._files.values():
            file.again()

    def due(self, need: Need, now_ms: int) -> list[Candidate]:
        for file in self._files.values():
            if now_ms - file.since_ms > CREDIT_MS:
                self._files[file.ino] = Candidate(file.ino, now_ms, file.changed_ms, file.writer)
        return [file for file in self._files.values() if file.is_due(need, now_ms)]

    def settle(self, file: Candidate, *, may_gain: bool) -> None:
        """A look has found nothing to do. While there is room, the file stays for a higher need, or for its counts."""
        is_worth = (may_gain or file.traffic.ordered_bytes) and 2 * len(self._files) < FILES_MAX
        if file.served and file.was_resting and not is_worth:
            self.remove(file)

    def remove(self, file: Candidate) -> None:
        self._files.pop(file.ino, None)

    def retry_failed(self) -> None:
        """A new client may be able to compact them."""
        for file in self._files.values():
            if file.failures:
                file.next_ms = 0
