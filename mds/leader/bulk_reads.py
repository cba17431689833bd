"""BulkReads: answers the requests with which mounts load a directory: READDIR of names, and FETCH_FILES.

All mounts of a job ask for the same pages. From the second mount on, a page is built once and sent to all
(`mds/leases/kept_replies.py`). A request may name several batches of files. Its reply has as many as are kept, or else
the first one, so no request takes longer than building one batch. Kept names bring their kept batches along, which
saves that request.

Inline bytes are most of such replies. So the leader only names those of kept batches, and chunkservers relay them
(`chunkserver/inline_relay.py`).
"""

import errno
import secrets
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
import xxhash

from shoalfs.base.buffers import Payload
from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import NO_SESSION, InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, KIB, LISTING_BYTES_MAX, MIB
from shoalfs.base.method import Nothing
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
_HEAD: Final = b"\x92\xdc"  # of a FetchedMany in MessagePack: two fields, of which the first has a length of 16 bits
_RELAYED_BYTES_MIN: Final = 128 * KIB  # of a batch; fewer cost the leader less than a request does
_RELAYED_BYTES_MAX: Final = 4 * MIB  # of a reply
_SHARED_MS: Final = 5_000
_KEY_BYTES: Final = 40  # of an inode number in a tuple
_NAMES: Final = msgspec.msgpack.Decoder(list[tuple[int, bytes, InodeId]])
_encode: Final = msgspec.msgpack.Encoder().encode


class _Batch(NamedTuple):
    """The body of a kept batch. Its payload is left out when memory is short, because it can be read again."""

    files: int
    items: bytes
    payload_bytes: int
    name: m.InlineBatch


class BulkReads:
    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._read_ahead = ReadAhead()
        self._shared_until_ms = 0  # mounts share a job, so its other files are kept when the first one asks

    def names(self, coherence: Coherence, txn: BulkTxn, request: m.ReadDir) -> tuple[StoredListing, Payload]:
        table, ino = coherence.table, request.ino
        key = msgspec.structs.replace(request, session=NO_SESSION)
        if (kept := table.replies.get(key, self._now_ms())) is not None:
            return self._kept_names(coherence, request, kept)
        listing, names = reads.read_names(txn, request)
        listing = msgspec.structs.replace(listing, fetch_max=_FETCH_MAX)
        reply = coherence.listed(request, listing)
        is_wanted = bool(table.holders(ino, names=True) - {request.session}) and not is_shown(ino)
        if is_wanted and reply.leased and table.are_at_rest((ino,)):
            inos = tuple(entry[2] for entry in _NAMES.decode(names)) if request.with_files and names else ()
            size_bytes = len(names) + len(listing.kinds) + _KEY_BYTES * len(inos)
            table.replies.put(key, Kept((listing, inos), names, masks_of((ino,)), size_bytes, self._now_ms()))
        return reply, names

    def _kept_names(self, coherence: Coherence, request: m.ReadDir, kept: Kept) -> tuple[StoredListing, Payload]:
        (listing, inos), names = kept.body, kept.payload
        reply = coherence.listed(request, listing)
        fetch = m.FetchFiles(request.session, inos[:_FETCH_MAX], is_compact=True, may_relay=True)
        room_bytes = m.READDIR.reply_payload_bytes_max - len(names)
        if not reply.leased or (joined := self._from_kept(coherence, fetch, room_bytes)) is None:
            return reply, names
        files, data = joined
        return msgspec.structs.replace(reply, files=files, files_payload_bytes=sum(map(len, data))), [names, *data]

    def files(
        self, coherence: Coherence, txn: BulkTxn, request: m.FetchFiles, count_max: int
    ) -> tuple[StoredFetchedMany | msgspec.Raw, Payload]:
        """``count_max``: of a reply that has to be built; 0: none."""
        if len(request.inos) > (limit := _FETCH_MAX if request.is_compact else FETCH_BATCH_MAX):
            raise BadMessage(f"at most {limit} files are fetched at a time")
        room_bytes = m.FETCH_FILES.reply_payload_bytes_max
        if request.is_compact and (joined := self._from_kept(coherence, request, room_bytes)):
            return msgspec.Raw(joined[0]), joined[1]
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
        masks = masks_of(ino for ino, item in zip(answered, built.items, strict=True) if item.leased)
        name = m.InlineBatch(secrets.token_bytes(16), xxhash.xxh3_128_digest(data))
        batch = _Batch(len(answered), items, len(data), name)
        if table.replies.get(inos, now_ms := self._now_ms()) is None:
            held = b"" if table.replies.is_half_full and len(data) >= _RELAYED_BYTES_MIN else data
            if data:
                table.replies.put(name, Kept(answered, held, masks, 0, now_ms))
            table.replies.put(inos, Kept(batch, held, masks, len(items) + len(held) + _KEY_BYTES * len(inos), now_ms))
        return msgspec.Raw(_joined([batch], ())), data

    def inline(self, coherence: Coherence, txn: BulkTxn, name: m.InlineBatch) -> tuple[Nothing, Payload]:
        """Raises PosixError(ESTALE) if the batch is not kept any more."""
        if (kept := coherence.table.replies.get(name, self._now_ms())) is not None:
            data = kept.payload or b"".join(reads.fetch_files(txn, m.FetchFiles(NO_SESSION, kept.body))[1])
            if kept.payload or xxhash.xxh3_128_digest(data) == name.checksum:
                return Nothing(), data
        raise PosixError(errno.ESTALE)

    def _from_kept(
        self, coherence: Coherence, request: m.FetchFiles, room_bytes: int
    ) -> tuple[bytes, list[bytes]] | None:
        """A reply with as many kept batches from the start of the request as fit. Their files are leased."""
        batches: list[_Batch] = []
        payload: list[bytes] = []
        start = items_bytes = payload_bytes = 0
        is_relayed = False
        while inos := request.inos[start : start + FETCH_BATCH_MAX]:
            if (kept := coherence.table.replies.get(inos, self._now_ms())) is None:
                break
            batch: _Batch = kept.body
            if not batches:
                is_relayed = request.may_relay and batch.payload_bytes >= _RELAYED_BYTES_MIN
            if not is_relayed and len(kept.payload) < batch.payload_bytes:
                break
            start += batch.files
            items_bytes += len(batch.items)
            payload_bytes += batch.payload_bytes
            bytes_max = _RELAYED_BYTES_MAX if is_relayed else room_bytes
            is_full = payload_bytes > bytes_max or (items_bytes > LISTING_BYTES_MAX and bool(batches))
            if is_full or not coherence.lease_kept(request.session, inos, kept):
                break
            batches.append(batch)
            self._shared_until_ms = self._now_ms() + _SHARED_MS
            if kept.payload and not is_relayed:
                payload.append(kept.payload)
        names = tuple(batch.name for batch in batches if is_relayed and batch.payload_bytes)
        return (_joined(batches, names), payload) if batches else None


def _joined(batches: list[_Batch], relayed: tuple[m.InlineBatch, ...]) -> bytes:
    count = sum(batch.files for batch in batches)
    return b"".join((_HEAD, count.to_bytes(2), *(batch.items for batch in batches), _encode(relayed)))
