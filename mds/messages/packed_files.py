"""NEW_FILES: consecutive CREATE steps, packed into one step. Pure.

Packing loses nothing: :func:`unpacked` returns the steps that :func:`packed` was given. **A NEW_FILES means exactly
these steps.** Each has its own outcome, so replies do not show in which form a batch was sent, and a batch may be
repeated in the other form.

From cluster version 17 on it may be **folded**: a later rename of one of its files, or a change of its times or mode,
is part of that file's row. Other steps between its files follow it. The leader applies all of these together, and gives
each its outcome in the original order; or it tries none, and the client sends them again without folding.

What files have in common stands once: their *kind*, and the *part* with the targets that have confirmed their chunks.
The rest is in columns. These are opaque bytes to the layers that only pass a step on, and their types skip no unknown
field, so they cannot be nested deeply. They are a part of the log's format: another field needs another step.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.method import Message
from shoalfs.mds.messages.namespace import NOW, Create, NewAttributes, Rename, SetAttr
from shoalfs.mds.messages.new_files import is_plain_mode
from shoalfs.mds.messages.operations import FOOTPRINTS, NEW_FILES, STEPS_TOGETHER_MAX, Op, Step, names_of
from shoalfs.mds.messages.records import Credentials, Extent, Receipt

PACKED_MIN: Final = 4  # fewer files cost less as single steps
# Unpacking repeats a kind and a part for each file, so their sizes bound the work of a command.
_GROUPS_MAX: Final = 256
_RECEIPTS_MAX: Final = 16
FILE, FOLDED, DEFERRED = range(3)  # what has become of a step in a folded NEW_FILES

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


class _FoldedBody(_Body, frozen=True, gc=False):
    order: Annotated[bytes, msgspec.Meta(max_length=STEPS_TOGETHER_MAX)] = b""  # FILE, FOLDED or DEFERRED for each step


class _Row(msgspec.Struct, gc=False):
    """A file's element of each column, with its kind and its part in the place of their indexes."""

    kind: FileKind
    name: bytes
    ino: InodeId
    step_ns: int | None
    atime_ns: int | None
    mtime_ns: int | None
    ctime_ns: int | None
    directory_ns: int | None
    claimed_ns: int | None
    data: bytes
    chunk: int
    chunk_bytes: int
    chunk_hash: bytes
    part: Part


_CREATE: Final = int(Op.CREATE)
_UNREADABLE: Final = (msgspec.DecodeError, RecursionError)
_encode: Final = msgspec.msgpack.Encoder().encode
_create: Final = msgspec.msgpack.Decoder(Create).decode
_body: Final = msgspec.msgpack.Decoder(_Body).decode
_folded_body: Final = msgspec.msgpack.Decoder(_FoldedBody).decode
_FOLLOWING: Final[dict[int, Callable[[msgspec.Raw], Any]]] = {
    op: msgspec.msgpack.Decoder(FOOTPRINTS[op].request).decode for op in (Op.RENAME, Op.SETATTR, Op.LINK, Op.UNLINK)
}
"""The steps that may be folded or deferred."""
_names: Final = msgspec.msgpack.Decoder(NewNames).decode
_files: Final = msgspec.msgpack.Decoder(NewFiles).decode


# --- packing ---------------------------------------------------------------------------------------------------------


def packed(steps: Sequence[Step], *, folds: bool = False) -> Iterator[Step]:
    """Yield the steps, with those in one NEW_FILES that follow each other and fit its columns.

    They take no more than their bodies and COMMAND_OVERHEAD_BYTES for each, and mostly far less.
    """
    if len(steps) < PACKED_MIN:
        yield from steps
        return
    run = _Run()
    for step in steps:
        if (row := _row(step)) is not None:
            if not run.add_file(step, row):
                yield from run.packed()
                (run := _Run()).add_file(step, row)
        elif not (folds and run.add_change(step)):
            yield from (*run.packed(), step)
            run = _Run()
    yield from run.packed()


class _Run:
    """Steps that begin with a CREATE, and can be one NEW_FILES.

    A file, and what is folded into it, passes the deferred steps. So it shares no name or inode with an earlier one.
    """

    def __init__(self) -> None:
        self._steps: list[Step] = []
        self._order = bytearray()
        self._rows: dict[InodeId, _Row] = {}
        self._deferred: set[InodeId | tuple[InodeId, bytes]] = set()  # the inodes and names of the deferred steps

    def add_file(self, step: Step, row: _Row) -> bool:
        if row.ino in self._rows or (self._deferred and not self._may_pass(row, row.name)):
            return False
        self._rows[row.ino] = row
        self._steps.append(step)
        self._order.append(FILE)
        return True

    def _may_pass(self, row: _Row, name: bytes) -> bool:
        return self._deferred.isdisjoint((row.ino, row.kind.parent, (row.kind.parent, name)))

    def add_change(self, step: Step) -> bool:
        if not self._rows or step.op not in _FOLLOWING or step.at_ns is None:
            return False
        request, row = _FOLLOWING[step.op](step.body), self._rows.get(step.ino)
        is_folded = row is not None and not step.replaced and self._fold(row, request, step.at_ns)
        if not is_folded:
            self._deferred.update((step.ino, step.replaced, *names_of(request)))
        self._steps.append(step)
        self._order.append(FOLDED if is_folded else DEFERRED)
        return True

    def _fold(self, row: _Row, request: Any, at_ns: int) -> bool:
        """Give the file what its creator could have asked for at once."""
        kind, name = row.kind, request.new_name if type(request) is Rename else row.name
        if None in (row.atime_ns, row.mtime_ns, row.ctime_ns) or request.who.uid != kind.who[0]:
            return False
        if row.claimed_ns is not None or not self._may_pass(row, name):
            return False
        if type(request) is Rename and request.parent == request.new_parent == kind.parent and request.name == row.name:
            row.name, row.directory_ns = name, at_ns
        elif type(request) is SetAttr and (request.uid, request.gid, request.size_bytes) == (None, None, None):
            if request.asks_nothing or not is_plain_mode(request.mode):
                return False
            if request.mode is not None:
                row.kind = replace(kind, rights=(request.mode, *kind.rights[1:]))
            row.atime_ns = {None: row.atime_ns, NOW: at_ns}.get(request.atime_ns, request.atime_ns)
            row.mtime_ns = {None: row.mtime_ns, NOW: at_ns}.get(request.mtime_ns, request.mtime_ns)
        else:
            return False
        row.ctime_ns, row.step_ns = at_ns, None if row.step_ns is None else at_ns
        return True

    def packed(self) -> Sequence[Step]:
        rows, order = self._rows, bytes(self._order)
        if len(rows) < PACKED_MIN or len(order) > STEPS_TOGETHER_MAX:
            return self._steps
        body = (len(rows), _encode(_columns(rows.values())), *((order,) if any(order) else ()))
        deferred = (step for step, became in zip(self._steps, order, strict=True) if became == DEFERRED)
        return Step(NEW_FILES, msgspec.Raw(_encode(body)), self._steps[0].ino), *deferred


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
    return _Row(kind, request.name, request.ino, *times_ns, request.data, *stored)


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
    kinds, *others, parts = zip(*map(msgspec.structs.astuple, rows), strict=True)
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


def order_in(step: Step) -> bytes:
    """What has become of each step that a folded NEW_FILES stands for; empty for any other step."""
    try:
        return _folded_body(step.body).order if step.op == NEW_FILES else b""
    except _UNREADABLE:
        return b""


def may_follow(step: Step) -> bool:
    """Whether a folded NEW_FILES may defer this step."""
    return step.op in _FOLLOWING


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
