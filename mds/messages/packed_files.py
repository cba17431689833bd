"""NEW_FILES: consecutive CREATE steps, packed into one step. Pure.

Packing loses nothing: :func:`unpacked` returns the steps that :func:`packed` was given. **A NEW_FILES means exactly
these steps.** Each has its own outcome, so replies do not show in which form a batch was sent, and a batch may be
repeated in the other form.

What files have in common stands once: their *kind*, and the *part* with the targets that have confirmed their chunks.
The rest is in columns. These are opaque bytes to the layers that only pass a step on, and their types skip no unknown
field, so they cannot be nested deeply. They are a part of the log's format: another field needs another step.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Annotated, Any, Final

import msgspec

from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.method import Message
from shoalfs.mds.messages.namespace import Create, NewAttributes
from shoalfs.mds.messages.operations import NEW_FILES, STEPS_TOGETHER_MAX, Op, Step
from shoalfs.mds.messages.records import Credentials, Extent, Receipt

PACKED_MIN: Final = 4  # fewer files cost less as single steps
# Unpacking repeats a kind and a part for each file, so their sizes bound the work of a command.
_GROUPS_MAX: Final = 256
_RECEIPTS_MAX: Final = 16

Part = Annotated[tuple[tuple[TargetId, int, bool], ...], msgspec.Meta(max_length=_RECEIPTS_MAX)]
"""The receipts of a chunk, without its number and hash: target, epoch, and whether the copy is durable."""


class FileKind(Message, frozen=True, gc=False, forbid_unknown_fields=True):
    """Fields of a :class:`Create`, of its credentials and of its attributes."""

    parent: InodeId
    who: tuple[int, int, Annotated[tuple[int, ...], msgspec.Meta(max_length=_GROUPS_MAX)], bool]
    mode: int
    exclusive: bool
    umask: int
    rights: tuple[int | None, int | None, int | None]  # the mode, owner and group that were set later
    is_closed: bool


class NewNames(Message, frozen=True, gc=False):
    """The beginning of :class:`NewFiles`."""

    kinds: list[FileKind]
    kind_of: bytes  # for each file, an index into ``kinds``
    names: list[bytes]
    inos: list[InodeId]


class NewFiles(NewNames, frozen=True, gc=False, forbid_unknown_fields=True):
    """From ``kind_of`` to ``part_of``, each field has one element for each file."""

    steps_ns: list[int | None]  # as in :class:`Step`
    atimes_ns: list[int | None]
    mtimes_ns: list[int | None]
    ctimes_ns: list[int | None]
    directories_ns: list[int | None]
    claims_ns: list[int | None]
    datas: list[bytes]
    chunks: list[ChunkId]  # 0: none. A chunk is all of its file
    chunks_bytes: list[int]
    hashes: list[bytes]
    part_of: bytes  # an index into ``parts``
    parts: list[Part]

    def request(self, at: int) -> Create:
        """The CREATE of one of the files."""
        kind, chunk, size_bytes = self.kinds[self.kind_of[at]], self.chunks[at], self.chunks_bytes[at]
        times_ns = self.atimes_ns[at], self.mtimes_ns[at], self.ctimes_ns[at], self.directories_ns[at]
        return Create(
            Credentials(*kind.who), kind.parent, self.names[at], kind.mode, kind.exclusive, kind.umask, self.inos[at],
            self.datas[at],
            (Extent(0, size_bytes, chunk, 0, size_bytes, self.hashes[at]),) if chunk else (),
            self.receipts(at) if chunk else (),
            NewAttributes(*kind.rights, *times_ns, kind.is_closed, self.claims_ns[at]),
        )  # fmt: skip

    def receipts(self, at: int) -> tuple[Receipt, ...]:
        chunk, chunk_hash = self.chunks[at], self.hashes[at]
        return tuple([Receipt(chunk, *holder, chunk_hash) for holder in self.parts[self.part_of[at]]])


class _Body(Message, frozen=True, gc=False):
    count: Annotated[int, msgspec.Meta(ge=1, le=STEPS_TOGETHER_MAX)]
    columns: memoryview  # the encoded NewFiles


_Row = tuple[Any, ...]
"""A file's element of each column, with its kind and its part in the place of their indexes."""

_CREATE: Final = int(Op.CREATE)
_UNREADABLE: Final = (msgspec.DecodeError, RecursionError)
_encode: Final = msgspec.msgpack.Encoder().encode
_create: Final = msgspec.msgpack.Decoder(Create).decode
_body: Final = msgspec.msgpack.Decoder(_Body).decode
_names: Final = msgspec.msgpack.Decoder(NewNames).decode
_files: Final = msgspec.msgpack.Decoder(NewFiles).decode


# --- packing ---------------------------------------------------------------------------------------------------------


