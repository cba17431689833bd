"""KeptNames: decides whether this mount keeps the existing names of a directory in which another wants to write.

While it keeps them, the other mount gets no write lease there (docs/internals/leases.md). That costs the writer a
request for each file, so the names are kept only while giving them up would cost more:

* the kernel may have some of them, so the recall would have to wait until they expire;
* or they are many, as in a data set between two epochs. These are kept until the writer has made about as many, or
  until one of them is removed.

A program that only lists the directory again and again would keep some names in the kernel for ever. So while a writer
wants the directory, listings put none there.

Each removal of a kept name waits for this mount, even if that is frozen. So the mount tells the leader which names it
has, if they are few. And it gives up those that it has listed although no program has used them, with their
inodes.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CONTENDED_CHANGES_MAX, RECALLED_ENTRIES_MAX
from shoalfs.fs.meta.expiring_names import RECENT_TICKS
from shoalfs.fs.meta.lease_table import LeaseCache, Name
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.mds.messages import Invalidate

_DIRECTORIES_MAX: Final = 4_096  # beyond, the oldest count is forgotten
_NAMED_MAX: Final = 1_024  # names in one acknowledgement
_LISTED_MAX: Final = 256  # directories that were listed unasked; beyond, the names of the oldest stay like any others
_WANTED_S: Final = 5.0  # a busy writer that was refused asks again long before
_GIVEN_UP: Final = 1 << 62


class KeptNames:
    """Decides whether this mount keeps the existing names of a directory in which another wants to write.

    ``is_in_kernel``: whether the kernel may have names of a directory that only expire.

    ``loaded_in`` counts the files of a directory that only the native extension knows.
    """

    def __init__(
        self,
        cache: LeaseCache,
        handles: OpenHandles,
        is_in_kernel: Callable[[InodeId], bool],
        loaded_in: Callable[[InodeId], int],
        clock: Callable[[], float],
    ) -> None:
        self._cache = cache
        self._handles = handles
        self._listed = BoundedDict[InodeId, Mapping[bytes, InodeId]](_LISTED_MAX)
        self._is_in_kernel = is_in_kernel
        self._loaded_in = loaded_in
        self._refusals = BoundedDict[InodeId, int](_DIRECTORIES_MAX)  # since the names were last in use
        self._clock = clock
        self._wanted_until_s = BoundedDict[InodeId, float](_DIRECTORIES_MAX)

    def is_wanted(self, directory: InodeId) -> bool:
        """Whether another mount has lately asked for the write lease of the directory."""
        return directory in self._wanted_until_s and self._clock() < self._wanted_until_s[directory]

    def choose(self, request: Invalidate) -> tuple[InodeId, ...]:
        """Return the recalled directories whose existing names stay. Call this before anything is dropped."""
        for directory, name in request.names:
            if directory in self._cache.reduced or isinstance(self._cache.name(directory, name), int):
                self._count(directory, _GIVEN_UP)
        return *request.keeps, *self._worth_keeping(request.may_keep)

    def listed(self, directory: InodeId, entries: Mapping[bytes, InodeId]) -> None:
        """The mount has listed these entries unasked. Their inodes may be leased even if their names are not."""
        if 0 < len(entries) <= _NAMED_MAX:
            self._listed[directory] = entries

    def unused(self, directories: Iterable[InodeId]) -> dict[Name, InodeId]:
        """Return the names to give up in these directories, with their inodes."""
        found: dict[Name, InodeId] = {}
        is_given, node_of = self._handles.native.is_given, self._handles.node_of
        for directory in filter(self._listed.__contains__, directories):
            entries, node = self._listed.pop(directory), node_of(directory)
            if len(found) + len(entries) <= _NAMED_MAX and not self._loaded_in(directory):
                found |= {(directory, name): ino for name, ino in entries.items() if not is_given(node, name)}
        return found

    def named(self, kept: Iterable[InodeId]) -> tuple[tuple[InodeId, tuple[bytes, ...]], ...]:
        """Return all names that this mount or its kernel has, for those reduced directories in which they are few."""
        found, left = [], _NAMED_MAX
        for directory in kept:
            names = self._cache.names(directory)
            if len(names) <= left and not self._loaded_in(directory):
                given = self._handles.native.given_in(self._handles.node_of(directory), RECENT_TICKS, left)
                if given is not None and len(both := {*names, *given}) <= left:
                    found.append((directory, tuple(both)))
                    left -= len(both)
        return tuple(found)

    def _worth_keeping(self, directories: Iterable[InodeId]) -> Iterable[InodeId]:
        for directory in directories:
            count = max(len(self._cache.names(directory)), self._loaded_in(directory))
            refusals = self._refusals.pop(directory, 0)
            self._wanted_until_s[directory] = self._clock() + _WANTED_S
            if self._is_in_kernel(directory):
                yield directory
            # A writer that was refused asks again after so many changes.
            elif count > max(RECALLED_ENTRIES_MAX, refusals * CONTENDED_CHANGES_MAX):
                self._count(directory, refusals + 1)
                yield directory

    def _count(self, directory: InodeId, refusals: int) -> None:
        self._refusals[directory] = refusals
