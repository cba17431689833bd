"""ClusterTree: a directory of a cluster, as a source or a target, over a direct connection.

A new small file is created with one command (`fs/vfs/whole_files.py`). Any other is written without a name, synced, and
then linked. To replace a file, the new one has a temporary name for a moment, when it is already whole.
"""

import errno
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import batched, chain
from typing import NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.client.client import AsyncClient, rooted
from shoalfs.client.errors import do_each, os_errors, try_each
from shoalfs.client.file import AsyncFile
from shoalfs.client.metering import metered
from shoalfs.client.temporary_names import temporary_name
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.client.tree_walk import Page, TreeWalk
from shoalfs.transfer.entries import (
    LOOP,
    PAGE_ENTRIES,
    VANISHED,
    Entry,
    Filesystem,
    Source,
    Target,
    Wanted,
    changed_meanwhile,
    for_each,
    is_copied,
    is_hole,
    unfollowed,
)
from shoalfs.transfer.rights import attribute_changes

Read = Callable[[int, int], AsyncGenerator[Buffer]]
"""Gives the bytes of a file from a first to an end."""


class _Listing(NamedTuple):
    """A directory that is being listed. ``inos`` are it and those above it, to which a symlink must not lead."""

    path: bytes
    inos: tuple[InodeId, ...]


