"""Finds the paths of inodes. An inode knows its directory but not its name, so directories are listed.

What is found here is not checked for any user: a caller lists with that user's rights, or hides afterwards what the
user could not list (`fs/base/loss_list.py`).
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from itertools import count
from typing import Final, Protocol

import msgspec

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.method import Method
from shoalfs.mds import messages as m

_PAGE_ENTRIES: Final = 250
_ENTRIES_MAX: Final = 2_000  # of one directory
_DEPTH_MAX: Final = 32

type Links = dict[InodeId, tuple[InodeId, bytes]]
"""The directory and the name of each inode; for a file with several names, one of them."""


class Ask(Protocol):
    def __call__[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q, /) -> Awaitable[A]: ...


async def find_links(
    inode_of: Callable[[InodeId], Awaitable[m.Inode | None]],
    names_in: Callable[[InodeId, Collection[InodeId]], Awaitable[dict[InodeId, bytes]]],
    inos: Collection[InodeId],
    top: InodeId = ROOT_INODE,
    depth_max: int | None = None,
) -> Links:
    """Go up from the inodes to ``top``, a level at a time, asking once for all names that a directory has in a level.

    A name that ``names_in`` does not find is shown by its inode, as #17. A removed inode has no link.
    """
    links: Links = {}
    seen, level = {top}, set(inos)
    for depth in count():
        level -= seen
        if not level or depth == depth_max:
            break
        seen |= level
        wanted = defaultdict[InodeId, set[InodeId]](set)
        for ino in sorted(level):
            if (inode := await inode_of(ino)) is not None and inode.nlink and inode.parent not in (0, ino):
                wanted[inode.parent].add(ino)
        for directory, children in wanted.items():
            names = await names_in(directory, children)
            links |= {ino: (directory, names.get(ino, b"#%d" % ino)) for ino in children}
        level = set(wanted)
    return links


def path_in(links: Links, ino: InodeId, top: InodeId = ROOT_INODE) -> bytes | None:
    """The path from ``top``, with a leading slash. None: the links do not lead there."""
    names: dict[InodeId, bytes] = {}
    while ino != top:
        if ino not in links or ino in names:  # directories that were moved meanwhile may seem to form a circle
            return None
        directory, names[ino] = links[ino]
        ino = directory
    return b"/" + b"/".join(reversed(names.values()))


async def find_names(
    readdir: Callable[[m.ReadDir], Awaitable[m.Listing]],
    request: m.ReadDir,
    inos: Collection[InodeId],
    entries_max: int | None = None,
) -> dict[InodeId, bytes]:
    """The names of those inodes that are among the first entries of a directory. Unlike a :class:`TreeWalk` this
    includes names that are made meanwhile, so a renamed inode is found. Raises what ``readdir`` raises."""
    names: dict[InodeId, bytes] = {}
    for _ in count() if entries_max is None else range(entries_max // request.count):
        page = await readdir(request)
        names = {entry.inode.ino: entry.name for entry in page.entries if entry.inode.ino in inos} | names
        if len(names) == len(inos) or page.eof or not page.entries:
            break
        request = msgspec.structs.replace(request, cookie=page.entries[-1].cookie)
    return names


async def stored_inode(ask: Ask, ino: InodeId) -> m.Inode:
    """For reports, only what is stored is read: making other clients commit would cost a silent one its session, and so
    its changes. Raises ShoalError."""
    return (await ask(m.GETATTR, m.GetAttr(ino, is_as_stored=True))).inode


async def stored_names(
    ask: Ask, who: m.Credentials, directory: InodeId, inos: Collection[InodeId], entries_max: int = _ENTRIES_MAX
) -> dict[InodeId, bytes]:
    """As :func:`find_names`, read like :func:`stored_inode`."""
    request = m.ReadDir(who, directory, 0, _PAGE_ENTRIES, is_uncached=True, is_as_stored=True)
    return await find_names(partial(ask, m.READDIR), request, inos, entries_max)


async def find_path(ask: Ask, ino: InodeId, top: InodeId = ROOT_INODE) -> bytes | None:
    """The stored path from ``top``, without a leading slash, at a bounded cost: a name that is far down in a large
    directory is shown as in a/#17. None: it was removed, or is not below ``top``. Raises ShoalError."""
    names_in = partial(stored_names, ask, m.ROOT_CREDENTIALS)
    path = path_in(await find_links(partial(stored_inode, ask), names_in, (ino,), top, _DEPTH_MAX), ino, top)
    return None if path is None else path[1:]
