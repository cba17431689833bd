"""Committed entries that have left the journal, kept on disk for members that are behind. This is the part in memory:
which pieces there are, and the few that were read last. `mds/raft/backlog_files.py` writes and reads them.

Without it, a member that is away for some seconds of ingest needs a copy of the whole store, and falls behind again
while it fetches that. The backlog is a cache: it is never synced, a start begins without one, and whatever happens to
it costs a snapshot at most.

Invariant: the pieces follow each other without a gap, and the last one reaches at least to the journal's base.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.mds.raft.journal import Entry, Journal

PIECES_LOADED_MAX: Final = 4  # two members at different places, and the next piece of each


class EntryRun(NamedTuple):
    """The entries behind ``after``, up to ``last``. ``terms``: (first index, term) of each term among them, beginning
    with that of ``after``."""

    after: int
    last: int
    terms: tuple[tuple[int, int], ...]
    size_bytes: int

    @classmethod
    def of(cls, before_term: int, entries: Sequence[Entry], size_bytes: int) -> EntryRun:
        after = entries[0][1] - 1
        firsts = (next(same)[1:] for _, same in groupby(entries, lambda entry: entry[2]))
        return cls(after, entries[-1][1], ((after, before_term), *firsts), size_bytes)


class Backlog:
    """The entries before the journal's first. With the journal, they are the whole log that a leader can send."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._pieces: list[EntryRun] = []
        self._loaded = BoundedDict[EntryRun, list[Entry]](PIECES_LOADED_MAX)
        self._wanted: dict[EntryRun, None] = {}
        self.wanted = self._wanted.keys()
        self.size_bytes = 0

    # --- for the leader -------------------------------------------------------------------------------------
    @property
    def base_index(self) -> int:
        """The entries after this one can be sent."""
        base = self._journal.base_index
        return min(self._pieces[0].after, base) if self._pieces else base

    def term_at(self, index: int) -> int | None:
        if index >= self._journal.base_index or index < self.base_index:
            return self._journal.term_at(index)
        return next(term for first, term in reversed(self._piece_with(index).terms) if first <= index)

    def slice(self, first: int, count: int) -> list[Entry]:
        """Up to ``count`` entries. None of them if they have to be read first: see `take_wanted`."""
        if first > self._journal.base_index:
            return self._journal.slice(first, count)
        piece = self._piece_with(first)
        assert piece.after < first <= piece.last, (piece, first)
        if piece not in self._loaded:
            self._wanted[piece] = None
            return []
        return self._loaded[piece][first - piece.after - 1 : first - piece.after - 1 + count]

    def _piece_with(self, index: int) -> EntryRun:
        return self._pieces[bisect_left(self._pieces, index, key=lambda piece: piece.last)]

    # --- for the owner of the files -------------------------------------------------------------------------
    def take_wanted(self) -> EntryRun | None:
        """A piece to read, for `loaded`."""
        return self._wanted.popitem()[0] if self._wanted else None

    def loaded(self, piece: EntryRun, entries: list[Entry]) -> None:
        self._wanted.pop(piece, None)
        if self._pieces and piece.after >= self._pieces[0].after:
            self._loaded[piece] = entries

    def unsaved(self, everywhere: int, through: int) -> tuple[int, list[Entry]]:
        """The entries to `add` before the journal drops those up to ``through``, and the term before them. All members
        have those up to ``everywhere``, through which the caller has dropped the pieces."""
        after = self._pieces[-1].last if self._pieces else max(everywhere, self._journal.base_index)
        if after >= through:
            return 0, []
        term = self._journal.term_at(after)
        assert term is not None, (after, self._journal.base_index)
        return term, self._journal.slice(after + 1, through - after)

    def add(self, pieces: Sequence[EntryRun]) -> None:
        for piece in pieces:
            assert not self._pieces or self._pieces[-1].last == piece.after, (self._pieces[-1], piece)
            self._pieces.append(piece)
            self.size_bytes += piece.size_bytes

    def drop(self, through: int, bytes_max: int) -> list[EntryRun]:
        """Drop the pieces that end no later than ``through``, and the oldest ones beyond ``bytes_max``. Returns
        them."""
        count = 0
        while count < len(self._pieces) and (self._pieces[count].last <= through or self.size_bytes > bytes_max):
            self.size_bytes -= self._pieces[count].size_bytes
            count += 1
        dropped, self._pieces[:count] = self._pieces[:count], []
        for piece in dropped:
            self._loaded.pop(piece, None)
            self._wanted.pop(piece, None)
        return dropped
