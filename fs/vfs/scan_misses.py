"""ScanMisses: decides what to load in bulk, from the lookups and opens that needed the leader. Pure.

**Misses pay.** Two opens pay for a page of their directory. One in a small directory also pays for ENTRIES_PER_MISS
entries of the *tree* that the job reads: the lowest directory above it of which it has used several subdirectories.
So does the first missing name in a directory.
What was loaded is loaded again only after many more misses, and less and less often if that adds little.

**Hits pay too.** A miss costs the leader as much as a page that it has built for another mount. So in a directory that
the job has begun to read, or in another one of its tree, a lookup waits for the whole directory instead of missing.
That takes credit, which only opens of loaded files restore.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

PAGE_FILES: Final = 1_024  # the same for all mounts, so that the leader builds a page once
MISSES_PER_PAGE: Final = 2
FEW_ENTRIES: Final = 16  # a larger directory is loaded by pages, and not with its tree
SMALL_ENTRIES: Final = 64  # a miss in a larger directory pays only for the listing of its parent
ENTRIES_PER_MISS: Final = 64  # which cost about as much as the miss
CREDIT_FILES_MAX: Final = 16 * PAGE_FILES

_AWAITED_ENTRIES_MAX: Final = 2 * PAGE_FILES
_AGAIN_SHARE: Final = 64  # one in this many files must miss before a directory is loaded again
_NAMES_MISSED: Final = 6  # names requested before the directory is listed
_BRANCHES: Final = 4  # subdirectories with misses, from which on a directory is the top of a job's tree
_ROUND_BYTES: Final = 12_000  # a round has one open for so much memory, which is that of 32 loaded files
_LEVELS_MAX: Final = 8
_DIRECTORIES_MAX: Final = 65_536
_TREES_MAX: Final = 4_096
_FORGET_S: Final = 60.0  # without a miss; then a directory or a tree counts as new


@dataclass(slots=True, eq=False)
class Directory:
    """A *pass* loads it once, page by page. ``misses``: those that have not paid for a page yet."""

    threshold: int  # of misses, to begin a pass
    missed_s: float
    misses: float = 0
    all_misses: int = 0
    opened_s: float = -math.inf  # the last of them
    names_missed: int = 0
    names_threshold: int = _NAMES_MISSED
    lacks_data: bool = False  # the kernel has dropped pages of a loaded file
    has_pass: bool = False  # one has ended
    is_awaited: bool = False  # the pass is paid for, to its end
    is_loading: bool = False
    cookie: int = 0
    listed: int = 0  # in this pass
    added: int = 0

    @property
    def is_due(self) -> bool:
        """Whether its next page is paid for."""
        return self.is_awaited or self.misses >= (MISSES_PER_PAGE if self.cookie else self.threshold)

    def end_pass(self) -> None:
        least = max(MISSES_PER_PAGE, self.listed // _AGAIN_SHARE)
        was_worth_it = self.added > 2 * self.threshold
        self.threshold = least if was_worth_it else min(max(least, 2 * self.threshold), 16 * least)
        self.misses = self.cookie = self.listed = self.added = 0
        self.lacks_data, self.is_awaited, self.has_pass = False, False, True

    def name_missed(self, *, exists: bool) -> bool:
        """Returns whether to list it. Several names that do not exist mean that a program fills it: once it is listed,
        new names need no request. It may be too large for that, or change all the time, so the threshold rises."""
        self.names_missed += 1 if exists else _NAMES_MISSED // 2
        if is_due := self.names_missed >= self.names_threshold:
            self.names_missed, self.names_threshold = 0, 4 * self.names_threshold
        return is_due


@dataclass(slots=True, eq=False)
class Tree:
    """``left``: the directories that are not loaded yet, the next first, each with the cookie of its next page.
    ``credit``: how many more entries the misses have paid for."""

    left: deque[tuple[Inode, int]]
    missed_s: float
    branches: set[InodeId] = field(default_factory=set)
    credit: int = 0
    is_loading: bool = False


@dataclass(slots=True)
class Rounds:
    """A *round* is the time in which a shuffled epoch comes to nearly every directory. With millions of files that is
    far more than a minute, above all while they are being loaded."""

    last_began_s: float = -math.inf  # of the last whole round: a directory that was not used since is idle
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
    """``cached`` returns a leased inode. ``first_misses``: before a directory's first page. ``share``: of bounds."""

    def __init__(self, cached: Callable[[InodeId], Inode | None], first_misses: int, share: float) -> None:
        self._cached = cached
        self._first_misses = first_misses
        self._directories_max = _DIRECTORIES_MAX * share
        self._directories: OrderedDict[InodeId, Directory] = OrderedDict()  # the one that missed last at the end
        self._trees: OrderedDict[InodeId, Tree] = OrderedDict()
        self._credit_files = CREDIT_FILES_MAX
        self._opens = 0  # of loaded files, that earn no credit any more
        self.find = self._directories.get

    def directory(self, ino: InodeId, now_s: float) -> Directory:
        """A lookup or an open in it has missed."""
        found = self._directories.pop(ino, None)
        if found is None or (now_s - found.missed_s > _FORGET_S and not (found.cookie or found.is_loading)):
            found = Directory(self._first_misses, now_s)
        self._directories[ino], found.missed_s = found, now_s
        if len(self._directories) > self._directories_max:
            self._directories.popitem(last=False)
        return found

    def tree(self, below: Inode, now_s: float) -> Tree | None:
        """An open or a lookup in this directory has missed. Returns the tree that has got credit, if any."""
        for _ in range(_LEVELS_MAX if below.size_bytes <= SMALL_ENTRIES else 1):
            top = self._cached(below.parent)
            if top is None or top.ino == below.ino:
                break
            tree = self._trees.pop(top.ino, None)
            if tree is None or now_s - tree.missed_s > _FORGET_S:
                tree = Tree(deque([(top, 0)]), now_s)
            self._trees[top.ino], tree.missed_s = tree, now_s
            if len(self._trees) > _TREES_MAX:
                self._trees.popitem(last=False)
            if len(tree.branches) < _BRANCHES:
                tree.branches.add(below.ino)
            if len(tree.branches) == _BRANCHES and tree.left:
                tree.credit += ENTRIES_PER_MISS
                return tree
            below = top
        return None

    def is_in_a_tree(self, inode: Inode, now_s: float) -> bool:
        """Whether a job reads several directories beside this one."""
        tree = self._trees.get(inode.parent)
        return tree is not None and len(tree.branches) == _BRANCHES and now_s - tree.missed_s <= _FORGET_S

    def may_await(self, inode: Inode, opens: int, now_s: float) -> bool:
        """Whether a lookup or open that is about to miss may load this whole directory; if so, that is charged.
        ``opens``: of all loaded files so far."""
        found = self._directories.get(inode.ino)
        if found is not None and now_s - found.missed_s > _FORGET_S and not (found.cookie or found.is_loading):
            found = None
        if not FEW_ENTRIES < inode.size_bytes <= _AWAITED_ENTRIES_MAX:
            return False
        if found is not None and (found.has_pass or found.is_awaited):
            return False
        if not ((found is not None and found.all_misses) or self.is_in_a_tree(inode, now_s)):
            return False
        if opens > self._opens:
            self._credit_files = min(CREDIT_FILES_MAX, self._credit_files + (opens - self._opens) * PAGE_FILES)
            self._opens = opens
        if self._credit_files < inode.size_bytes:
            return False
        self._credit_files -= inode.size_bytes
        self._opens += 1  # the file of this lookup proves nothing
        return True
