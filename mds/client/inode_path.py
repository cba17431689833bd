"""Finds a path of an inode, for reports. An inode knows its directory but not its name, so directories are listed."""

from collections.abc import Awaitable
from typing import Final, Protocol

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.method import A, Method, Q
from shoalfs.mds import messages as m

_PAGE_ENTRIES: Final = 250
_PAGES_MAX: Final = 8  # of one directory
_DEPTH_MAX: Final = 32


class Ask(Protocol):
    def __call__(self, method: Method[Q, A], request: Q, /) -> Awaitable[A]: ...


async def find_path(ask: Ask, ino: InodeId, top: InodeId = ROOT_INODE) -> bytes | None:
    """The path from ``top``, without a leading slash. A name that is far down in a large directory is shown by its
    inode, as in a/#17. None: it was removed, or is not below ``top``. Raises ShoalError."""
    names: list[bytes] = []
    while ino != top:
        inode = (await ask(m.GETATTR, m.GetAttr(ino))).inode
        if not inode.nlink or inode.parent in (0, ino) or len(names) == _DEPTH_MAX:
            return None
        names.append(await _name_in(ask, inode.parent, ino))
        ino = inode.parent
    return b"/".join(reversed(names))


async def _name_in(ask: Ask, directory: InodeId, ino: InodeId) -> bytes:
    cookie = 0
    for _ in range(_PAGES_MAX):
        page = await ask(m.READDIR, m.ReadDir(m.ROOT_CREDENTIALS, directory, cookie, _PAGE_ENTRIES, is_uncached=True))
        for entry in page.entries:
            if entry.inode.ino == ino:
                return entry.name
        if page.eof or not page.entries:
            break
        cookie = page.entries[-1].cookie
    return b"#%d" % ino
