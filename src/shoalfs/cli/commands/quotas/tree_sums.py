"""TreeSums: the usage of a directory and of those below it, from the counters or by a walk for one owner."""

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shoalfs.base.errors import PosixError
from shoalfs.cli.commands.quotas.trees import Entry, Place, Tree
from shoalfs.mds.messages import Account, AccountKind, Usage
from shoalfs.process.progress import Meter

Sums = dict[str, Usage]
"""By path."""


class TreeSums:
    """Sums up the usage of a tree's directories.

    ``depth``: how many levels below the top get sums of their own. ``on_unread`` gets each directory that cannot be
    read, with the reason. Methods raise what the tree raises for the top itself, and transport errors.
    """

    def __init__(self, tree: Tree, depth: int, on_unread: Callable[[str, str], None]) -> None:
        self._tree = tree
        self._depth = depth
        self._on_unread = on_unread

    async def of_all(self, top: Entry) -> Sums:
        """Read the counters. Only the directories above the deepest level are listed."""
        sums = {top.place.path: await self._tree.usage(top.place)}
        if not (top.is_dir and self._depth):
            return sums
        left = [(top.place, 1)]
        with Meter(f"du {top.place.path}", "directories") as meter:
            while left:
                directory, level = left.pop()
                with self._reading(directory):
                    async for place in self._tree.subdirectories(directory):
                        with self._reading(place):
                            used = sums[place.path] = await self._tree.usage(place)
                            left += [(place, level + 1)] * bool(level < self._depth and used.directories)
                        meter.advance(1)
        return sums

    async def of_owner(self, top: Entry, owner: Account) -> Sums:
        """Walk the tree, and add up what the user or group owns. A file with several names counts where it is found
        first. Directories below the top with nothing of the owner are left out."""
        whole, linked = Usage(), set[int]()

        def add(entry: Entry, above: tuple[Usage, ...]) -> None:
            if (entry.uid if owner.kind is AccountKind.USER else entry.gid) != owner.id or entry.place.ino in linked:
                return
            if entry.is_linked:
                linked.add(entry.place.ino)
            for used in above:
                used.size_bytes += entry.size_bytes
                used.files += not entry.is_dir
                used.directories += entry.is_dir

        sums = {top.place.path: whole}
        if not top.is_dir:
            add(top, (whole,))
            return sums
        left: list[tuple[Place, int, tuple[Usage, ...]]] = [(top.place, 1, (whole,))]
        with Meter(f"du {top.place.path}", "files", (await self._tree.usage(top.place)).inodes) as meter:
            while left:
                directory, level, above = left.pop()
                with self._reading(directory):
                    async for entry in self._tree.entries(directory):
                        add(entry, above)
                        if entry.is_dir:
                            own = (sums.setdefault(entry.place.path, Usage()),) if level <= self._depth else ()
                            left.append((entry.place, level + 1, (*above, *own)))
                        meter.advance(1)
        return {path: used for path, used in sums.items() if used.inodes or used is whole}

    @contextmanager
    def _reading(self, directory: Place) -> Iterator[None]:
        try:
            yield
        except (OSError, PosixError) as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):  # otherwise it was removed meanwhile
                self._on_unread(directory.path, getattr(error, "strerror", None) or str(error))
