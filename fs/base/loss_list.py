"""LossList: the changes that a mount has lost after their calls had returned, until somebody acknowledges them.

A change is added with what is known at that moment: a name in a directory, or only an inode. `fs/fuse/loss_paths.py`
then finds the rest of its path, and logs it.
"""

import enum
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LOSSES_BYTES_MAX, LOSSES_OF_USER_MAX
from shoalfs.base.method import Message
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.mds.client import permission
from shoalfs.mds.messages import Credentials, Inode

_ROW_BYTES: Final = 200
_NAME_BYTES: Final = 50  # beside its characters
_PATH_BYTES_MAX: Final = 4_096


class Call(enum.StrEnum):
    """What a lost change would have done."""

    CREATE = "create"  # of a file with its content, or of a symlink
    WRITE = "write"  # to a file that exists
    MKDIR = "mkdir"
    LINK = "link"
    RENAME = "rename"
    REMOVE = "remove"
    ATTRIBUTES = "attributes"


class Place(Message, frozen=True):
    """A path. ``inos``: the inode at which it begins, and those on the way; each of ``names`` is in the inode at the
    same index. Without names it is that of the first inode itself.

    The first ``found`` names are not from the user's call: the mount has searched them with its own rights. ``closed``:
    those of their directories that some user may not list.
    """

    inos: tuple[InodeId, ...]
    names: tuple[bytes, ...] = ()
    found: int = 0
    closed: tuple[Inode, ...] = ()

    @classmethod
    def found_in(cls, directory: Inode, name: bytes) -> Place:
        is_open = directory.mode & 0o555 == 0o555 and not directory.acl
        return cls((directory.ino,), (name,), 1, () if is_open else (directory,))

    def within(self, outer: Place) -> Place:
        """Return this path prefixed with ``outer``, the path of the inode at which it begins; unchanged if too long."""
        inos, names = (*outer.inos[: len(outer.names)], *self.inos), (*outer.names, *self.names)
        joined = Place(inos, names, outer.found + self.found, (*outer.closed, *self.closed))
        return joined if sum(map(len, joined.names)) + len(joined.names) <= _PATH_BYTES_MAX else self

    def seen_by(self, who: Credentials, directory: InodeId) -> Place:
        """Return this path without the names that the user, who is in ``directory``, could not list.

        Behind a directory that they may not enter, only the names from their own call remain.
        """
        who, names = replace(who, is_checked=False), list(self.names)
        closed = {one.ino: one for one in self.closed}
        for at in range(self.inos.index(directory) if directory in self.inos else 0, self.found):
            if (inode := closed.get(self.inos[at])) is None:
                continue
            if not permission.permits(who, inode, permission.EXECUTE):
                return Place(self.inos[self.found :], self.names[self.found :])
            if not permission.permits(who, inode, permission.READ):
                names[at] = b"#%d" % self.inos[at + 1]
        return Place(self.inos, tuple(names))

    def below(self, directory: InodeId) -> bytes | None:
        """The path from this directory, with a leading slash; None if it does not lead through there."""
        if directory not in self.inos:
            return None
        return b"/" + b"/".join(self.names[self.inos.index(directory) :])

    def as_far_as_known(self) -> bytes:
        """The path with the number of its first inode, as in #17/a."""
        return b"/".join((b"#%d" % self.inos[0], *self.names))


class Change(NamedTuple):
    """One lost call, with its users and its paths; a rename has two."""

    users: Collection[int]
    call: Call
    places: tuple[Place, ...]


class Loss(Message, frozen=True):
    """One user's lost change. ``is_named``: the search for its paths is over, and it was logged. ``is_linked``: the
    file has several names, and the one that was found may lie where this user may not look."""

    number: int
    uid: int
    call: str
    at_ns: int
    places: tuple[Place, ...]
    is_named: bool = False
    is_linked: bool = False

    @property
    def cost_bytes(self) -> int:
        names_bytes = sum(len(name) + _NAME_BYTES for place in self.places for name in place.names)
        return (
            _ROW_BYTES + names_bytes + sum(_ROW_BYTES + len(one.acl) for place in self.places for one in place.closed)
        )


class LossRecords:
    """Keeps the list for a successor of this process. This one keeps nothing."""

    def read(self) -> tuple[Iterable[Loss], Mapping[int, int]]:
        """The losses, and :attr:`LossList.left_out`."""
        return (), {}

    def write(self, changed: Collection[Loss], removed: Collection[Loss], left_out: Mapping[int, int]) -> None:
        """Takes effect at once."""


