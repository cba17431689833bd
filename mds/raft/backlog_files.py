"""The files of a backlog (`mds/raft/backlog.py`): one for each piece, with a checksum. A failure of the disk is logged
and empties the backlog; it never ends the node."""

import logging
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.limits import MIB, PAGE_BYTES
from shoalfs.mds.raft.backlog import Backlog, EntryRun
from shoalfs.mds.raft.journal import Entry
from shoalfs.mds.store.row_checksum import seal, unseal

PIECE_BYTES: Final = 4 * MIB  # decoding one holds the interpreter for a few milliseconds

log: Final = logging.getLogger("shoal.mds.raft")

_ENTRY_BYTES: Final = 24  # besides its command, at most
_decode: Final = msgspec.msgpack.Decoder(list[Entry]).decode


class BacklogFiles:
    """Saves and loads the pieces of a backlog in ``directory``, which is for its use alone.

    ``bytes_max`` says how large the backlog may be now, given how large it is.
    """

    def __init__(self, directory: Path, bytes_max: Callable[[int], int]) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        self._directory = directory
        self._bytes_max = bytes_max
        self._turn = trio.Lock()

    async def save(self, backlog: Backlog, everywhere: int, through: int) -> None:
        """Call this before the journal drops the entries up to ``through``. All members have those up to
        ``everywhere``."""
        async with self._turn:
            bytes_max = self._bytes_max(backlog.size_bytes)
            dropped = backlog.drop(everywhere, bytes_max)
            term, entries = backlog.unsaved(everywhere, through)
            room_bytes = bytes_max - sum(len(command) + _ENTRY_BYTES for command, _, _ in entries)
            dropped += backlog.drop(everywhere, max(0, room_bytes))
            try:
                if dropped:
                    await trio.to_thread.run_sync(self.remove, dropped)
                if entries and room_bytes >= 0:
                    backlog.add(await trio.to_thread.run_sync(self.write, term, entries))
            except OSError as error:
                await self._give_up(backlog, error)

    async def load(self, backlog: Backlog) -> None:
        """Read a piece that the leader waits for, if there is one."""
        async with self._turn:
            piece = backlog.take_wanted()
            try:
                if piece is not None:
                    backlog.loaded(piece, await trio.to_thread.run_sync(self.read, piece))
            except (OSError, DamagedRecord) as error:
                await self._give_up(backlog, error)

    async def _give_up(self, backlog: Backlog, error: Exception) -> None:
        log.error("%s: the backlog is dropped, so members that are behind need a snapshot: %s", self._directory, error)
        backlog.drop(0, 0)
        await trio.to_thread.run_sync(shutil.rmtree, self._directory, True)

    # --- for a worker thread --------------------------------------------------------------------------------
    def write(self, before_term: int, entries: Sequence[Entry]) -> list[EntryRun]:
        """Write entries to files, and return the pieces. Raises OSError."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        pieces = []
        for some in _cut(entries):
            content = msgspec.msgpack.encode(some)
            piece = EntryRun.of(before_term, some, max(len(content), PAGE_BYTES))
            self._path(piece).write_bytes(seal(self._path(piece).name.encode(), content))
            pieces.append(piece)
            before_term = some[-1][2]
        return pieces

    def read(self, piece: EntryRun) -> list[Entry]:
        """Read the entries of a piece. Raises OSError and DamagedRecord."""
        return _decode(unseal(self._path(piece).name.encode(), self._path(piece).read_bytes()))

    def remove(self, pieces: Sequence[EntryRun]) -> None:
        """Delete the files of these pieces. Raises OSError."""
        for piece in pieces:
            self._path(piece).unlink()

    def _path(self, piece: EntryRun) -> Path:
        return self._directory / f"{piece.after + 1}-{piece.last}"


def _cut(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    first = size_bytes = 0
    for end, (command, _, _) in enumerate(entries, start=1):
        size_bytes += len(command) + _ENTRY_BYTES
        if size_bytes >= PIECE_BYTES or end == len(entries):
            yield entries[first:end]
            first, size_bytes = end, 0
