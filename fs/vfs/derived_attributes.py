"""DerivedAttributes: answers the extended attributes of `host/mount_attributes.py`."""

import errno
import hashlib
import re
from collections import Counter
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, UnknownMethod
from shoalfs.base.ids import InodeId, PgId, chunk_pg
from shoalfs.base.method import AnyMethod
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs import uncommitted
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.host.mount_attributes import (
    ARRIVALS,
    CHANGES,
    COMMIT,
    CONTENT,
    ENTRIES,
    FETCHED,
    INODE,
    PAGE_WRITES,
    PLACES,
    PROTECTION,
    QUOTA,
    QUOTA_KINDS,
    SCRATCH,
    SERVERS,
    SERVERS_MAX,
    UNCOMMITTED,
    WARM,
    WARM_BYTES,
    WRITTEN,
    Described,
    Warmed,
)
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.messages.change_log import (
    READ_ARRIVALS,
    READ_CHANGE_LOG,
    Mark,
    ReadArrivals,
    ReadChangeLog,
)
from shoalfs.mds.messages.protection import GET_PROTECTION, GetProtection

_WARM_FROM: Final = re.compile(re.escape(WARM) + rb"\.([0-9]{1,18})")
_CHANGES_AFTER: Final = re.compile(re.escape(CHANGES) + rb"\.(-1|[0-9]{1,19})")
_ARRIVALS_AFTER: Final = re.compile(re.escape(ARRIVALS) + rb"\.((?:-1|[0-9]{1,19})(?:\.[0-9]{1,19}){5})")
_ENTRIES_AFTER: Final = re.compile(re.escape(ENTRIES) + rb"\.([0-9]{1,18})")
_ENTRIES_MAX: Final = 128  # so that they fit an attribute, with the longest names
_OF_ACCOUNT: Final = re.compile(re.escape(QUOTA) + rb"\.(user|group)\.([0-9]{1,10})")


def _mark(fields: bytes) -> Mark:
    try:
        return msgspec.convert([int(one) for one in fields.split(b".")], Mark)
    except msgspec.ValidationError as error:
        raise PosixError(errno.EINVAL) from error