class LossList:
    """The lost changes that are not acknowledged yet.

    It has the newest LOSSES_OF_USER_MAX of each user. Beyond LOSSES_BYTES_MAX the user who takes most gives way.
    ``left_out``: how many of each user did not fit. Unless it ``is_kept`` it stays empty, for a client that nobody
    could ask.
    """

    def __init__(
        self, now_ns: Callable[[], int] = int, records: LossRecords | None = None, *, is_kept: bool = True
    ) -> None:
        self._now_ns = now_ns
        self._is_kept = is_kept
        self._records = records or LossRecords()
        self._losses: dict[int, Loss] = {}  # by their numbers, which rise
        self._by_user: dict[int, deque[int]] = {}
        self._cost_bytes = Counter[int]()
        self._unnamed_files: set[tuple[int, str, InodeId]] = set()
        inherited, left_out = self._records.read()
        self.left_out = Counter(left_out)
        for loss in sorted(inherited, key=attrgetter("number")):
            self._append(loss)
        self.last = max(self._losses, default=0)

    def __iter__(self) -> Iterator[Loss]:
        """The oldest first."""
        return iter(self._losses.values())

    @property
    def count(self) -> int | None:
        """All that are not acknowledged; None if it is not kept."""
        return len(self._losses) + self.left_out.total() if self._is_kept else None

    def add(self, changes: Iterable[Change]) -> None:
        added, at_ns = [], self._now_ns()
        for users, call, places in changes if self._is_kept else ():
            for uid in sorted(set(users) - {ANY_USER}) or (ANY_USER,):
                if not places[0].names:  # the queue and the file may both report the same bytes
                    if (key := (uid, call, places[0].inos[0])) in self._unnamed_files:
                        continue
                    self._unnamed_files.add(key)
                self.last += 1
                added.append(loss := Loss(self.last, uid, call, at_ns, places))
                self._append(loss)
        self._record(added)

    def name(self, losses: Iterable[Loss], paths: Mapping[InodeId, Place], linked: Collection[InodeId]) -> list[Loss]:
        """Complete these with the ``paths`` of their first inodes, as far as those were found. Returns them all,
        also those that were acknowledged meanwhile."""
        named = []
        for loss in losses:
            first = loss.places[0].inos[0]
            places = tuple(one.within(paths[one.inos[0]]) if one.inos[0] in paths else one for one in loss.places)
            named.append(new := replace(loss, places=places, is_named=True, is_linked=first in linked))
            self._unnamed_files.discard((loss.uid, loss.call, first))
            if loss.number in self._losses:
                self._losses[loss.number] = new
                self._cost_bytes[loss.uid] += new.cost_bytes - loss.cost_bytes
        self._record(named)
        return named

    def remove(self, losses: Collection[Loss], users: Iterable[int]) -> None:
        """Remove acknowledged losses, and the counts of those of the ``users`` that were left out."""
        for loss in losses:
            self._forget(loss.number)
        for uid in {loss.uid for loss in losses}:
            self._by_user[uid] = deque(filter(self._losses.__contains__, self._by_user[uid]))
        for uid in users:
            del self.left_out[uid]
        self._records.write((), losses, self.left_out)

    def _append(self, loss: Loss) -> None:
        self._losses[loss.number] = loss
        self._by_user.setdefault(loss.uid, deque()).append(loss.number)
        self._cost_bytes[loss.uid] += loss.cost_bytes

    def _forget(self, number: int) -> Loss:
        loss = self._losses.pop(number)
        self._cost_bytes[loss.uid] -= loss.cost_bytes
        self._unnamed_files.discard((loss.uid, loss.call, loss.places[0].inos[0]))
        return loss

    def _record(self, changed: Collection[Loss]) -> None:
        """Keep to the bounds, and record the result."""
        removed = []

        def leave_out(uid: int) -> int:
            removed.append(loss := self._forget(self._by_user[uid].popleft()))
            self.left_out[uid] += 1
            return loss.cost_bytes

        for uid in {loss.uid for loss in changed}:
            while len(self._by_user[uid]) > LOSSES_OF_USER_MAX:
                leave_out(uid)
        excess_bytes = self._cost_bytes.total() - LOSSES_BYTES_MAX
        while excess_bytes > 0:
            excess_bytes -= leave_out(max(self._cost_bytes, key=self._cost_bytes.__getitem__))
        self._records.write([loss for loss in changed if loss.number in self._losses], removed, self.left_out)
