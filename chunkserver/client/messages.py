"""The requests that a chunkserver serves, and its answers. Pure: data only."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.limits import CHUNK_BYTES_MAX, GET_MANY_BYTES_MAX, PAYLOAD_BYTES_MAX, PUT_LARGE_BYTES_MAX
from shoalfs.base.method import Message, Method
from shoalfs.mds.messages import Receipt


class PutChunk(Message, frozen=True):
    """Store the payload as this chunk. If it is already stored, the same bytes get a new receipt, and other bytes are
    refused with ChunkConflict. ``ino`` and ``offset_bytes`` are its place in the file, kept in its header."""

    target: TargetId
    chunk: ChunkId
    ino: InodeId
    offset_bytes: int
    chunk_hash: bytes  # xxh3-128 over the xxh3-64 of each 64 KiB block of the payload
    durable: bool  # answer only when it is on disk
    fragment: Fragment | None = None  # set if this is a fragment; stored beside it
    permit: bytes = b""  # of a restricted client: base/permit.py
    is_promised: bool = False  # a write has returned for these bytes, so they may use the target's reserve


Put = tuple[PutChunk, Sequence[Buffer]]
"""A request with its payload."""


class ChunkStored(Message, frozen=True):
    receipt: Receipt
    bytes_max: int = GET_MANY_BYTES_MAX  # as in ChunksStored


class PutChain(Message, frozen=True):
    """Store the payload as this chunk on ``targets``. The server of the first gets this request, and passes the chunk
    on to the server of the second, and so on. Each target has a result of its own."""

    targets: tuple[TargetId, ...]
    chunk: ChunkId
    ino: InodeId
    offset_bytes: int
    chunk_hash: bytes
    durable: bool
    permit: bytes = b""


class ChainLink(Message, frozen=True):
    """The result of one target: a receipt, or the wire code and text of an error."""

    target: TargetId
    receipt: Receipt | None = None
    code: int = 0
    text: str = ""


class ChainStored(Message, frozen=True):
    links: tuple[ChainLink, ...]  # of the requested targets, in their order


class PutChunks(Message, frozen=True):
    """Several PUTs, of which the payload has one after the other, with ``sizes_bytes``. The bounds are those of
    :class:`GetChunks`, until a reply has allowed more bytes. Each has a result of its own."""

    puts: tuple[PutChunk, ...]
    sizes_bytes: tuple[int, ...]


class ChunksStored(Message, frozen=True):
    results: tuple[ChainLink, ...]  # in their order
    bytes_max: int = GET_MANY_BYTES_MAX  # of such a request to this server


class GetChunk(Message, frozen=True):
    """Read ``length_bytes`` from ``offset_bytes`` on. The answer begins and ends at the block boundaries around this
    range. ``may_be_unverified``: a target in an object store may pass on what the store sends, and fetch it together
    with its neighbours; if it is wrong, the client asks again without this."""

    target: TargetId
    chunk: ChunkId
    offset_bytes: int
    length_bytes: int
    permit: bytes = b""
    may_be_unverified: bool = False
    chunk_bytes: int = 0  # this and the hash: for a cache, which has no other way to know them
    chunk_hash: bytes = b""
    relay: str = ""  # between caches: the address of the one that asks, if it would fetch the chunk for the other
    may_be_exact: bool = False  # the answer may have only the range, with a ``range_hash``
    # If this is the chunk's hash, the answer needs no ``block_hashes``. With ``may_be_exact``: only an exact answer.
    known_hash: bytes = b""
    part_bytes: int = 0  # for a cache: it keeps the chunk in parts of this size, and the range lies in one. 0: whole


class ChunkRead(Message, frozen=True):
    """The payload has the blocks from ``offset_bytes`` on. ``block_hashes``: 8 bytes for each block of the whole chunk.
    Their hash must be the chunk's, so the reader trusts no server. Empty: the chunk has the ``known_hash``.

    With a ``range_hash`` the payload is exactly the requested range. The server has hashed it as it would blocks, and
    has then verified the blocks around it, in the same memory."""

    offset_bytes: int
    chunk_bytes: int
    block_hashes: bytes
    ino: InodeId = InodeId(0)
    file_offset_bytes: int = 0  # its place in the file ``ino`` when it was stored
    range_hash: bytes = b""


class Wanted(NamedTuple):
    """A whole chunk, as its extent describes it."""

    chunk: ChunkId
    chunk_bytes: int
    chunk_hash: bytes


class GetChunks(Message, frozen=True):
    """Read several small chunks whole: at most GET_MANY_CHUNKS_MAX, each of at most GET_MANY_CHUNK_BYTES_MAX, together
    at most GET_MANY_BYTES_MAX."""

    target: TargetId
    chunks: tuple[ChunkId, ...]
    permits: tuple[bytes, ...] = ()  # of a restricted client, one for each chunk
    wanted: tuple[Wanted, ...] = ()  # for a cache: the same chunks


class FoundChunk(Message, frozen=True):
    """One chunk of the answer; ``block_hashes`` as in ChunkRead. ``code`` is an error's wire code if it is missing, is
    damaged or did not fit; then it has no part in the payload."""

    chunk_bytes: int = 0
    block_hashes: bytes = b""
    code: int = 0


class ChunksRead(Message, frozen=True):
    """The payload has the chunks that were found, one after the other."""

    chunks: tuple[FoundChunk, ...]  # those requested, in their order


class FetchChunks(Message, frozen=True):
    """As GetChunks, from a chunkserver that makes copies. ``size_bytes``: of all together."""

    target: TargetId
    chunks: tuple[ChunkId, ...]
    size_bytes: int


class FetchedChunk(Message, frozen=True):
    """As FoundChunk, with what a copy needs for its header."""

    chunk_bytes: int = 0
    ino: InodeId = InodeId(0)
    file_offset_bytes: int = 0
    code: int = 0


class ChunksFetched(Message, frozen=True):
    """As ChunksRead, for a chunkserver that makes copies."""

    chunks: tuple[FetchedChunk, ...]


class SyncChunks(Message, frozen=True):
    """Put these chunks on disk if they are not yet; the receipts are durable. For a missing chunk the answer is
    ChunkMissing, or it has no receipt if ``skips_missing``."""

    target: TargetId
    chunks: tuple[ChunkId, ...]
    skips_missing: bool = False
    permits: tuple[bytes, ...] = ()


class ChunksSynced(Message, frozen=True):
    receipts: tuple[Receipt, ...]


class ListChunks(Message, frozen=True):
    """Chunks with ids above ``after``, in rising order."""

    target: TargetId
    after: ChunkId
    count: int


class ListedChunk(Message, frozen=True):
    chunk: ChunkId
    chunk_bytes: int
    stored_ns: int  # when it was stored, by the server's clock


class ChunksListed(Message, frozen=True):
    chunks: tuple[ListedChunk, ...]
    eof: bool


class VerifyChunks(Message, frozen=True):
    """Check whether the target has each chunk. ``deep``: read all of it and compare every hash."""

    target: TargetId
    chunks: tuple[ChunkId, ...]
    deep: bool


class VerifiedChunk(Message, frozen=True):
    """The result of verifying one chunk.

    If the chunk is missing or damaged, ``code`` is the error's wire code, and ``chunk_hash`` is empty.
    """

    code: int
    chunk_bytes: int = 0
    chunk_hash: bytes = b""


class ChunksVerified(Message, frozen=True):
    chunks: tuple[VerifiedChunk, ...]


class GetServerStatus(Message, frozen=True):
    pass


class TargetStatus(Message, frozen=True):
    target: TargetId  # 0: not registered yet
    uuid: bytes
    path: str
    epoch: int
    capacity_bytes: int
    used_bytes: int
    chunks: int
    segments: int
    quarantined: int
    failed: str
    dead_bytes: int = 0  # disk space of deleted and quarantined chunks


class ServerStatus(Message, frozen=True):
    node: str
    targets: tuple[TargetStatus, ...]
    counters: dict[str, int]


class AddTarget(Message, frozen=True):
    """Make a directory of the server's machine a target for good. ``size_limit_bytes`` None: it may fill its
    filesystem.

    ``object``: the URL of an object store that becomes one instead, with ``object_dir`` on the server's machine, or one
    that the server chooses. Then ``path`` is empty, which an older server refuses. ``credentials_file`` is a path on
    that machine: credentials are never sent.
    """

    path: str
    size_limit_bytes: int | None = None
    object: str = ""
    object_dir: str = ""
    endpoint: str = ""
    region: str = ""
    credentials_file: str = ""
    compression: str = ""


class TargetAdded(Message, frozen=True):
    target: TargetId  # 0: saved, but not registered yet, because the metadata service has not answered
    uuid: bytes
    stands_by: str = ""  # which other server has the target, if this one is to take over from it


def _has_no_permit(request: PutChunk | PutChain | GetChunk) -> bool:
    return not request.permit


_CLIENTS: Final = frozenset({"client", "admin"})
_PEERS: Final = frozenset({"chunkserver"})  # they fetch missing copies, and pass chunks on
_CLIENTS_AND_PEERS: Final = _CLIENTS | _PEERS
_ADMIN: Final = frozenset({"admin"})

PUT: Final = Method(
    200,
    "chunk.put",
    PutChunk,
    ChunkStored,
    CHUNK_BYTES_MAX,
    0,
    _CLIENTS,
    fetched_bytes=lambda _: 0,
    may_be_cleartext=_has_no_permit,
)
GET: Final = Method(
    201,
    "chunk.get",
    GetChunk,
    ChunkRead,
    0,
    PAYLOAD_BYTES_MAX,
    _CLIENTS_AND_PEERS,
    fetched_bytes=lambda get: get.length_bytes,
    may_be_cleartext=_has_no_permit,
)
SYNC: Final = Method(202, "chunk.sync", SyncChunks, ChunksSynced, roles=_CLIENTS, fetched_bytes=lambda _: 0)
LIST: Final = Method(203, "chunk.list", ListChunks, ChunksListed, roles=_ADMIN)
VERIFY: Final = Method(204, "chunk.verify", VerifyChunks, ChunksVerified, roles=_ADMIN)
SERVER_STATUS: Final = Method(205, "chunk.status", GetServerStatus, ServerStatus, roles=_ADMIN)
PUT_CHAIN: Final = Method(
    206,
    "chunk.put_chain",
    PutChain,
    ChainStored,
    CHUNK_BYTES_MAX,
    0,
    _CLIENTS_AND_PEERS,
    fetched_bytes=lambda _: 0,
    may_be_cleartext=_has_no_permit,
)
ADD_TARGET: Final = Method(207, "chunk.add_target", AddTarget, TargetAdded, roles=_ADMIN)
GET_MANY: Final = Method(
    208,
    "chunk.get_many",
    GetChunks,
    ChunksRead,
    0,
    GET_MANY_BYTES_MAX,
    _CLIENTS,
    fetched_bytes=lambda _: 0,
    may_be_cleartext=lambda get: not any(get.permits),
)
PUT_MANY: Final = Method(
    211,
    "chunk.put_many",
    PutChunks,
    ChunksStored,
    PUT_LARGE_BYTES_MAX,
    0,
    _CLIENTS,
    fetched_bytes=lambda _: 0,
    may_be_cleartext=lambda many: all(map(_has_no_permit, many.puts)),
)
FETCH_MANY: Final = Method(
    212,
    "chunk.fetch_many",
    FetchChunks,
    ChunksFetched,
    0,
    GET_MANY_BYTES_MAX,
    _PEERS,
    fetched_bytes=lambda fetch: fetch.size_bytes,
)
