"""A tree that one program changes, call after call, and what may be seen of it: the model of step_world.py.

The tree has one state after each call. Whoever looks sees a state between the last call that had returned before, and
the last that had begun. The metadata service goes through the states in their order, and never back.
"""

import stat
from dataclasses import dataclass, field

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode
from sim.broken import Broken

Stored = dict[tuple[InodeId, bytes], tuple[InodeId, int]]
"""For each name in the tree, the inode and its mode."""


@dataclass(eq=False)
class Node:
    """``ino`` None: the call that makes it has not returned."""

    kind: int
    ino: InodeId | None = None

    @property
    def is_dir(self) -> bool:
        return self.kind == stat.S_IFDIR


@dataclass(frozen=True)
class State:
    call: str  # that led to it
    names: dict[tuple[Node, bytes], Node]
    modes: dict[Node, int]  # of all nodes that have a name, and of the top

    def below(self, directory: Node) -> list[Node]:
        return [node for (parent, _), node in self.names.items() if parent is directory]

    def has(self, node: Node, inode: Inode, may_be_shared: bool) -> bool:
        """Whether the node has these attributes."""
        if node not in self.modes:
            return not inode.nlink
        if inode.mode != node.kind | self.modes[node]:
            return False
        if not node.is_dir:
            return inode.nlink == list(self.names.values()).count(node)
        below = self.below(node)
        is_unknown = may_be_shared and inode.nlink == 1  # docs/internals/sharing.md#directory-times
        return (is_unknown or inode.nlink == 2 + sum(one.is_dir for one in below)) and inode.size_bytes == len(below)


@dataclass(eq=False)
class Tree:
    top: Node
    session: int
    prefix: bytes = b""  # of all its names, if other trees have the same top
    states: list[State] = field(default_factory=list)
    returned: int = 0  # the state after the last call that has returned
    stored: int = 0  # the metadata service has this one at least
    stored_last: int = 0  # and this one at most
    excused: str = ""  # why others may see old states
    is_over: bool = False  # its session has ended

    def __post_init__(self) -> None:
        self.states.append(State("begin", {}, {self.top: 0o755}))

    @property
    def now(self) -> State:
        return self.states[-1]

    def begin(self, call: str, names: dict[tuple[Node, bytes], Node | None], modes: dict[Node, int]) -> None:
        """A call begins that makes the names lead there (None: nowhere), and sets the modes."""
        after = {name: node for name, node in (self.now.names | names).items() if node is not None}
        modes = self.now.modes | modes
        kept = {node: modes[node] for node in (self.top, *after.values())}
        self.states.append(State(call, after, kept))

    def end(self) -> None:
        self.returned = len(self.states) - 1

    # --- what programs see -------------------------------------------------------------------------------------------

    def check_name(self, since: int, directory: Node, name: bytes, ino: InodeId | None) -> Node | None:
        """A lookup that began when ``since`` had returned has found this. Returns the node, if it is certain."""
        for state in self.states[since:]:
            node = state.names.get((directory, name))
            if node is None and ino is None:
                return None
            if node is not None and ino is not None and node.ino in (None, ino):
                return node if node.ino else None
        self._fail(since, f"{name!r} in {directory.ino} leads to {ino}")
        return None

    def check_attributes(self, since: int, node: Node, inode: Inode | None) -> None:
        """Likewise, a stat. None: the inode does not exist."""
        if self.prefix and node is self.top:
            return
        states, may_be_shared = self.states[since:], bool(self.prefix)
        if not any(node not in one.modes if inode is None else one.has(node, inode, may_be_shared) for one in states):
            self._fail(since, f"inode {node.ino} is {inode}")

    def _fail(self, since: int, seen: str) -> None:
        if not self.excused:
            raise Broken(f"after {self._calls(since)}: {seen}")

    # --- what the metadata service has -------------------------------------------------------------------------------

    def check_stored(self, stored: Stored) -> None:
        fitting = [number for number in range(self.stored, len(self.states)) if self._fits(number, stored)]
        if not fitting:
            raise Broken(f"no beginning of {self._calls(self.stored)} leads to {stored}")
        self.stored, self.stored_last = fitting[0], fitting[-1]

    def _fits(self, number: int, stored: Stored) -> bool:
        state = self.states[number]
        if len(stored) != len(state.names):
            return False
        for (parent, name), node in state.names.items():
            ino, mode = stored.get((parent.ino, name), (None, None))
            if mode != node.kind | state.modes[node] or node.ino not in (None, ino):
                return False
        return True

    def _calls(self, first: int) -> list[str]:
        return [state.call for state in self.states[first:]]