def packed(steps: Sequence[Step]) -> Iterator[Step]:
    """Yield the steps, with those in one NEW_FILES that follow each other and fit its columns.

    They take no more than their bodies and COMMAND_OVERHEAD_BYTES for each, and mostly far less.
    """
    if len(steps) < PACKED_MIN:
        yield from steps
        return
    for fits, pairs in groupby(zip(steps, map(_row, steps), strict=True), lambda pair: pair[1] is not None):
        same, rows = zip(*pairs, strict=True)
        if fits and PACKED_MIN <= len(same) <= STEPS_TOGETHER_MAX:
            yield Step(NEW_FILES, msgspec.Raw(_encode((len(rows), _encode(_columns(rows))))), same[0].ino)
        else:
            yield from same


def _row(step: Step) -> _Row | None:
    """None: the step has something for which there is no column, such as a second extent, or fragments."""
    if step.op != _CREATE or step.replaced:
        return None
    try:
        request = _create(step.body)
    except _UNREADABLE:
        return None
    given, who = request.attributes, request.who
    if given is None or given.size_bytes is not None or request.ino != step.ino:
        return None
    if len(who.groups) > _GROUPS_MAX or len(request.receipts) > _RECEIPTS_MAX or (stored := _chunk_of(request)) is None:
        return None
    kind = FileKind(
        request.parent, (who.uid, who.gid, who.groups, who.is_checked), request.mode, request.exclusive, request.umask,
        (given.mode, given.uid, given.gid), given.is_closed,
    )  # fmt: skip
    times_ns = step.at_ns, given.atime_ns, given.mtime_ns, given.ctime_ns, given.directory_ns, given.claimed_ns
    return kind, request.name, request.ino, *times_ns, request.data, *stored


def _chunk_of(request: Create) -> tuple[int, int, bytes, Part] | None:
    """The part is made of the chunk's own receipts. So it vouches for no copy that a target has not confirmed, although
    the other chunks of the same request to that target were stored."""
    if not request.extents:
        return None if request.receipts else (0, 0, b"", ())
    first = request.extents[0]
    chunk, size_bytes, chunk_hash = first.chunk, first.chunk_bytes, first.chunk_hash
    part = [
        (one.target, one.target_epoch, one.durable)
        for one in request.receipts
        if one.chunk == chunk and one.chunk_hash == chunk_hash
    ]
    is_whole = chunk and request.extents == (Extent(0, size_bytes, chunk, 0, size_bytes, chunk_hash),)
    return (chunk, size_bytes, chunk_hash, tuple(part)) if is_whole and len(part) == len(request.receipts) else None


def _columns(rows: Iterable[_Row]) -> tuple[object, ...]:
    kinds, *others, parts = zip(*rows, strict=True)
    return *_numbered(kinds), *others, *reversed(_numbered(parts))


def _numbered[T](values: Sequence[T]) -> tuple[list[T], bytes]:
    """The different values, and the index of each value among these."""
    indexes: dict[T, int] = {}
    of_each = bytes([indexes.setdefault(value, len(indexes)) for value in values])
    return list(indexes), of_each


# --- reading ---------------------------------------------------------------------------------------------------------


def count_in(step: Step) -> int:
    """The number of files in a NEW_FILES, without decoding them; 1 if it is unreadable."""
    try:
        return _body(step.body).count
    except _UNREADABLE:
        return 1


def names_in(step: Step) -> tuple[list[tuple[InodeId, bytes]], list[InodeId]]:
    """The names and inodes of the files in a NEW_FILES; perhaps none if it is unreadable."""
    try:
        head = _names(_body(step.body).columns)
        parents = [kind.parent for kind in head.kinds]
        names = list(zip(map(parents.__getitem__, head.kind_of[:STEPS_TOGETHER_MAX]), head.names, strict=False))
    except (*_UNREADABLE, IndexError):
        return [], []
    return names, head.inos[:STEPS_TOGETHER_MAX]


def one_of_each_kind(step: Step) -> list[InodeId]:
    """The first file of each kind in a NEW_FILES; none if it is unreadable."""
    try:
        head = _names(_body(step.body).columns)
        return [head.inos[head.kind_of.index(kind)] for kind in set(head.kind_of)]
    except (*_UNREADABLE, IndexError):
        return []


def files_in(step: Step) -> NewFiles | None:
    """The columns of a NEW_FILES. None: it is unreadable, and is refused as a step of an unknown operation."""
    try:
        body = _body(step.body)
        files = _files(body.columns)
    except _UNREADABLE:
        return None
    if set(map(len, msgspec.structs.astuple(files)[1:-1])) != {body.count}:
        return None
    return files if max(files.kind_of) < len(files.kinds) and max(files.part_of) < len(files.parts) else None


def steps_of(files: NewFiles) -> list[Step]:
    return [
        Step(_CREATE, msgspec.Raw(_encode(files.request(at))), ino, at_ns=files.steps_ns[at])
        for at, ino in enumerate(files.inos)
    ]


def unpacked(steps: Iterable[Step]) -> Iterator[Step]:
    """Yield the single steps."""
    for step in steps:
        files = files_in(step) if step.op == NEW_FILES else None
        yield from (step,) if files is None else steps_of(files)