class DerivedAttributes:
    """The kernel checks no permission for attributes in ``system.``, so the leader does that for quotas, and this
    class for what depends on the bytes. The others need none on the file itself, like stat(2). None names a chunk."""

    def __init__(self, core: Core, pending: PendingChanges, files: OpenFiles, attributes: Attributes) -> None:
        self._core = core
        self._metadata = core.metadata
        self._file_table = core.files
        self._mappings = core.handles.mappings
        self._pending = pending
        self._files = files
        self._attributes = attributes

    async def get(self, who: m.Credentials, ino: InodeId, name: bytes) -> bytes | None:
        """Return the value of a derived attribute, or None if the name is not one of them. Raises ShoalError."""
        if name == COMMIT:  # as harmless as the recall that any reader causes, and errors stay for the writers
            await self._files.commit(ino)
            return b""
        if name == CONTENT:
            return await self._content(who, ino)
        if name == INODE:
            return msgspec.json.encode(Described.of(await self._committed(ino), self._metadata.map))
        if name == PAGE_WRITES:
            return msgspec.json.encode(self._mappings.count_writes())
        if name == PLACES:
            return msgspec.json.encode(await self._places(ino))
        if name == SERVERS:
            return msgspec.json.encode(await self._servers(ino))
        if name == FETCHED:
            self._file_table.engine.count()
            return msgspec.json.encode(self._file_table.counters["fetched_bytes"])
        if name == UNCOMMITTED:
            return msgspec.json.encode(await uncommitted.after_sending(self._core, self._pending))
        if name == WRITTEN:
            return msgspec.json.encode(await self._is_written(ino))
        if name == QUOTA:
            return msgspec.json.encode(await self._quota(who, m.Account(m.AccountKind.DIRECTORY, ino)))
        if found := _OF_ACCOUNT.fullmatch(name):
            return msgspec.json.encode(await self._quota(who, m.Account(QUOTA_KINDS[found[1]], int(found[2]))))
        if found := _WARM_FROM.fullmatch(name):
            return msgspec.json.encode(await self._warm(who, ino, int(found[1])))
        if (found := _CHANGES_AFTER.fullmatch(name)) and not is_shown(ino):
            return await self._log_page(READ_CHANGE_LOG, ReadChangeLog(who, ino, int(found[1])))
        if (found := _ARRIVALS_AFTER.fullmatch(name)) and not is_shown(ino):
            return await self._log_page(READ_ARRIVALS, ReadArrivals(who, ino, _mark(found[1])))
        return await self._of_scratch(replace(who, is_checked=False), ino, name)

    async def _of_scratch(self, who: m.Credentials, ino: InodeId, name: bytes) -> bytes | None:
        if name in (SCRATCH, PROTECTION):
            await self._pending.commit_closed()
            try:
                if name == PROTECTION:
                    return msgspec.json.encode((await self._metadata.read(GET_PROTECTION, GetProtection(ino))).body)
                return msgspec.json.encode((await self._metadata.read(m.GET_SCRATCH, m.GetScratch(ino))).body)
            except UnknownMethod as error:
                raise PosixError(errno.EPROTO, "the leader runs an older release") from error
        if found := _ENTRIES_AFTER.fullmatch(name):
            permission.check(who, await self._attributes.getattr(ino), permission.EXECUTE)
            request = m.ReadDir(who, ino, int(found[1]), _ENTRIES_MAX, is_as_stored=True)
            page = (await self._metadata.read(m.READDIR, request)).body
            entries = (replace(one, inode=replace(one.inode, acl=b"", default_acl=b"")) for one in page.entries)
            return msgspec.msgpack.encode(m.Listing(tuple(entries), page.eof))
        return None

    async def _is_written(self, ino: InodeId) -> bool:
        """Publishers of all releases ask this before they remove older checkpoints, so it fails if a chunk is lost."""
        await self._files.commit(ino)
        if (await self._metadata.read(m.FIND_WRITTEN, m.InodeList((ino,)))).body.inos:
            return True
        if (inode := await self._committed(ino)).extents:
            await self._file_table.file(inode).check_stored()
        return False

    async def _log_page(self, method: AnyMethod, request: ReadChangeLog | ReadArrivals) -> bytes:
        await self._pending.commit_closed()
        return msgspec.msgpack.encode((await self._metadata.read(method, request)).body)

    async def _warm(self, who: m.Credentials, ino: InodeId, start: int) -> Warmed:
        reader, inode = self._file_table.reader, await self._committed(ino)
        permission.check(replace(who, is_checked=False), inode, permission.READ)
        if reader.node_cache is None:
            return Warmed(has_cache=False)
        end, missing_bytes, inline_bytes = min(start + WARM_BYTES, inode.size_bytes), 0, 0
        if inode.storage is m.Storage.INLINE:
            return Warmed(inline_bytes=max(0, inode.used_bytes - start))
        while start < end:
            page = (await self._metadata.read(m.GET_EXTENTS, m.GetExtents(ino, start, end - start))).body
            for extent in page.extents:
                low, high = max(start, extent.offset_bytes), min(end, extent.end_bytes)
                if extent.is_inline:
                    inline_bytes += high - low
                elif not await reader.keep_on_node(extent.part(low, high)):
                    missing_bytes += high - low
            start = end if page.eof or not page.extents else page.extents[-1].end_bytes
        return Warmed(missing_bytes=missing_bytes, inline_bytes=inline_bytes)

    async def _content(self, who: m.Credentials, ino: InodeId) -> bytes:
        """A digest of where the bytes are, which a clone shares even if it has split some extents."""
        inode, start, run = await self._committed(ino), 0, (0, 0, 0)
        permission.check(replace(who, is_checked=False), inode, permission.READ)
        if not inode.is_file or inode.storage is m.Storage.INLINE:
            return b""
        digest = hashlib.sha256(b"%d" % inode.size_bytes)
        while start < inode.size_bytes:
            page = (await self._metadata.read(m.GET_EXTENTS, m.GetExtents(ino, start, inode.size_bytes - start))).body
            for extent in page.extents:
                begin = extent.chunk, extent.chunk_offset_bytes, extent.offset_bytes
                if extent.is_inline or begin != run:
                    digest.update(msgspec.msgpack.encode((run, begin, extent.data)))
                run = extent.chunk, extent.chunk_offset_bytes + extent.length_bytes, extent.end_bytes
            start = inode.size_bytes if page.eof or not page.extents else page.extents[-1].end_bytes
        digest.update(msgspec.msgpack.encode(run))
        return digest.digest()

    async def _quota(self, who: m.Credentials, account: m.Account) -> m.AccountStatus:
        await self._pending.commit_closed()
        return (await self._metadata.read(m.GET_USAGE, m.GetUsage(replace(who, is_checked=False), account))).body

    async def _places(self, ino: InodeId) -> dict[str, int]:
        by_pool = await self._file_table.mover().places(await self._committed(ino))
        names = {pool.id: pool.name for pool in self._metadata.map.pools}
        return {names.get(pool, "metadata"): size_bytes for pool, size_bytes in by_pool.items()}

    async def _servers(self, ino: InodeId) -> dict[str, int]:
        inode, by_group, start = await self._committed(ino), Counter[PgId](), 0
        while inode.is_file and inode.storage is not m.Storage.INLINE and start < inode.size_bytes:
            page = (await self._metadata.read(m.GET_EXTENTS, m.GetExtents(ino, start, inode.size_bytes - start))).body
            for extent in page.extents:
                if not extent.is_inline:
                    by_group[chunk_pg(extent.chunk)] += extent.length_bytes
            start = inode.size_bytes if page.eof or not page.extents else page.extents[-1].end_bytes
        cluster, found = self._metadata.map, Counter[str]()
        nodes = {target.id: target.node for target in cluster.targets}
        parts = {pool.id: pool.data for pool in cluster.pools}
        for group in cluster.groups:
            for target in group.targets if group.id in by_group or group.pool == inode.pool else ():
                found[nodes[target]] += by_group[group.id] // parts[group.pool]
        return dict(found.most_common(SERVERS_MAX))

    async def _committed(self, ino: InodeId) -> m.Inode:
        await self._files.commit(ino)
        return await self._attributes.getattr(ino)
