"""Reports of chunkservers and clients about copies of chunks, and the leader's orders to chunkservers."""

import enum
from collections.abc import Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.method import Message

BEING_OPENED: Final = "is being opened"
"""Instead of a failure: the target will be back by itself, so it is not replaced, however long that takes."""
ABSENCE_REPORT_MS: Final = 15_000  # between two reports of a target that its server does not serve
INVENTORY_CHUNKS_MAX: Final = 32_000  # of all targets in one heartbeat: 800 KB

_decode: Final = msgspec.msgpack.Decoder(tuple[ChunkId, ...]).decode
_SHORT_ARRAYS: Final = range(0x90, 0xA0)  # first bytes in msgpack
_LENGTH_BYTES: Final = {0xDC: 2, 0xDD: 4}  # after the first byte of a longer array


def encoded_ids(chunks: Sequence[ChunkId]) -> msgspec.Raw:
    """An inventory stays encoded until it is compared: the leader passes billions of ids on to other processes."""
    return msgspec.Raw(msgspec.msgpack.encode(chunks))


def decoded_ids(encoded: msgspec.Raw) -> tuple[ChunkId, ...]:
    """Decode the chunk numbers of an inventory. Raises BadMessage."""
    try:
        chunks: tuple[ChunkId, ...] = _decode(encoded)
    except msgspec.DecodeError as error:
        raise BadMessage(f"an inventory lists what is no chunk: {error}") from None
    return chunks


def id_count(encoded: msgspec.Raw) -> int:
    """Count the chunk numbers of an inventory without decoding them. Raises BadMessage."""
    head = memoryview(encoded)
    if head[0] in _SHORT_ARRAYS:
        return head[0] - _SHORT_ARRAYS.start
    if head[0] not in _LENGTH_BYTES:
        raise BadMessage("an inventory is a list of chunks")
    return int.from_bytes(head[1 : 1 + _LENGTH_BYTES[head[0]]], "big")


NO_IDS: Final = encoded_ids(())


class CopyFailed(Message, frozen=True):
    """A report that ``source`` could not supply a chunk, for the reason ``code``.

    If ``source`` is 0, the target that was to store the copy has failed itself.
    """

    chunk: ChunkId
    source: TargetId
    code: int


class ScrubReport(Message, frozen=True):
    """Scrub progress of a target. ``finished_ns``: end of its last complete pass, 0: never. ``began_ns``: start of the
    present pass, 0: none is running."""

    began_ns: int = 0
    finished_ns: int = 0
    chunks: int = 0  # verified in the present pass, or in the last one if none is running
    bytes: int = 0
    damaged: int = 0  # of these chunks
    requested_ns: int = 0  # the newest request that this pass, or a later one, fulfils


class Remedy(enum.IntEnum):
    """What an operator has to do about a target that is out of service."""

    RESTART = 0  # check its disk, and restart its chunkserver
    WAIT = 1  # its disk hangs; the target returns once that answers
    AS_STATED = 2  # the text of the failure says what to do


class TargetReport(Message, frozen=True):
    """One target in a heartbeat. ``deleted`` and ``copied``: orders that were carried out.

    ``inventory``: all its chunks with ids above ``inventory_after``, up to and including ``inventory_through``, in
    rising order; ``inventory_hashes``: 16 bytes for each. ``map_epoch``: the newest that the target had received when
    it began to collect this part, with no deletion of an older epoch still running. ``damaged``: chunks that scrubbing
    found.
    """

    target: TargetId
    epoch: int
    capacity_bytes: int
    used_bytes: int
    chunks: int
    failed: str = ""  # why the target is out of service; empty: it is in service
    deleted: tuple[ChunkId, ...] = ()
    inventory: msgspec.Raw = NO_IDS  # see encoded_ids
    inventory_after: int = 0
    inventory_through: int = 0  # not above inventory_after: no inventory in this report
    inventory_hashes: bytes = b""
    map_epoch: int = 0
    copied: tuple[ChunkId, ...] = ()
    not_copied: tuple[CopyFailed, ...] = ()
    damaged: tuple[ChunkId, ...] = ()
    scrub: ScrubReport = ScrubReport()
    reads: int = 0  # of chunks or parts of them, since its server opened the target
    writes: int = 0
    stored_bytes: int | None = None  # the part of ``used_bytes`` that is chunks, also deleted ones; None: unknown
    is_idle: bool = False  # no client has used its server in the last seconds
    remedy: Remedy = Remedy.RESTART  # for ``failed``


class Heartbeat(Message, frozen=True):
    node: str
    targets: tuple[TargetReport, ...]
    waiting_peers: int = 0  # that have had to wait for this server's link or disks in the last seconds


class CopySource(Message, frozen=True):
    target: TargetId
    address: str


class FragmentSource(Message, frozen=True):
    """A target with another fragment of the chunk, and the hash of that fragment, which is as long as the wanted
    one."""

    place: int
    target: TargetId
    address: str
    fragment_hash: bytes


class Rebuild(Message, frozen=True):
    """How to rebuild the fragment at ``place`` if no target has it: from any ``data`` of ``sources``, the best
    first."""

    place: int
    data: int
    parity: int
    sources: tuple[FragmentSource, ...]


class CopyOrder(Message, frozen=True):
    """Have this chunk, or this fragment of it, with exactly this length and hash. If the target lacks it, it fetches it
    from the first of ``sources`` that supplies it, or rebuilds it (``rebuild``). It quarantines what it had instead."""

    chunk: ChunkId
    chunk_bytes: int
    chunk_hash: bytes
    sources: tuple[CopySource, ...]
    deep: bool = True  # verify the stored bytes; False: an index row is enough, as only the inventory lacked the chunk
    rebuild: Rebuild | None = None
    fragment: Fragment | None = None  # for a fragment: its description, which is stored with it


class ScrubOrder(Message, frozen=True):
    """Verify every chunk once in ``period_ms``, at most ``bytes_per_s``. Start a pass at once if the last one began
    before ``requested_ns``."""

    period_ms: int
    requested_ns: int
    bytes_per_s: int


class TargetOrders(Message, frozen=True):
    """What the leader orders one target to do, in the reply to a heartbeat.

    ``delete`` and ``copy`` are complete: the target does not start earlier orders that are missing here.
    ``inventory_after`` and ``inventory_count``: the next part of the inventory to report. The server divides the count
    by the number of its targets, and may list fewer.
    """

    target: TargetId
    known: bool  # False: register again
    delete: tuple[ChunkId, ...] = ()
    copy: tuple[CopyOrder, ...] = ()
    inventory_after: int = 0
    inventory_count: int = 0
    scrub: ScrubOrder | None = None
    inventory_paused: bool = False  # report no inventory next time
    withheld_bytes: int | None = None  # to keep free for promised chunks, besides its reserve; None: as before


class HeartbeatReply(Message, frozen=True):
    map_epoch: int
    orders: tuple[TargetOrders, ...]
    pause_ms: int = 0  # from the beginning of this heartbeat to the next, unless it is hurried; 0: the usual one
    results_pause_ms: int = 0  # the same, if the next one has the results of copies


class BadReplica(Message, frozen=True):
    target: TargetId
    chunk: ChunkId
    code: int  # that of ChunkMissing or ChunkCorrupt


class ReportReplicas(Message, frozen=True):
    """A client found copies missing or damaged. Each target will verify its copy, and fetch a good one if needed."""

    bad: tuple[BadReplica, ...]
