"""KeptNames: decides whether this mount keeps the existing names of a directory in which another wants to write. Pure.

While it keeps them, the other mount gets no write lease there (docs/internals/leases.md). That costs the writer a
request for each file, so the names are kept only while giving them up would cost more:

* the kernel may have some of them, so the recall would have to wait until they expire;
* or they are many, as in a data set between two epochs. These are kept until the writer has made about as many, or
  until one of them is removed.
"""

from collections.abc import Callable, Iterable
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CONTENDED_CHANGES_MAX, RECALLED_ENTRIES_MAX
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.mds.messages import Invalidate

_DIRECTORIES_MAX: Final = 4_096  # beyond, the oldest count is forgotten
_GIVEN_UP: Final = 1 << 62


class KeptNames:
    """Decides whether this mount keeps the existing names of a directory in which another wants to write.

    ``is_in_kernel``: whether the kernel may have names of a directory that only expire.

    ``loaded_in`` counts the files of a directory that only the native extension knows.
    """

    def __init__(
        self, cache: LeaseCache, is_in_kernel: Callable[[InodeId], bool], loaded_in: Callable[[InodeId], int]
    ) -> None:
        self._cache = cache
        self._is_in_kernel = is_in_kernel
        self._loaded_in = loaded_in
        self._refusals: dict[InodeId, int] = {}  # since the names were last in use

    def choose(self, request: Invalidate) -> tuple[InodeId, ...]:
        """Return the recalled directories whose existing names stay. Call this before anything is dropped."""
        for directory, name in request.names:
            if directory in self._cache.reduced or isinstance(self._cache.name(directory, name), int):
                self._count(directory, _GIVEN_UP)
        return *request.keeps, *self._worth_keeping(request.may_keep)

    def _worth_keeping(self, directories: Iterable[InodeId]) -> Iterable[InodeId]:
        for directory in directories:
            count = max(len(self._cache.names(directory)), self._loaded_in(directory))
            refusals = self._refusals.pop(directory, 0)
            if self._is_in_kernel(directory):
                yield directory
            # A writer that was refused asks again after so many changes.
            elif count > max(RECALLED_ENTRIES_MAX, refusals * CONTENDED_CHANGES_MAX):
                self._count(directory, refusals + 1)
                yield directory

    def _count(self, directory: InodeId, refusals: int) -> None:
        self._refusals[directory] = refusals
        if len(self._refusals) > _DIRECTORIES_MAX:
            del self._refusals[next(iter(self._refusals))]