class ClusterTree(Filesystem):
    """The tree below ``top``, a path of the client. With ``follows``, a source shows what symlinks lead to."""

    def __init__(self, client: AsyncClient, top: str, *, follows: bool = False) -> None:
        self._client = client
        self._top = os.fsencode(top)
        self._who = client.user
        self._vfs = client.shared.vfs
        self._meter = client.shared.meter
        self._follows = follows
        self._avoided: tuple[InodeId, ...] = ()
        self.hidden = {}

    async def follow_symlinks(self, target: Target) -> None:
        self._follows = True
        if isinstance(target, ClusterTree):
            ours, theirs = (tree._client.shared.metadata.map.cluster_id for tree in (self, target))
            with suppress(FileNotFoundError), os_errors(target._top):  # in a dry run
                self._avoided = ((await target._find(b"")).ino,) if ours == theirs else ()

    async def describe_top(self) -> Entry:
        with os_errors(self._top):
            await self._describe(entry := Entry(b"", 0), (await self._find(b"")).ino)
        return entry

    async def look_up(self, path: bytes) -> Entry:
        with os_errors(path):
            inode = await self._find(path)
        self._take_inode(entry := Entry(path, 0), inode)
        await for_each(lambda one: self._describe(one, inode.ino), [entry])
        return entry

    async def listing(self, path: bytes) -> list[Entry]:
        with os_errors(path):
            walk = await self._walk(path)
            return [entry for page in walk for entry in await self._list(walk, lambda _: False, page)]

    @metered()
    async def get_xattr(self, path: bytes, name: bytes) -> bytes:
        with os_errors(path):
            return await self._vfs.xattrs.get(self._who, (await self._find(path)).ino, name)

    async def _find(self, path: bytes) -> m.Inode:
        inode = await self._client.shared.walker.inode(self._who, self._top)
        for name in filter(None, self.stored(path).split(b"/")):
            if not inode.is_dir:
                raise PosixError(errno.ENOTDIR)
            permission.check(self._who, inode, permission.EXECUTE)
            inode = await self._vfs.lookup(self._who, inode.ino, name)
        return inode

    async def _below(self, entry: Entry) -> AsyncClient:
        """The client whose root is the entry's directory."""
        with os_errors():
            return rooted(self._client, (await self._find(entry.parent)).ino)

    async def scan(self, wanted: Wanted) -> AsyncGenerator[list[Entry]]:
        with os_errors(self._top):
            walk = await self._walk(b"", self._avoided)
        for places in walk.batches(8):
            pages = await try_each(partial(self._list, walk, wanted), places)
            for ((path, _), _), page in zip(places, pages, strict=True):
                if isinstance(page, OSError) and not path:
                    raise OSError(page.errno, page.strerror, self._top)
                yield [Entry(path, stat.S_IFDIR, problem=str(page.strerror))] if isinstance(page, OSError) else page

    async def _walk(self, path: bytes, avoided: tuple[InodeId, ...] = ()) -> TreeWalk[_Listing]:
        ino = (await self._find(path)).ino
        first = m.ReadDir(self._who, ino, 0, PAGE_ENTRIES)
        return TreeWalk(self._client.shared.metadata.readdir, first, _Listing(path, (*avoided, ino)))

    @metered()
    async def _list(self, walk: TreeWalk[_Listing], wanted: Wanted, place: Page[_Listing]) -> list[Entry]:
        """One page of a directory. Its wanted subdirectories are added to the walk."""
        (path, inos), listing = place.directory, await walk.read(place)
        page, more, numbers = [], [], {}
        for found in listing.entries:
            page.append(entry := Entry(os.path.join(path, found.name), 0))
            self._take_inode(entry, found.inode)
            numbers[entry.path] = found.inode.ino
            if found.damaged:
                entry.problem = "its metadata is damaged: run `shoal fsck`"
            elif entry.is_symlink or found.inode.xattr_bytes or found.inode.ino in listing.unleased:
                more.append(entry)

        async def describe(entry: Entry) -> None:
            await self._describe(entry, numbers[entry.path])
            if self._follows and entry.is_symlink:
                try:
                    numbers[entry.path] = InodeId((await self._client.stat(self._top + b"/" + entry.path)).ino)
                except OSError as error:
                    raise unfollowed(entry.link, error) from error
                entry.link = b""
                await self._describe(entry, numbers[entry.path])

        await for_each(describe, more)
        for entry in page:
            if entry.is_dir and not entry.problem and wanted(entry.path):
                if numbers[entry.path] in inos:
                    entry.problem = LOOP
                else:
                    walk.add(numbers[entry.path], _Listing(entry.path, (*inos, numbers[entry.path])))
        return page

    @metered()
    async def _describe(self, entry: Entry, ino: InodeId) -> None:
        self._take_inode(entry, await self._vfs.attributes.getattr(ino))
        if entry.is_symlink:
            entry.link = await self._vfs.readlink(ino)
        for name in filter(self.exact or is_copied, await self._vfs.xattrs.list(self._who, ino)):
            entry.xattrs[name] = await self._vfs.xattrs.get(self._who, ino, name)

    async def entries_of(self, found: Sequence[tuple[bytes, m.Inode]]) -> list[Entry]:
        """The entries for these paths, whose inodes the caller has already."""
        entries = [Entry(path, 0) for path, _ in found]
        for entry, (_, inode) in zip(entries, found, strict=True):
            self._take_inode(entry, inode)
        more = [
            entry for entry, (_, inode) in zip(entries, found, strict=True) if inode.is_symlink or inode.xattr_bytes
        ]
        await do_each(lambda entry: self._describe(entry, InodeId(entry.ino)), more, PAGE_ENTRIES)
        return entries

    def _take_inode(self, entry: Entry, inode: m.Inode) -> None:
        entry.mode, entry.mtime_ns, entry.owner = inode.mode, inode.mtime_ns, (inode.uid, inode.gid)
        entry.xattrs, entry.changed_ns = inode.access_lists, inode.ctime_ns
        entry.group, entry.ino, entry.names, entry.device = inode.gid, inode.ino, inode.nlink, inode.rdev
        entry.atime_ns = inode.atime_ns if self.exact is None else None
        entry.is_sealed = inode.is_sealed
        if inode.is_file:
            entry.size_bytes, entry.identity = inode.size_bytes, b"%d" % inode.ino if inode.nlink > 1 else b""

    async def load(self, entries: Sequence[Entry]) -> None:
        client, top = (self._client, self._top) if self._follows else (await self._below(Entry(b"", 0)), b"")
        paths = [top + b"/" + self.stored(entry.path) for entry in entries]
        contents = await client.read_many(paths)
        found = zip(contents, await client.stat_many(paths, follow_symlinks=self._follows), strict=True)
        deep = []
        for entry, (data, now) in zip(entries, found, strict=True):
            if isinstance(data, OSError) and data.errno == errno.ENAMETOOLONG:
                deep.append(entry)
            elif isinstance(data, OSError):
                entry.fail(data)
            elif isinstance(now, OSError) or (len(data), now.mtime_ns) != (entry.size_bytes, entry.mtime_ns):
                entry.fail(changed_meanwhile())
            else:
                entry.data = data
        await for_each(self._load_alone, deep)

    async def _load_alone(self, entry: Entry) -> None:
        """Name by name, for a path that is longer than a request may be."""
        async with aclosing(self.read(entry)) as pieces:
            entry.data = b"".join([bytes(piece) async for piece in pieces])

    async def read(self, entry: Entry, start: int = 0, end: int | None = None) -> AsyncGenerator[Buffer]:
        if self._follows:
            file = await self._client.open(self._top + b"/" + entry.path)
        else:
            file = await (await self._below(entry)).open(entry.name, os.O_NOFOLLOW)
        async with file:
            async with aclosing(file.stream(start, entry.size_bytes if end is None else end)) as pieces:
                async for piece in pieces:
                    yield piece
            now = await file.status()
        if (now.size_bytes, now.mtime_ns) != (entry.size_bytes, entry.mtime_ns):
            raise changed_meanwhile()

    @metered()
    async def put_small(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        files = [entry for entry in entries if entry.is_file]
        await self._meter.use(changes=len(entries), written_bytes=sum(one.size_bytes for one in files))
        made: dict[bytes, tuple[bytes, m.Inode]] = {}
        with suppress(ShoalError):  # a file that fails together with others is tried alone, and gets its own error
            above = {parent: await self._find(parent) for parent in {entry.parent for entry in files}}
            asked = [(above[one.parent], self._creation(above[one.parent], one, one.path in replaces)) for one in files]
            results = await self._vfs.whole_files.create(asked) or ()
            for entry, (_, request), result in zip(files, asked, results, strict=False):
                if not isinstance(result, ShoalError):
                    made[entry.path] = request.name, result

        async def finish(entry: Entry) -> None:
            if entry.path in made:
                name, inode = made[entry.path]
                async with self._renamed_after(entry, name):
                    if not _is_plain(entry, above[entry.parent]):
                        await self._set_attributes(inode.ino, entry)
            elif not entry.is_file:
                async with self._renamed_after(entry, name := temporary_name()) as parent:
                    if entry.is_symlink:
                        inode = await self._vfs.symlink(self._who, parent, name, entry.link)
                    else:
                        mode = stat.S_IFMT(entry.mode) | 0o600
                        inode = await self._vfs.mknod(self._who, parent, name, mode, entry.device)
                    await self._set_attributes(inode.ino, entry)
            else:
                await self.put_large(entry, _one_piece(entry))

        await for_each(finish, [one for one in entries if one.path not in made or made[one.path][0] != one.name])

    def _creation(self, directory: m.Inode, entry: Entry, replaces: bool) -> m.Create:
        assert entry.data is not None
        if not directory.is_dir:
            raise PosixError(errno.ENOTDIR)
        if not _is_plain(entry, directory):
            return m.Create(self._who, directory.ino, temporary_name(), 0o600, exclusive=True, data=entry.data)
        mode = stat.S_IMODE(entry.mode)
        given = m.NewAttributes(None, *entry.new_owner, entry.atime_ns, entry.mtime_ns, is_closed=True)
        name = temporary_name() if replaces else entry.name
        return m.Create(self._who, directory.ino, name, mode, exclusive=True, data=entry.data, attributes=given)

    @asynccontextmanager
    async def _renamed_after(self, entry: Entry, name: bytes) -> AsyncIterator[InodeId]:
        """The block completes the entry under a temporary name in the directory that it gets."""
        parent = (await self._find(entry.parent)).ino
        try:
            yield parent
            if entry.spares_newer and (there := await self._vfs.lookup_or_none(self._who, parent, entry.name)):
                entry.check_replaces(there.mtime_ns)
            await self._vfs.rename(self._who, parent, name, parent, entry.name, 0)
        except ShoalError, OSError:
            with suppress(ShoalError):  # the next run removes it
                await self._vfs.unlink(self._who, parent, name)
            raise

    async def put_large(self, entry: Entry, pieces: AsyncIterable[Buffer]) -> None:
        async with self._new_file(entry) as file:
            written_end, end = await _write(file, 0, pieces)
            if written_end < end:
                await file.truncate(end)

    async def put_patched(
        self, entry: Entry, base: ClusterTree | None, path: bytes, ranges: Sequence[tuple[int, int]], read: Read
    ) -> None:
        """Store a file whose bytes outside of ``ranges`` are those of ``path`` in ``base``, a tree of this client."""
        ends = [0, *chain.from_iterable(ranges), entry.size_bytes]
        async with self._new_file(entry) as file:
            if base is not None:
                async with await (await base._below(Entry(path, 0))).open(os.path.basename(path), os.O_NOFOLLOW) as old:
                    with os_errors():
                        data_bytes = _data_bytes(await self._vfs.attributes.getattr(old.ino))
                    for first, end in batched(ends, 2, strict=True):
                        await file.copy_range(old, first, first, min(end, data_bytes) - first)
            for offset, end in ranges:
                async with aclosing(read(offset, end)) as pieces:
                    await _write(file, offset, pieces)
            if (await file.status()).size_bytes < entry.size_bytes:
                await file.truncate(entry.size_bytes)
            if entry.is_sealed:
                await file.sync()
                await file.set_xattr(m.SEAL_XATTR.decode(), b"")

    async def put_clone(self, source: Source, path: bytes, entry: Entry) -> None:
        assert isinstance(source, ClusterTree)
        try:
            old = await (await source._below(Entry(path, 0))).open(os.path.basename(path), os.O_NOFOLLOW)
        except FileNotFoundError:
            entry.warning = VANISHED
            return
        async with old, self._new_file(entry) as file:
            with os_errors():
                now = await self._vfs.attributes.getattr(old.ino)
            entry.refresh(now.mode, now.size_bytes, now.mtime_ns)
            data_bytes = _data_bytes(now)
            if await file.copy_range(old, 0, 0, data_bytes) == data_bytes < now.size_bytes:
                await file.truncate(now.size_bytes)

    @asynccontextmanager
    async def _new_file(self, entry: Entry) -> AsyncIterator[AsyncFile]:
        """Yield a new file, which gets the entry's attributes and name when the block has filled it."""
        async with await (await self._below(entry)).open_unnamed("/", 0o600) as file:
            yield file
            await file.sync()
            with os_errors():
                await self._set_attributes(file.ino, entry)
                await self._link(file.ino, entry)

    async def _link(self, ino: InodeId, entry: Entry) -> bool:
        parent = (await self._find(entry.parent)).ino
        there = await self._vfs.lookup_or_none(self._who, parent, entry.name)
        if there is None:
            await self._vfs.link(self._who, ino, parent, entry.name)
        elif there.ino != ino:
            async with self._renamed_after(entry, name := temporary_name()):
                await self._vfs.link(self._who, ino, parent, name)
        return there is None or there.ino != ino

    @metered(changes=1)
    async def put_link(self, entry: Entry) -> bool:
        with os_errors():
            return await self._link((await self._find(entry.link)).ino, entry)

    @metered(changes=1)
    async def make_directory(self, entry: Entry) -> None:
        name = os.path.basename(self.stored(entry.path))
        with suppress(FileExistsError), os_errors():
            await self._vfs.mkdir(self._who, (await self._find(entry.parent)).ino, name, stat.S_IMODE(entry.mode))

    @metered(changes=1)
    async def rename(self, path: bytes, name: bytes) -> None:
        with os_errors():
            parent = (await self._find(os.path.dirname(path))).ino
            await self._vfs.rename(self._who, parent, os.path.basename(path), parent, name, 0)

    async def _existing(self, entry: Entry) -> InodeId:
        inode = await self._find(entry.path)
        if stat.S_IFMT(inode.mode) != stat.S_IFMT(entry.mode):
            raise changed_meanwhile()
        entry.check_replaces(inode.mtime_ns)
        return inode.ino

    @metered(changes=1)
    async def chmod(self, entry: Entry) -> None:
        with os_errors():
            ino = await self._existing(entry)
            await self._vfs.attributes.setattr(m.SetAttr(self._who, ino, mode=stat.S_IMODE(entry.mode)))

    @metered(changes=1)
    async def touch(self, entry: Entry) -> None:
        with os_errors():
            atime_ns = m.NOW if entry.atime_ns is None else entry.atime_ns
            await self._vfs.attributes.setattr(m.SetAttr(self._who, await self._existing(entry), atime_ns=atime_ns))

    @metered(changes=1)
    async def set_attributes(self, entry: Entry) -> None:
        with os_errors():
            await self._set_attributes(await self._existing(entry), entry)

    async def _set_attributes(self, ino: InodeId, entry: Entry) -> None:
        """The owner comes first: a new one takes capabilities and set-id bits away."""
        attributes, xattrs, (uid, gid) = self._vfs.attributes, self._vfs.xattrs, entry.new_owner
        inode = await attributes.getattr(ino)
        if uid not in (None, inode.uid) or gid not in (None, inode.gid):
            await attributes.setattr(m.SetAttr(self._who, ino, uid=uid, gid=gid))
        present = await xattrs.list(self._who, ino) if self.exact and inode.xattr_bytes else inode.access_lists
        changes = attribute_changes(entry, present, self.exact)
        if changes and not inode.mode & stat.S_IWUSR:
            await attributes.setattr(m.SetAttr(self._who, ino, mode=inode.mode & 0o1777 | stat.S_IWUSR))
        for name, value in changes:
            await (xattrs.remove(self._who, ino, name) if value is None else xattrs.set(self._who, ino, name, value))
        mode = None if entry.is_symlink else stat.S_IMODE(entry.mode)
        await attributes.setattr(m.SetAttr(self._who, ino, mode=mode, atime_ns=entry.atime_ns, mtime_ns=entry.mtime_ns))

    @metered(changes=1)
    async def remove(self, entry: Entry) -> None:
        with suppress(FileNotFoundError), os_errors():
            parent = (await self._find(entry.parent)).ino
            await (self._vfs.rmdir if entry.is_dir else self._vfs.unlink)(self._who, parent, entry.name)


def _data_bytes(file: m.Inode) -> int:
    """How much of a file is cloned: a hole after inline bytes would be copied as zeros."""
    return file.used_bytes if file.storage is m.Storage.INLINE else file.size_bytes


async def _write(file: AsyncFile, offset: int, pieces: AsyncIterable[Buffer]) -> tuple[int, int]:
    """Write all pieces but holes. Returns the end of the last that was written, and that of all."""
    end = 0
    async for piece in pieces:
        if not is_hole(piece):
            await file.write_at(offset, piece)
            end = offset + len(piece)
        offset += len(piece)
    return end, offset


def _is_plain(entry: Entry, directory: m.Inode) -> bool:
    """Whether the command that creates the file can carry all its attributes."""
    return not (entry.xattrs or directory.default_acl or entry.mode & (stat.S_ISUID | stat.S_ISGID))


async def _one_piece(entry: Entry) -> AsyncIterator[Buffer]:
    assert entry.data is not None
    yield entry.data
