"""Answers the requests of `mds/messages/readers.py`."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from typing import Any, Final

import msgspec

from shoalfs.base.buffers import Payload
from shoalfs.base.errors import BadMessage, Declined, NotAllowed
from shoalfs.base.ids import NO_SESSION
from shoalfs.base.limits import FETCH_BATCH_MAX
from shoalfs.base.method import AnyMethod
from shoalfs.mds import messages as m
from shoalfs.mds.messages import readers as r
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import grants
from shoalfs.mds.query import reads
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.read_ahead import ReadAhead
from shoalfs.mds.store.txn import BulkTxn
from shoalfs.transport.rpc.service import Call, Service

Answer = tuple[msgspec.Struct, Payload]
Read = Callable[[BulkTxn, Any], Answer]


def lookup(txn: BulkTxn, request: r.ReaderLookup, files: int = 1) -> tuple[m.Fetched, bytes]:
    dentry.check_name(request.name)
    entry = dentry.find(txn, dentry.search(txn, m.ROOT_CREDENTIALS, request.parent), request.name)
    inode = None if entry is None else inodes.load(txn, entry.ino)
    content = reads.content_of(txn, inode, reads.extents_max(files)) if inode and request.with_content else None
    if content is None:
        return m.Fetched(inode), b""
    return m.Fetched(inode, len(content.data), content.extents, leased=True), content.data


def lookup_many(txn: BulkTxn, request: r.ReaderLookupMany) -> Answer:
    if len(request.names) > FETCH_BATCH_MAX:
        raise BadMessage(f"at most {FETCH_BATCH_MAX} names are looked up at a time")
    items, payload, room_bytes = [], [], r.READER_LOOKUP_MANY.reply_payload_bytes_max
    for parent, name in request.names:
        item, data = lookup(txn, r.ReaderLookup(request.index, parent, name, request.with_content), len(request.names))
        if (room_bytes := room_bytes - len(data)) < 0:
            break
        items.append(item)
        payload.append(data)
    return m.FetchedMany(tuple(items)), b"".join(payload)


def list_page(txn: BulkTxn, request: r.ReaderList) -> Answer:
    page = m.ReadDir(
        m.ROOT_CREDENTIALS, request.ino, request.cookie, request.count, with_kinds=True, end_cookie=request.end_cookie
    )
    return reads.read_names(txn, page) if request.names_only else (reads.readdir(txn, page), b"")


def fetch(txn: BulkTxn, request: r.ReaderFetch) -> Answer:
    return reads.fetch_files(txn, m.FetchFiles(NO_SESSION, request.inos))


_READS: Final[dict[AnyMethod, Read]] = {
    r.READER_LOOKUP: lookup,
    r.READER_LIST: list_page,
    r.READER_FETCH: fetch,
    r.READER_LOOKUP_MANY: lookup_many,
}


def has_applied(txn: BulkTxn, index: int) -> bool:
    applied = records.APPLIED.load(txn, keys.APPLIED)
    return applied is not None and applied.index >= index


class ReaderService:
    """Answers reads on the connections that `mds/readers/native.py` leaves to Python. ``contact_s``: as there."""

    def __init__(
        self, view: Callable[[], AbstractContextManager[BulkTxn]], contact_s: Callable[[], float] = lambda: inf
    ) -> None:
        self._contact_s = contact_s
        self._view = view
        self._read_ahead = ReadAhead()

    def install(self, service: Service) -> None:
        for method, read in _READS.items():
            service.add(method, partial(self._handle, read))

    async def _handle(self, read: Read, call: Call, request: Any, payload: memoryview) -> Answer:
        with self._view() as txn:
            if (name := call.connection.client_name) and grants.restrictions(txn, name) is not None:
                raise NotAllowed("a restricted client reads from the leader only")
            if not self._contact_s():
                raise Declined("this node is cut off from its group, or far behind")
            if not has_applied(txn, request.index):
                raise Declined(f"this node has yet to apply entry {request.index}")
            if read is fetch:
                self._read_ahead.begin(txn, request.inos)
            return read(txn, request)
