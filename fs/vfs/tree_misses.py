"""TreeMisses: finds the tree that a job reads, from opens that needed the leader in small directories. Pure.

Data sets with a folder for each sample, and Python environments, have too few files in a directory to load it alone. A
miss there pays for the lowest directory above it of which the job has used several subdirectories.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

SMALL_ENTRIES: Final = 64  # a larger directory is loaded for its own misses
ENTRIES_PER_MISS: Final = 64  # which cost about as much as the miss

_BRANCHES: Final = 4  # subdirectories with misses, from which on a directory is the top of a job's tree
_LEVELS_MAX: Final = 8
_TREES_MAX: Final = 4_096
_FORGET_S: Final = 60.0  # without a miss; then the tree may be loaded again


@dataclass(slots=True, eq=False)
class Tree:
    """``left``: the directories that are not loaded yet, the next first, each with the cookie of its next page.
    ``credit``: how many more entries the misses have paid for."""

    left: deque[tuple[Inode, int]]
    missed_s: float
    branches: set[InodeId] = field(default_factory=set)
    credit: int = 0


class TreeMisses:
    """``cached`` returns a leased inode."""

    def __init__(self, cached: Callable[[InodeId], Inode | None]) -> None:
        self._cached = cached
        self._trees: OrderedDict[InodeId, Tree] = OrderedDict()

    def missed(self, directory: InodeId, now_s: float) -> Tree | None:
        """Returns the tree that has got credit, if any."""
        below = self._cached(directory)
        if below is None or below.size_bytes > SMALL_ENTRIES:
            return None
        for _ in range(_LEVELS_MAX):
            top = self._cached(below.parent)
            if top is None or top.ino == below.ino:
                break
            tree = self._tree(top, now_s)
            if len(tree.branches) < _BRANCHES:
                tree.branches.add(below.ino)
            if len(tree.branches) == _BRANCHES and tree.left:
                tree.credit += ENTRIES_PER_MISS
                return tree
            below = top
        return None

    def _tree(self, top: Inode, now_s: float) -> Tree:
        tree = self._trees.pop(top.ino, None)
        if tree is None or now_s - tree.missed_s > _FORGET_S:
            tree = Tree(deque([(top, 0)]), now_s)
        self._trees[top.ino], tree.missed_s = tree, now_s
        if len(self._trees) > _TREES_MAX:
            self._trees.popitem(last=False)
        return tree
