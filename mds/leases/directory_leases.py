"""DirectoryLeases: leases on all inodes that have a name in a directory, which readers then serve. Pure.

The leader does not learn which of them a session has read. So before an inode becomes *busy* (marked for a change, or
leased for writing), its part is **split off**: each session that covers it gets an ordinary lease on it, which is
recalled as any other. What is busy when a lease is granted is named in the reply, and is not covered.

A directory lease is never recalled. It ends with its session or its directory, or when all its parts are split off.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Final, Protocol

from shoalfs.base.ids import InodeId, SessionId

ANYWHERE: Final = InodeId(0)  # in place of the directories of an inode whose rows are damaged
BUSY_MAX: Final = 256  # inodes; a directory with more is being written
PLACED_AT_ONCE: Final = 2_048
SPLIT_MAX: Final = 65_536  # inodes that are remembered as split off; forgetting one costs a needless recall
_ROWS_AT_ONCE: Final = 2_048


class Tree(Protocol):
    """The store, as it is now."""

    def directories_of(self, inos: Sequence[InodeId]) -> Iterable[Collection[InodeId]]:
        """For each inode, those in which it has a name."""

    def entries(self, directory: InodeId, cookie: int, count: int) -> list[tuple[int, InodeId]] | None:
        """Cookie and inode of the entries after ``cookie``. None: they cannot be read."""


class DirectoryLeases:
    """The leader's table of directory leases.

    ``lease`` gives a session an ordinary lease. ``busy``: the tables whose keys are the busy inodes.
    """

    def __init__(
        self,
        tree: Tree,
        lease: Callable[[SessionId, InodeId], None],
        busy: tuple[Collection[InodeId], Collection[InodeId]],
    ) -> None:
        self._tree = tree
        self._lease = lease
        self._marked, self._written = busy
        self._grants = 0
        # Invariant: both have the same pairs, and no inner table is empty.
        self.holders: dict[InodeId, dict[SessionId, int]] = {}  # with the number of the grant
        self._held: dict[
            SessionId, dict[InodeId, int]
        ] = {}  # the oldest first, with the cookie up to which it is split
        self._split: dict[InodeId, int] = {}  # from all grants up to this one
        # Invariant, unless it is None: each busy inode is unplaced, or is in `_busy_in` under all its directories.
        self.unplaced: set[InodeId] | None = None
        self._busy_in: dict[InodeId, set[InodeId]] = {}
        self._noted = 0

    def _is_busy(self, ino: InodeId) -> bool:
        return ino in self._marked or ino in self._written

    # --- granting ---

    def busy_in(self, directory: InodeId) -> list[InodeId] | None:
        """Return the busy inodes that may have a name in the directory, or None if they are too many.

        Call it only after :meth:`place_busy` has returned True.
        """
        busy: list[InodeId] = []
        for place in (directory, ANYWHERE):
            if candidates := self._busy_in.get(place):
                busy += (found := list(islice(filter(self._is_busy, candidates), BUSY_MAX + 1)))
                if len(busy) > BUSY_MAX:
                    return None
                self._busy_in[place] = set(found)
        return busy

    def place_busy(self) -> bool:
        """Find the directories of the busy inodes. False: that takes further calls."""
        if self.unplaced is None:
            self.unplaced = {*self._marked, *self._written}
        some: list[InodeId] = []
        while self.unplaced and len(some) < PLACED_AT_ONCE:
            if self._is_busy(ino := self.unplaced.pop()):
                some.append(ino)
        for ino, directories in zip(some, self._tree.directories_of(some) if some else (), strict=True):
            for directory in directories:
                self._busy_in.setdefault(directory, set()).add(ino)
        return not self.unplaced

    def note_busy(self, inos: Collection[InodeId]) -> None:
        """Record inodes that have become busy or may have got other names, for :meth:`place_busy` to place."""
        if self.unplaced is not None:
            self.unplaced.update(inos)
            self._noted += len(inos)
            if self._noted > SPLIT_MAX + 8 * (len(self._marked) + len(self._written)):  # most are at rest again
                self.unplaced, self._busy_in, self._noted = None, {}, 0

    def grant(self, session: SessionId, directory: InodeId) -> None:
        self._grants += 1
        self.holders.setdefault(directory, {})[session] = self._grants
        held = self._held.setdefault(session, {})
        held.pop(directory, None)
        held[directory] = 0

    def count(self, session: SessionId) -> int:
        return len(self._held.get(session, ()))

    # --- ending ---

    def split_off(self, inos: Iterable[InodeId]) -> None:
        """Call this before the inodes become busy, and before asking who may cache them."""
        split, grants = self._split, self._grants
        some = [ino for ino in inos if split.get(ino) != grants and not self._is_busy(ino)]
        for ino, directories in zip(some, self._tree.directories_of(some) if some else (), strict=True):
            before = split.get(ino, 0)
            for directory in self.holders if ANYWHERE in directories else directories:
                for session, grant in self.holders.get(directory, {}).items():
                    if grant > before:
                        self._lease(session, ino)
            self.leave_out(ino)

    def leave_out(self, ino: InodeId) -> None:
        """Exclude an inode from all directory leases granted so far, because it is split off or new."""
        if len(self._split) >= SPLIT_MAX:
            self._split.clear()
        self._split[ino] = self._grants

    def shrink(self, session: SessionId, count_max: int) -> None:
        """Turn some of the oldest leases beyond ``count_max`` into ordinary ones, which the leader can recall."""
        rows_left = _ROWS_AT_ONCE
        while rows_left > 0 and self.count(session) > count_max:
            held = self._held[session]
            directory, cookie = next(iter(held.items()))
            if (entries := self._tree.entries(directory, cookie, rows_left)) is None:
                held[directory] = held.pop(directory)
                return
            for _, ino in entries:
                if not self._is_busy(ino):
                    self._lease(session, ino)
            if len(entries) < rows_left:
                self._drop(session, directory)
            else:
                held[directory] = entries[-1][0]
            rows_left -= len(entries) + 1

    def removed(self, directory: InodeId) -> None:
        for session in [*self.holders.get(directory, ())]:
            self._drop(session, directory)

    def forget(self, session: SessionId) -> None:
        for directory in [*self._held.get(session, ())]:
            self._drop(session, directory)

    def _drop(self, session: SessionId, directory: InodeId) -> None:
        del self._held[session][directory], self.holders[directory][session]
        if not self._held[session]:
            del self._held[session]
        if not self.holders[directory]:
            del self.holders[directory]


class NoTree:
    """Stands in for the tree in a table without a store, which has to assume that any inode is in any directory."""

    def directories_of(self, inos: Sequence[InodeId]) -> Iterable[Collection[InodeId]]:
        return [(ANYWHERE,)] * len(inos)

    def entries(self, directory: InodeId, cookie: int, count: int) -> None:
        return None
