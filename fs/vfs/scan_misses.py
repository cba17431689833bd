"""ScanMisses: decides what to prefetch, from the lookups and opens that needed a request. Pure.

**A prefetch may cost about what the misses have cost.** So a mount that reads a hundredth of a directory loads no
more, and one that reads all of it misses a few percent. Each miss pays for some files of its directory. One that Python
serves also pays for some entries of the *tree* that the job reads: the lowest directory above it of which
it has used several subdirectories. So does the first missing name in a directory.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

SMALL_ENTRIES: Final = 64  # a miss in a larger directory pays only for the listing of its parent
ENTRIES_PER_MISS: Final = 64  # so many listed entries cost about as much as a miss

_FILE_BYTES: Final = 2_048  # inline bytes that cost as much as the rest of a prefetched file
_THRESHOLD_MAX: Final = 1_024
_NAMES_MISSED: Final = 6  # names requested before the directory is listed
_NAMES_PER_MISS: Final = 256  # without attributes
_BRANCHES: Final = 4  # subdirectories with misses, from which on a directory is the top of a job's tree
_ROUND_BYTES: Final = 12_000  # a round has one open for so much memory, which is that of 32 loaded files
_LEVELS_MAX: Final = 8
_DIRECTORIES_MAX: Final = 65_536
_TREES_MAX: Final = 4_096
_FORGET_S: Final = 60.0  # the time without a miss; then a directory or a tree counts as new


@dataclass(slots=True, eq=False)
class Directory:
    """The misses in one directory, and how far it is prefetched.

    ``misses``: since its last page was loaded. ``paid_files``: how many more may be prefetched.
    """

    threshold: int  # the number of misses before the directory's first page is fetched
    missed_s: float
    misses: int = 0
    paid_files: float = 0
    opened_s: float = -math.inf  # the last miss of an open
    names_missed: int = 0
    names_threshold: int = _NAMES_MISSED
    names_cookie: int = 0  # the next listing for names begins here
    is_listing: bool = False
    has_bare_names: bool = False  # a program has listed it, and got the attributes of only some entries
    lacks_data: bool = False  # the kernel has dropped pages of a loaded file
    is_loading: bool = False
    cookie: int = 0  # the start of the next page

    def pay(self, miss_files: int, inline_bytes: int) -> None:
        """A miss costs as much as ``miss_files`` prefetched files. Inline bytes cost the same either way."""
        weight = inline_bytes / _FILE_BYTES
        self.misses += 1
        self.paid_files += (miss_files + weight) / (1 + weight)
        self.opened_s = self.missed_s

    def is_due(self, page_files: int) -> bool:
        return self.misses >= self.threshold and self.paid_files >= page_files

    def rewind(self) -> None:
        """Begin the directory again, with a higher threshold: if misses go on, its files probably change all the
        time."""
        self.threshold = min(2 * self.threshold, _THRESHOLD_MAX)
        self.paid_files = self.misses = self.cookie = 0
        self.lacks_data = False

    def name_missed(self, *, exists: bool, names: int = 0) -> bool:
        """Count a lookup that needed a request. Returns whether to list the directory.

        Several names that do not exist mean that a program fills it: once it is listed, new names need no request. It
        may be too large for that, or change all the time, so the threshold rises. The misses also have to pay for
        so many ``names``.
        """
        if self.is_listing:
            return False
        self.names_missed += 1 if exists else _NAMES_MISSED // 2
        if is_due := self.names_missed >= (threshold := max(self.names_threshold, names // _NAMES_PER_MISS)):
            self.names_missed, self.names_threshold = 0, 4 * threshold
        return is_due

    def listed_until(self, cookie: int, entries: int) -> None:
        """A listing for names has ended after so many entries, before this cookie; 0: at the end. The next one goes on
        from there, when misses have paid for it."""
        self.is_listing, self.names_cookie = False, cookie
        if cookie:
            self.names_threshold = entries // ENTRIES_PER_MISS


@dataclass(slots=True, eq=False)
class Tree:
    """The state of prefetching one tree.

    ``left``: the directories that are not loaded yet, the next first, each with the cookie of its next page.
    ``paid_entries``: how many more entries the misses have paid for.
    ``refused``: those that were neither listed nor leased, mostly because their writer still had its lease.
    """

    left: deque[tuple[Inode, int]]
    missed_s: float
    branches: set[InodeId] = field(default_factory=set)
    paid_entries: int = 0
    has_opens: bool = False
    is_loading: bool = False
    refused: list[Inode] = field(default_factory=list)
    retries: int = 0

    def pause(self) -> None:
        """Loading has ended. If only refused directories are left, they are tried again after more and more misses."""
        self.is_loading, self.paid_entries = False, min(0, self.paid_entries)
        if self.refused and not self.left:
            self.left.extend((one, 0) for one in self.refused)
            self.refused.clear()
            self.paid_entries = -ENTRIES_PER_MISS << self.retries
            self.retries += 1


@dataclass(slots=True)
class Rounds:
    """A *round* is the time in which a shuffled epoch comes to nearly every directory. With millions of files that is
    far more than a minute, above all while they are being loaded."""

    last_began_s: float = -math.inf  # the start of the last whole round: a directory that was not used since is idle
    began_s: float = -math.inf
    opens_at_start: int = 0
    opens: int = 0

    def advance(self, opens: int, loaded_bytes: int, now_s: float) -> None:
        """Call this about once a minute. ``opens``: of all loaded files so far."""
        has_ended, self.opens = opens == self.opens, opens
        if has_ended or (opens - self.opens_at_start) * _ROUND_BYTES >= loaded_bytes:
            self.last_began_s = now_s if has_ended else self.began_s
            self.began_s, self.opens_at_start = now_s, opens


class ScanMisses:
    """Counts the misses in directories and trees.

    ``cached`` returns a leased inode. After ``first_misses`` a directory's first page is fetched. ``share`` scales the
    bounds.
    """

    def __init__(self, cached: Callable[[InodeId], Inode | None], first_misses: int, share: float) -> None:
        self._cached = cached
        self._first_misses = first_misses
        self._directories = BoundedDict[InodeId, Directory](_DIRECTORIES_MAX * share)
        self._trees = BoundedDict[InodeId, Tree](_TREES_MAX)
        self.find = self._directories.get

    def directory(self, ino: InodeId, now_s: float) -> Directory:
        """A lookup or an open in it has missed."""
        found = self._directories.pop(ino, None)
        if found is None or (now_s - found.missed_s > _FORGET_S and not (found.cookie or found.is_loading)):
            found = Directory(self._first_misses, now_s)
        self._directories[ino], found.missed_s = found, now_s
        return found

    def tree(self, below: Inode, now_s: float, entries: int = ENTRIES_PER_MISS) -> Tree | None:
        """An open or a lookup in this directory has missed. Returns the tree of which it has paid for ``entries``."""
        for _ in range(_LEVELS_MAX if below.size_bytes <= SMALL_ENTRIES else 1):
            top = self._cached(below.parent)
            if top is None or top.ino == below.ino:
                break
            tree = self._trees.pop(top.ino, None)
            if tree is None or now_s - tree.missed_s > _FORGET_S:
                tree = Tree(deque([(top, 0)]), now_s)
            self._trees[top.ino], tree.missed_s = tree, now_s
            if len(tree.branches) < _BRANCHES:
                tree.branches.add(below.ino)
            if len(tree.branches) == _BRANCHES and tree.left:
                tree.paid_entries += entries
                return tree
            below = top
        return None

    def is_in_a_tree(self, inode: Inode, now_s: float) -> bool:
        """Whether a job reads several directories beside this one."""
        tree = self._trees.get(inode.parent)
        return tree is not None and len(tree.branches) == _BRANCHES and now_s - tree.missed_s <= _FORGET_S
