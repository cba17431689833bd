"""Compares a tree in a snapshot with a later one, exactly: for `shoal snapshot diff`, and for a restore.

An inode with the same ctime has not changed. Other files have the same bytes if they refer to the same parts of the
same chunks, as restored ones do. Only if that does not decide, and sizes and times are equal, are both read.
"""

import enum
import hashlib
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

import msgspec

from shoalfs.base.limits import INLINE_BYTES_DEFAULT
from shoalfs.base.snapshot_numbers import original
from shoalfs.client.client import AsyncClient, rooted
from shoalfs.client.errors import try_each
from shoalfs.client.mounted.client import MountClient, local_path
from shoalfs.host.mount_attributes import CONTENT, INODE, Described
from shoalfs.mds.messages import Inode
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.entries import Entry, Filesystem, is_copied, is_of_file
from shoalfs.transfer.ledger import Ledger
from shoalfs.transfer.local import LocalTree


class Change(enum.Enum):
    """How an entry differs that both trees have."""

    NONE = enum.auto()
    ATTRIBUTES = enum.auto()  # of a directory, its time does not count
    FILE = enum.auto()  # its type, its bytes, or which other names in the tree it has


class Pair(NamedTuple):
    """One name in both trees."""

    old: Entry | None
    new: Entry | None


class Side(NamedTuple):
    """The paths of ``tree`` begin with ``name``, which is empty for the root of a client."""

    tree: Filesystem
    name: bytes

    def relative(self, path: bytes) -> bytes:
        return path[len(self.name) :].lstrip(b"/")

    def path(self, relative: bytes) -> bytes:
        return b"/".join(filter(None, (self.name, relative)))

    async def inode(self, entry: Entry) -> Inode:
        return msgspec.json.decode(await self.tree.get_xattr(entry.path, INODE), type=Described).inode


async def side_of(client: AsyncClient, path: str) -> Side:
    """Open a path as one side of a comparison. Its last name is not followed, and need not exist. Raises OSError."""
    above, name = os.path.split(path)
    tree: Filesystem
    if isinstance(client, MountClient):
        await client.stat(above)  # which refuses a path that leaves the mount
        tree = LocalTree(local_path(client, above))
    else:
        tree = ClusterTree(rooted(client, (await client.stat(f"{above}/")).ino), "/")
    tree.exact = is_copied if client.user.uid else is_of_file
    return Side(tree, os.fsencode(name))


def has_rights(old: Entry, new: Entry) -> bool:
    return (old.mode, old.owner, old.xattrs) == (new.mode, new.owner, new.xattrs)


class Comparison:
    """Pairs the entries of two trees, and finds how each pair differs.

    ``agrees``: whether the later entry has the mode, the owner and the extended attributes of the earlier one.
    """

    def __init__(
        self, old: Side, new: Side, ledger: Ledger, agrees: Callable[[Entry, Entry], bool] = has_rights
    ) -> None:
        self._old = old
        self._new = new
        self._ledger = ledger
        self._agrees = agrees

    async def pairs(self, directory: Pair) -> list[Pair] | None:
        """The names in a directory of one tree or of both, sorted. None: a snapshot has left them out, because the
        directory was scratch. Raises OSError."""
        listings = []
        for side, entry in zip((self._old, self._new), directory, strict=True):
            found = [] if entry is None else await side.tree.listing(entry.path)
            is_in_snapshot = entry is not None and original(entry.ino) != entry.ino
            if entry is not None and is_in_snapshot and not found and (await side.inode(entry)).is_scratch:
                return None
            listings.append({one.name: one for one in found})
        olds, news = listings
        return [Pair(olds.get(name), news.get(name)) for name in sorted(olds.keys() | news.keys())]

    async def changes(self, pairs: Sequence[Pair]) -> list[Change]:
        """For each pair. What one tree lacks, or cannot be read, counts as another file."""
        both = [(old, new) for old, new in pairs if old is not None and new is not None]
        found = {old.path: self._by_status(old, new) for old, new in both}
        doubted = [(old, new) for old, new in both if found[old.path] is None]
        for (old, new), is_equal in zip(doubted, await try_each(self._has_same_bytes, doubted, 8), strict=True):
            found[old.path] = self._by_attributes(old, new) if is_equal is True else Change.FILE
        for old, new in both:
            if not old.is_dir and found[old.path] is not Change.FILE and max(old.names, new.names) > 1:
                # With other attributes, a file with more names is another file: a restore must not change those.
                is_shared = found[old.path] is Change.ATTRIBUTES and new.names > 1
                if is_shared or not self._match(old, new):
                    found[old.path] = Change.FILE
        return [(old and found.get(old.path)) or Change.FILE for old, _ in pairs]

    def kept_name(self, old: Entry) -> bytes | None:
        """A path in the later tree of the file that stands for this one with several names."""
        noted = self._ledger.noted(b"old %d" % old.ino)
        return None if noted is None else noted.partition(b" ")[2]

    def keep_name(self, old: Entry, path: bytes, ino: int = 0) -> None:
        self._ledger.note(b"old %d" % old.ino, b"%d %b" % (ino, path))

    def _match(self, old: Entry, new: Entry) -> bool:
        """Names that were one file must still be one, and no others. The first pair of each file decides."""
        if (noted := self._ledger.noted(b"old %d" % old.ino)) is not None:
            return noted.startswith(b"%d " % new.ino)
        if self._ledger.noted(b"new %d" % new.ino) is not None:
            return False
        self._ledger.note(b"new %d" % new.ino, b"")
        self.keep_name(old, new.path, new.ino)
        return True

    def _by_status(self, old: Entry, new: Entry) -> Change | None:
        """Return how two entries differ by their status alone, or None if that depends on their bytes."""
        if old.mode and (original(old.ino), old.changed_ns) == (original(new.ino), new.changed_ns):
            return Change.NONE
        old_shape, new_shape = ((stat.S_IFMT(one.mode), one.size_bytes, one.link, one.device) for one in (old, new))
        if old_shape != new_shape:
            return Change.FILE
        if old.problem or new.problem:
            return Change.ATTRIBUTES if old.is_dir else Change.FILE
        return None if old.size_bytes else self._by_attributes(old, new)

    def _by_attributes(self, old: Entry, new: Entry) -> Change:
        is_same = self._agrees(old, new) and (old.is_dir or old.mtime_ns == new.mtime_ns)
        return Change.NONE if is_same else Change.ATTRIBUTES

    async def _has_same_bytes(self, pair: tuple[Entry, Entry]) -> bool:
        """Whether two files have the same bytes.

        With another mtime the file has changed anyway, and is not worth reading.
        """
        old, new = pair
        if old.size_bytes > INLINE_BYTES_DEFAULT:
            content = await self._old.tree.get_xattr(old.path, CONTENT)
            if content and content == await self._new.tree.get_xattr(new.path, CONTENT):
                return True
        return old.mtime_ns == new.mtime_ns and await _digest(self._old.tree, old) == await _digest(self._new.tree, new)


async def _digest(tree: Filesystem, entry: Entry) -> bytes:
    digest = hashlib.sha256()
    async with aclosing(tree.read(entry)) as pieces:
        async for piece in pieces:
            digest.update(piece)
    return digest.digest()
