"""What the caches learn from the pages of a listing. Pure."""

from collections.abc import Callable

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.lease_table import Asking, LeaseCache
from shoalfs.mds import messages as m


class ListedEntries:
    """Puts the names and inodes of a listing into the lease cache.

    ``may_keep``: whether a leased inode may be cached. ``offer_bare``: as :meth:`MetadataCache.offer_bare`.
    """

    def __init__(self, cache: LeaseCache, may_keep: Callable[[m.Inode], bool], offer_bare: Callable[..., None]) -> None:
        self._cache = cache
        self._offer_bare = offer_bare
        self._may_keep = may_keep

    def learn(self, asking: Asking, directory: InodeId, page: m.Listing, *, is_first: bool) -> None:
        cache, cached = self._cache, self._cache.inode
        readable = [entry for entry in page.entries if not entry.damaged]
        if page.leased:
            cache.learn_names(asking, directory, [(entry.name, entry.inode.ino) for entry in readable])
            if is_first and page.eof and len(readable) == len(page.entries):
                cache.learn_all(asking, directory)
        unleased = set(page.unleased)
        inodes = [entry.inode for entry in readable if entry.inode.ino not in unleased]
        cache.learn_inodes(asking, [one for one in inodes if cached(one.ino) != one and self._may_keep(one)])
        # A program that lists a directory, such as ls(1), requests extended attributes of each entry next.
        self._offer_bare(*[one.ino for one in inodes])
