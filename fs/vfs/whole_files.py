"""WholeFiles: creates many small files, each whole and durable from the moment that it has a name.

The chunks are stored and synced first. Then one command for each file carries name, contents and attributes, and many
commands share a request. No file is opened, so none of the state of open files is built.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import (
    BadMessage,
    ChunkNotReserved,
    LayoutConflict,
    NotAllowed,
    PosixError,
    ShoalError,
    StaleReceipt,
)
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CHANGES_TOGETHER_MAX, CLOSED_BYTES_MAX, INLINE_BYTES_MAX, SLOTS_PER_SESSION
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.chunks.chunk_writer import Write
from shoalfs.fs.chunks.refused_chunks import discard
from shoalfs.fs.data.pending_writes import Unit
from shoalfs.fs.meta.core import Core
from shoalfs.mds import messages as m

# Calls that wait for slots hold some already, so together they must never need more than there are.
_SENDING_MAX: Final = SLOTS_PER_SESSION // CHANGES_TOGETHER_MAX - 1


class WholeFiles:
    """Creates small files, each whole and durable at once.

    Only for a client that creates no files locally in the same directories.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._sending = trio.Semaphore(_SENDING_MAX)
        self._coming_bytes = self._coming_files = 0

    async def create(self, files: Sequence[tuple[m.Inode, m.Create]]) -> list[m.Inode | ShoalError] | None:
        """Each file with its directory, and with all its bytes in ``data``. Returns the inode or the error for each.
        None: a quota is too near, and nothing was done. The leader would let such files overdraw it, as it does those
        of a mount (`mds/model/quota.py`). Raises ShoalError."""
        assert len(files) <= CHANGES_TOGETHER_MAX
        size_bytes = sum(len(request.data) for _, request in files)
        self._coming_bytes += size_bytes
        self._coming_files += len(files)
        try:
            if not (self._core.session.is_copier or await self._has_room([request for _, request in files])):
                return None
            requests: list[m.Create | ShoalError] = []
            chunked = {}
            for at, (directory, request) in enumerate(files):
                numbered = replace(request, ino=await self.take_number())
                requests.append(numbered)
                if len(request.data) > min(directory.inline_bytes_max, INLINE_BYTES_MAX):
                    chunked[at] = replace(directory, ino=numbered.ino), numbered
            for at, stored in zip(chunked, await self._stored([*chunked.values()]), strict=True):
                requests[at] = stored
            created = iter(await self._send([one for one in requests if not isinstance(one, ShoalError)]))
            return [one if isinstance(one, ShoalError) else next(created) for one in requests]
        finally:
            self._coming_bytes -= size_bytes
            self._coming_files -= len(files)

    async def put(self, directory: m.Inode, request: m.Create) -> m.Renamed | None:
        """Apply a PutFile that has all its bytes in ``data``. None: the leader has refused it, and nothing is changed.
        Raises ShoalError."""
        if len(request.data) > min(directory.inline_bytes_max, INLINE_BYTES_MAX):
            (stored,) = await self._stored([(replace(directory, ino=request.ino), request)])
            if isinstance(stored, ShoalError):
                raise stored
            request = stored
        try:
            reply = await self._core.metadata.mutate(m.Op.PUT_FILE, request, m.Renamed)
        except PosixError, BadMessage, ChunkNotReserved, LayoutConflict, StaleReceipt:
            await discard(self._core.metadata, [extent.chunk for extent in request.extents])
            return None
        self._committed(request)
        return reply

    async def take_number(self) -> InodeId:
        while not self._core.session.has_inode_numbers:
            await self._core.session.reserve_inodes()
        return InodeId(self._core.session.take_inode_numbers(1)[0])

    async def _has_room(self, requests: Sequence[m.Create]) -> bool:
        size_bytes, files, read = self._coming_bytes, self._coming_files, self._core.metadata.read

        async def in_directory(ino: InodeId) -> bool:
            free = (await read(m.STATFS, m.StatFs(ino))).body
            return free.free_bytes >= size_bytes and free.inodes_free >= files

        async def of_owner(account: m.Account) -> bool:
            with suppress(NotAllowed):  # a restricted client cannot ask; the leader bounds its overdraft
                status = (await read(m.GET_USAGE, m.GetUsage(requests[0].who, account))).body
                limits = status.quota.limits if status.quota else m.Limits()
                wanted = (status.usage.size_bytes + size_bytes, status.usage.inodes + files) * 2
                allowed = limits.size_bytes, limits.files, limits.soft_size_bytes, limits.soft_files
                return all(limit is None or one <= limit for one, limit in zip(wanted, allowed, strict=True))
            return True

        owners = {one.attributes if one.attributes and one.attributes.uid is not None else one.who for one in requests}
        accounts = {m.Account(m.AccountKind.USER, owner.uid or 0) for owner in owners}
        accounts |= {m.Account(m.AccountKind.GROUP, owner.gid or 0) for owner in owners}
        checks = [partial(in_directory, ino) for ino in {request.parent for request in requests}]
        return all(await all_of([*checks, *(partial(of_owner, account) for account in accounts)]))

    async def _stored(self, files: Sequence[tuple[m.Inode, m.Create]]) -> list[m.Create | ShoalError]:
        """Each request with extents in place of its bytes. The inode gives number, pool and chunk size."""
        units = [(layout, request, _units(request.data, layout.chunk_bytes)) for layout, request in files]
        writes = [Write(layout, unit.offset_bytes, unit.payload) for layout, _, own in units for unit in own]
        writer = self._core.files.writer
        stored = await writer.store_many(writes)
        for at, (write, result) in enumerate(zip(writes, stored, strict=True)):
            if isinstance(result, ShoalError):
                store = partial(writer.store, *write[:3], durable=True)
                try:
                    stored[at] = await writer.room.retry(write.inode.pool, sum(map(len, write.payload)), result, store)
                except ShoalError as error:
                    stored[at] = error
        results = iter(stored)
        return [_linked(request, {unit: next(results) for unit in own}) for _, request, own in units]

    async def _send(self, requests: Sequence[m.Create]) -> list[m.Inode | ShoalError]:
        async with self._sending:
            answers = await self._core.metadata.mutate_together(m.Op.CREATE, requests, m.Created)
        for request, answer in zip(requests, answers, strict=True):
            if not isinstance(answer, ShoalError):  # the leader counts a new file as open
                self._core.metadata.closed(request.ino)
                self._core.releases.add(request.ino)
                self._committed(request)
        return [answer if isinstance(answer, ShoalError) else answer.inode for answer in answers]

    def _committed(self, request: m.Create) -> None:
        for extent in request.extents:
            receipts = tuple(receipt for receipt in request.receipts if receipt.chunk == extent.chunk)
            self._core.files.writer.committed(Stored(extent.chunk, extent.chunk_hash, receipts))


def _units(data: bytes, chunk_bytes: int) -> list[Unit]:
    assert len(data) <= CLOSED_BYTES_MAX
    return [Unit([(at, memoryview(data)[at : at + chunk_bytes])]) for at in range(0, len(data), chunk_bytes)]


def _linked(request: m.Create, results: Mapping[Unit, Stored | ShoalError]) -> m.Create | ShoalError:
    extents: list[m.Extent] = []
    receipts: list[m.Receipt] = []
    for unit, result in results.items():
        if isinstance(result, ShoalError):
            return result
        unit.stored = result
        extents += unit.extents()
        receipts += result.receipts
    return replace(request, data=b"", extents=tuple(extents), receipts=tuple(receipts))
