"""TreeSums: the usage of a directory and of those below it, from the counters or by a walk for some files."""

import errno
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from shoalfs.base.errors import PosixError
from shoalfs.cli.commands.quotas.trees import Entry, Place, Tree
from shoalfs.mds.messages import Usage
from shoalfs.process.progress import Meter


class Key(NamedTuple):
    """``uid`` None: of all users together."""

    path: str
    uid: int | None = None


Sums = dict[Key, Usage]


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
        sums = {Key(top.place.path): await self._tree.usage(top.place)}
        if not (top.is_dir and self._depth):
            return sums
        left = [(top.place, 1)]
        with Meter(f"du {top.place.path}", "directories") as meter:
            while left:
                directory, level = left.pop()
                with self._reading(directory):
                    async for place in self._tree.subdirectories(directory):
                        with self._reading(place):
                            used = sums[Key(place.path)] = await self._tree.usage(place)
                            left += [(place, level + 1)] * bool(level < self._depth and used.directories)
                        meter.advance(1)
        return sums

    async def of_some(self, top: Entry, counts: Callable[[Entry], bool], *, by_user: bool) -> Sums:
        """Walk the tree, and add up the entries that ``counts`` accepts. A file with several names counts where it is
        found first. Directories below the top without any are left out."""
        sums, linked = defaultdict[Key, Usage](Usage), set[int]()

        def add(entry: Entry, above: tuple[str, ...]) -> None:
            if not counts(entry) or entry.place.ino in linked:
                return
            if entry.is_linked:
                linked.add(entry.place.ino)
            for path in above:
                used = sums[Key(path, entry.uid if by_user else None)]
                used.size_bytes += entry.size_bytes
                used.files += not entry.is_dir
                used.directories += entry.is_dir

        left: list[tuple[Place, int, tuple[str, ...]]] = [(top.place, 1, (top.place.path,))] if top.is_dir else []
        if not top.is_dir:
            add(top, (top.place.path,))
        with Meter(f"du {top.place.path}", "files", (await self._tree.usage(top.place)).inodes) as meter:
            while left:
                directory, level, above = left.pop()
                with self._reading(directory):
                    async for entry in self._tree.entries(directory):
                        add(entry, above)
                        if entry.is_dir:
                            own = (entry.place.path,) if level <= self._depth else ()
                            left.append((entry.place, level + 1, (*above, *own)))
                        meter.advance(1)
        return dict(sums) or {Key(top.place.path): Usage()}

    @contextmanager
    def _reading(self, directory: Place) -> Iterator[None]:
        try:
            yield
        except (OSError, PosixError) as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):  # otherwise it was removed meanwhile
                self._on_unread(directory.path, getattr(error, "strerror", None) or str(error))
