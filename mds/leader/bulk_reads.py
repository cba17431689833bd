"""BulkReads: answers the requests with which mounts load a directory: READDIR of names, and FETCH_FILES.

All mounts of a job ask for the same pages. From the second mount on, a page is built once and sent to all
(`mds/leases/kept_replies.py`).
"""

from collections.abc import Callable
from typing import Final

import msgspec

from shoalfs.base.buffers import Payload
from shoalfs.base.ids import NO_SESSION
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.leader.read_ahead import ReadAhead
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.compact_leases import masks_of
from shoalfs.mds.leases.kept_replies import Kept
from shoalfs.mds.query import reads
from shoalfs.mds.query.stored_replies import StoredFetchedMany, StoredListing
from shoalfs.mds.store.txn import BulkTxn

_KEY_BYTES: Final = 40  # of an inode number in a tuple
_encode: Final = msgspec.msgpack.Encoder().encode


class BulkReads:
    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._read_ahead = ReadAhead()

    def names(self, coherence: Coherence, txn: BulkTxn, request: m.ReadDir) -> tuple[StoredListing, bytes]:
        table, ino = coherence.table, request.ino
        key = msgspec.structs.replace(request, session=NO_SESSION)
        if (kept := table.replies.get(key, self._now_ms())) is not None:
            return coherence.listed(request, kept.body), kept.payload
        listing, names = reads.read_names(txn, request)
        reply = coherence.listed(request, listing)
        is_wanted = bool(table.holders(ino) - {request.session}) and not is_shown(ino)
        if is_wanted and reply.leased and table.are_at_rest((ino,)):
            size_bytes = len(names) + len(listing.kinds)
            table.replies.put(key, Kept(listing, names, masks_of((ino,)), size_bytes, self._now_ms()))
        return reply, names

    def files(
        self, coherence: Coherence, txn: BulkTxn, request: m.FetchFiles, count_max: int
    ) -> tuple[StoredFetchedMany | msgspec.Raw, Payload]:
        """``count_max``: of a reply that has to be built; 0: none."""
        table, inos = coherence.table, request.inos
        kept = table.replies.get(inos, self._now_ms()) if request.is_compact else None
        if kept is not None and coherence.lease_kept(request.session, inos, kept):
            return kept.body, kept.payload
        is_wanted = request.is_compact and bool(inos) and bool(table.holders(inos[-1]) - {request.session})
        self._read_ahead.begin(txn, inos)
        if count_max and not is_wanted:  # a shorter reply would shift all later pages of this mount
            request = msgspec.structs.replace(request, inos=inos[:count_max])
        built, payload = reads.fetch_files(txn, request)
        reply = coherence.fetched(request, built)
        answered = inos[: len(built.items)]
        if not is_wanted or reply is not built or not table.are_at_rest(answered) or any(map(is_shown, answered)):
            return reply, payload
        body, data = msgspec.Raw(_encode(reply)), b"".join(payload)
        size_bytes = len(body) + len(data) + _KEY_BYTES * len(inos)
        masks = masks_of(ino for ino, item in zip(answered, built.items, strict=True) if item.leased)
        table.replies.put(inos, Kept(body, data, masks, size_bytes, self._now_ms()))
        return body, data
