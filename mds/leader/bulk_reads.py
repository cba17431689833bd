"""BulkReads: answers the requests with which mounts load a directory: READDIR of names, and FETCH_FILES.

All mounts of a job ask for the same pages. From the second mount on, a page is built once and sent to all
(`mds/leases/kept_replies.py`). A request may name several batches of files. Its reply has as many as are kept, or else
the first one, so no request takes longer than building one batch.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from shoalfs.base.buffers import Payload
from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import NO_SESSION
from shoalfs.base.limits import FETCH_BATCH_MAX, LISTING_BYTES_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.leader.read_ahead import ReadAhead
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.compact_leases import masks_of
from shoalfs.mds.leases.kept_replies import Kept
from shoalfs.mds.query import reads
from shoalfs.mds.query.stored_replies import StoredFetchedMany, StoredListing
from shoalfs.mds.store.txn import BulkTxn

_FETCH_MAX: Final = 4 * FETCH_BATCH_MAX
_HEAD: Final = b"\x91\xdc"  # of a FetchedMany in MessagePack: an array of one array, whose length follows in 16 bits
_SHARED_MS: Final = 5_000
_KEY_BYTES: Final = 40  # of an inode number in a tuple
_encode: Final = msgspec.msgpack.Encoder().encode


class BulkReads:
    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._read_ahead = ReadAhead()
        self._shared_until_ms = 0  # mounts share a job, so its other files are kept when the first one asks

    def names(self, coherence: Coherence, txn: BulkTxn, request: m.ReadDir) -> tuple[StoredListing, bytes]:
        table, ino = coherence.table, request.ino
        key = msgspec.structs.replace(request, session=NO_SESSION)
        if (kept := table.replies.get(key, self._now_ms())) is not None:
            return coherence.listed(request, kept.body), kept.payload
        listing, names = reads.read_names(txn, request)
        listing = msgspec.structs.replace(listing, fetch_max=_FETCH_MAX)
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
        if len(request.inos) > (limit := _FETCH_MAX if request.is_compact else FETCH_BATCH_MAX):
            raise BadMessage(f"at most {limit} files are fetched at a time")
        if request.is_compact and (batches := self._kept_batches(coherence, request)):
            self._shared_until_ms = self._now_ms() + _SHARED_MS
            return _joined(batches)
        table, inos = coherence.table, request.inos[:FETCH_BATCH_MAX]
        is_wanted = request.is_compact and bool(inos)
        if is_wanted and self._now_ms() >= self._shared_until_ms:
            is_wanted = bool(table.holders(inos[-1]) - {request.session})
        self._read_ahead.begin(txn, inos)
        # A shorter reply would shift all later batches of this mount.
        request = msgspec.structs.replace(request, inos=inos[:count_max] if count_max and not is_wanted else inos)
        built, payload = reads.fetch_files(txn, request)
        reply = coherence.fetched(request, built)
        answered = inos[: len(built.items)]
        if not is_wanted or reply is not built or not table.are_at_rest(answered) or any(map(is_shown, answered)):
            return reply, payload
        items, data = b"".join(map(_encode, built.items)), b"".join(payload)
        size_bytes = len(items) + len(data) + _KEY_BYTES * len(inos)
        masks = masks_of(ino for ino, item in zip(answered, built.items, strict=True) if item.leased)
        kept = Kept((len(answered), items), data, masks, size_bytes, self._now_ms())
        table.replies.put(inos, kept)
        return _joined([kept])

    def _kept_batches(self, coherence: Coherence, request: m.FetchFiles) -> list[Kept]:
        """From the start of the request, as many as fit one reply. Their files are leased."""
        batches: list[Kept] = []
        start = items_bytes = payload_bytes = 0
        while inos := request.inos[start : start + FETCH_BATCH_MAX]:
            if (kept := coherence.table.replies.get(inos, self._now_ms())) is None:
                break
            count, items = kept.body
            start += count
            items_bytes += len(items)
            payload_bytes += len(kept.payload)
            is_full = items_bytes > LISTING_BYTES_MAX or payload_bytes > m.FETCH_FILES.reply_payload_bytes_max
            if (is_full and batches) or not coherence.lease_kept(request.session, inos, kept):
                break
            batches.append(kept)
        return batches


def _joined(batches: list[Kept]) -> tuple[msgspec.Raw, Payload]:
    counts, items = zip(*(batch.body for batch in batches), strict=True)
    body = b"".join((_HEAD, sum(counts).to_bytes(2), *items))
    return msgspec.Raw(body), [batch.payload for batch in batches if batch.payload]
