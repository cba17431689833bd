"""Finds a path of an inode, for reports. An inode knows its directory but not its name, so directories are listed.

Only what is stored is read: making other clients commit would cost a silent one its session, and so its changes.
"""

from collections.abc import Awaitable, Collection
from typing import Final, Protocol

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.method import A, Method, Q
from shoalfs.mds import messages as m

_PAGE_ENTRIES: Final = 250
_ENTRIES_MAX: Final = 2_000  # of one directory
_DEPTH_MAX: Final = 32


class Ask(Protocol):
    def __call__(self, method: Method[Q, A], request: Q, /) -> Awaitable[A]: ...


async def find_path(ask: Ask, ino: InodeId, top: InodeId = ROOT_INODE) -> bytes | None:
    """The path from ``top``, without a leading slash. A name that is far down in a large directory is shown by its
    inode, as in a/#17. None: it was removed, or is not below ``top``. Raises ShoalError."""
    names: list[bytes] = []
    while ino != top:
        inode = (await ask(m.GETATTR, m.GetAttr(ino, is_as_stored=True))).inode
        if not inode.nlink or inode.parent in (0, ino) or len(names) == _DEPTH_MAX:
            return None
        found = await find_names(ask, m.ROOT_CREDENTIALS, inode.parent, (ino,), _ENTRIES_MAX)
        names.append(found.get(ino, b"#%d" % ino))
        ino = inode.parent
    return b"/".join(reversed(names))


async def find_names(
    ask: Ask, who: m.Credentials, directory: InodeId, inos: Collection[InodeId], entries_max: int
) -> dict[InodeId, bytes]:
    """The names of those inodes that are among the first entries of the directory. Raises ShoalError."""
    cookie, names = 0, dict[InodeId, bytes]()
    for _ in range(entries_max // _PAGE_ENTRIES):
        request = m.ReadDir(who, directory, cookie, _PAGE_ENTRIES, is_uncached=True, is_as_stored=True)
        page = await ask(m.READDIR, request)
        names = {entry.inode.ino: entry.name for entry in page.entries if entry.inode.ino in inos} | names
        if len(names) == len(inos) or page.eof or not page.entries:
            break
        cookie = page.entries[-1].cookie
    return names
