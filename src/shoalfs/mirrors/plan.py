"""Plan: what a pass has to do, from the difference of two snapshots. It is the same however often it is made.

A directory keeps its inode in the copy, also when it moves. Any other file that has changed in any way, be it only in a
name, is made again, with the old one's chunks as far as its bytes are the same. So no file changes under a reader.
The plan has its directories in memory, and all else in a ledger.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.snapshot_numbers import shown
from shoalfs.client.paths import ancestors
from shoalfs.mds import messages as m
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.entries import Entry
from shoalfs.transfer.ledger import Ledger

_NONE: Final = InodeId(0)
_visible: Final = attrgetter("mode", "uid", "gid", "size_bytes", "mtime_ns", "acl", "is_sealed")


class Kept(msgspec.Struct, array_like=True):
    """The bytes of a file that need not be sent: all of the file at ``path``, except the ``ranges``."""

    path: bytes
    ranges: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class Directory:
    """A directory of the new tree, in which or with which something happens."""

    entry: Entry | None  # its new attributes; None: the old ones
    old: bytes | None  # its path in the old tree; None: it is new
    is_moved: bool = False
    loses_directories: bool = False
    ino: InodeId = _NONE  # in the copy, once it is found
    stage: InodeId = _NONE  # where its new names wait: a closed directory in it, or a new directory itself


class Plan:
    """Turns a copy of the snapshot ``old`` (None: an empty one) into one of ``new``, which ``source`` reads.

    ``is_reversed``: the copy's own cluster has both, and ``new`` is the earlier one.
    """

    def __init__(
        self,
        ledger: Ledger,
        old: m.Snapshot | None,
        new: m.Snapshot | None,
        source: ClusterTree,
        *,
        is_reversed: bool = False,
    ) -> None:
        self.ledger = ledger
        self.source = source
        self.is_reversed = is_reversed
        self.directories: dict[bytes, Directory] = {}
        self.marks: dict[bytes, tuple[InodeId, bool]] = {}  # the source's inode if it is a cache; whether it is scratch
        self.growth = m.Usage()
        self._old, self._new = old, new
        self._new_paths: dict[bytes, bytes | None] = {b"": b""}  # of the directories that differ, by their old ones
        self._parents = set[bytes]()

    async def add(self, page: Sequence[m.Difference]) -> None:
        """Raises OSError if the source cannot describe a file."""
        if self.is_reversed:
            page = [
                replace(one, old=one.new, new=one.old, old_names=one.new_names, new_names=one.old_names) for one in page
            ]
        page = [part for one in page if not is_same(one) for part in self._parts(one)]
        view = self._new.view if self._new else 0
        named = [(one.new_names[0].path, replace(one.new, ino=shown(view, one.new.ino))) for one in page if one.new]
        entries = iter(await self.source.entries_of(named))
        for one in page:
            entry, inode = next(entries) if one.new else None, one.new or one.old
            assert inode is not None
            self.growth.size_bytes += (one.new.used_bytes if one.new else 0) - (one.old.used_bytes if one.old else 0)
            self.growth.files += (one.new is not None) - (one.old is not None)
            if inode.is_dir:
                self._add_directory(one, entry)
            else:
                self._add_file(one, entry)

    def _parts(self, one: m.Difference) -> Sequence[m.Difference]:
        """A directory that becomes or ceases to be a cache is replaced. A cache of the copy has a limit, and may have
        files that no snapshot shows."""
        if one.old and one.new and _mark(one.old, self._old)[0] != _mark(one.new, self._new)[0]:
            return replace(one, new=None, new_names=()), replace(one, old=None, old_names=())
        return (one,)

    def _add_directory(self, one: m.Difference, entry: Entry | None) -> None:
        old = one.old_names[0].path if one.old_names else None
        is_root = b"" in (old, entry and entry.path)
        is_moved = not is_root and _places(one.old_names) != _places(one.new_names)
        if old:
            self._new_paths[old] = entry.path if entry else None
        if is_moved and one.old and old:
            self.ledger.postpone("removal", Entry(old, one.old.mode, mtime_ns=_written_ns(one.old)))
        if entry is None or one.new is None:
            return
        self.directories[entry.path] = Directory(entry, b"" if is_root else old, is_moved and old is not None)
        if is_moved:
            self._add_name(entry.path)
        if (mark := _mark(one.new, self._new)) != _mark(one.old, self._old):
            self.marks[entry.path] = mark

    def _add_file(self, one: m.Difference, entry: Entry | None) -> None:
        for name in one.old_names:
            assert one.old is not None
            self.ledger.postpone("removal", Entry(name.path, one.old.mode, mtime_ns=_written_ns(one.old)))
        if entry is None or one.new is None:
            return
        if one.old and min([one.new.size_bytes, *(first for first, _ in one.ranges)]) >= one.old.size_bytes:
            staying = _places(one.new_names)
            self.ledger.mark("kept", (name.path for name in one.old_names if (name.parent, name.name) in staying))
        entry.changed_ns = _written_ns(one.new)
        self.ledger.postpone("file", entry)
        for name in one.new_names:
            self._add_name(name.path)
            if name.path != entry.path:
                self.ledger.postpone("link", replace(entry, path=name.path, link=entry.path))
        if self.is_reversed and entry.size_bytes:
            self.ledger.note(b"kept " + entry.path, msgspec.msgpack.encode(Kept(entry.path, ())))
        elif one.old and sum(end - first for first, end in one.ranges) < entry.size_bytes:
            self.ledger.note(b"kept " + entry.path, msgspec.msgpack.encode(Kept(one.old_names[0].path, one.ranges)))

    def _add_name(self, path: bytes) -> None:
        self.ledger.mark("new", [path])
        self._parents.add(os.path.dirname(path))

    def finish(self) -> None:
        """Add the directories that have not changed themselves, and in which names are replaced."""
        losing = set[bytes]()
        for page in self.ledger.postponed("removal"):
            for entry in page:
                if (parent := self.new_path(entry.parent)) is not None:
                    self._parents.add(parent)
                    losing.update([parent] * entry.is_dir)
        for path in self._parents - self.directories.keys():
            top = next((one for one in ancestors(path) if one in self.directories), b"")
            old = self.directories[top].old if top else b""
            assert old is not None, "all that is in a new directory is a difference"
            self.directories[path] = Directory(None, _joined(old, path[len(top) :]))
        for path in losing:
            self.directories[path].loses_directories = True

    def has_names(self, directory: bytes) -> bool:
        """Whether names come or go there."""
        return directory in self._parents

    def keeps_bytes(self, old: bytes) -> bool:
        """Whether an old name still leads to the same bytes: the file has only grown, or has other attributes."""
        return self.ledger.is_marked("kept", old)

    def new_path(self, old: bytes) -> bytes | None:
        """Where a directory of the old tree is in the new one; None if it is gone."""
        top = next(one for one in (old, *ancestors(old), b"") if one in self._new_paths)
        return None if (new := self._new_paths[top]) is None else _joined(new, old[len(top) :])

    def kept(self, path: bytes) -> Kept | None:
        noted = self.ledger.noted(b"kept " + path)
        return None if noted is None else msgspec.msgpack.decode(noted, type=Kept)


def is_same(one: m.Difference) -> bool:
    """Whether a file differs in nothing that a copy has, as after a link outside of the tree."""
    if one.old is None or one.new is None or one.new.is_dir or one.ranges or one.has_other_xattrs:
        return False
    return _visible(one.old) == _visible(one.new) and _places(one.old_names) == _places(one.new_names)


def _places(names: Sequence[m.Name]) -> set[tuple[InodeId, bytes]]:
    return {(one.parent, one.name) for one in names}


def _joined(top: bytes, rest: bytes) -> bytes:
    return b"/".join(filter(None, (top, rest.lstrip(b"/"))))


def _written_ns(inode: m.Inode) -> int:
    """A marker is written after the files that it stands for. A later chmod of these moves only their ctime."""
    return max(0, min(inode.mtime_ns, inode.ctime_ns))


def _mark(directory: m.Inode | None, snapshot: m.Snapshot | None) -> tuple[InodeId, bool]:
    if directory is None or snapshot is None:
        return _NONE, False
    return directory.ino if directory.ino in snapshot.caches else _NONE, directory.is_scratch
