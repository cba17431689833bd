"""MovedNames: names that the kernel caches without a lease on their directory, because a rename has put them there.

The kernel moves an entry with its timeout, also from a rank's own directory into a shared one. Ending that entry would
take 250 ms, or make the kernel look up all names again. But no other client can change the name without a
recall of its inode. So the entry is ended only if such a recall comes.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.lease_table import Name
from shoalfs.fs.meta.replies_in_flight import TRACKED_S
from shoalfs.mds.messages import Inode, Rename, RenameFlags

_COUNT_MAX: Final = 65_536


class MovedNames:
    """Remembers the names that renames have put into the kernel's cache, until they expire there.

    ``known`` returns an inode if it is leased. ``left_s`` returns how long leases stay valid; no timeout in the kernel
    is longer.
    """

    def __init__(
        self, known: Callable[[InodeId], Inode | None], left_s: Callable[[], float], clock: Callable[[], float]
    ) -> None:
        self._known = known
        self._left_s = left_s
        self._clock = clock
        self._names = OrderedDict[InodeId, tuple[Name, float]]()  # each with the time at which it has expired

    def __contains__(self, ino: InodeId) -> bool:
        return ino in self._names

    def add(self, request: Rename, moved: Inode) -> bool:
        """Record a rename, which has left the inode as ``moved``. False: the caller has to end the kernel's entry."""
        names, now_s, known = self._names, self._clock(), self._known(moved.ino)
        while names and next(iter(names.values()))[1] < now_s:
            names.popitem(last=False)
        is_plain = (moved.is_dir or moved.nlink == 1) and not request.flags & ~RenameFlags.NOREPLACE
        if known is None or known.version != moved.version or not is_plain or len(names) >= _COUNT_MAX:
            return False
        names[moved.ino] = (request.new_parent, request.new_name), now_s + self._left_s() + TRACKED_S
        names.move_to_end(moved.ino)
        return True

    def covers(self, ino: InodeId, name: Name) -> bool:
        """Whether a recall that has yet to begin would end this entry."""
        return self.of((ino,)).get(ino) == name and self._known(ino) is not None

    def of(self, inos: Iterable[InodeId]) -> dict[InodeId, Name]:
        found = ((ino, *self._names[ino]) for ino in inos if ino in self._names) if self._names else ()
        return {ino: name for ino, name, until_s in found if until_s >= self._clock()}

    def ended(self, names: Mapping[InodeId, Name]) -> None:
        """The kernel no longer has what :meth:`of` has returned."""
        for ino, name in names.items():
            if ino in self._names and self._names[ino][0] is name:
                del self._names[ino]
