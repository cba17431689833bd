"""A run of CREATE steps, single or packed (`mds/ops/namespace/file_run.py`). Pure.

The functions return False if they have written nothing. Their loops are the leader's cost of a small file.
"""

import stat
from collections.abc import Iterable, Sequence
from itertools import count, repeat
from operator import is_, itemgetter, rshift
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.ids import CHUNK_SEQUENCE_BITS, InodeId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, TIME_NS_MAX, TIME_NS_MIN
from shoalfs.mds import messages as m
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES
from shoalfs.mds.messages.packed_files import NewFiles
from shoalfs.mds.model import dentry, extents
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.data.chunk_checks import ChunkChecks
from shoalfs.mds.ops.data.commit_extents import Proof, are_new_chunks
from shoalfs.mds.ops.namespace.create import directory_times
from shoalfs.mds.ops.namespace.file_kinds import Kind, Traits, kind_of, traits_of
from shoalfs.mds.ops.namespace.make_entry import reserved_around
from shoalfs.mds.ops.namespace.run_sums import DONE, UNUSUAL, RunSums, UnusualError, require
from shoalfs.mds.store import keys, records

_FILE: Final = stat.S_IFREG
_BEFORE_BODY_BYTES: Final = len(msgspec.msgpack.encode(DONE)) - len(DONE.body)
_name_of: Final = itemgetter(1)
_encode: Final = msgspec.msgpack.Encoder().encode
_create: Final = msgspec.msgpack.Decoder(m.Create).decode

_File = tuple[
    Kind, bytes, InodeId, int, int | None, int | None, int | None, int | None, int | None, bytes, Sequence[m.Extent]
]
"""Kind, name, number and the time of the step; atime, mtime, ctime, ``directory_ns`` and ``claimed_ns``; contents."""


class _Draft(msgspec.Struct, gc=False):
    """Files in their order, and all that can be built of them without other rows."""

    files: list[_File]
    name_keys: list[bytes] = []
    inodes: dict[bytes, bytes] = {}
    inline: dict[bytes, bytes] = {}
    outcomes: list[bytes] = []
    placed: list[m.Extent] = []
    placed_in: list[InodeId] = []  # the file of each extent
    used: dict[Kind, list[int]] = {}  # the bytes of each file


def create_single(sums: RunSums, steps: Sequence[m.Step]) -> bool:
    files: list[_File] = []
    proofs: list[Proof] = []
    kinds: dict[Traits, Kind] = {}
    try:
        for step in steps:
            request = _create(step.body)
            if request.ino != step.ino:
                return False
            traits, given = traits_of(request), request.attributes or NO_ATTRIBUTES
            if (kind := kinds.get(traits)) is None:
                kind = kinds[traits] = _kind(sums, traits)
            files.append((
                kind, request.name, request.ino, sums.time_of(step.at_ns), given.atime_ns, given.mtime_ns,
                given.ctime_ns, given.directory_ns, given.claimed_ns, request.data, request.extents,
            ))  # fmt: skip
            if request.extents:
                proofs.append((request.extents, request.receipts, kind.file.pool))
        draft = _checked(sums, files, proofs)
    except UNUSUAL:
        return False
    _write(sums, draft)
    return True


def create_packed(sums: RunSums, new: NewFiles) -> bool:
    """Kinds and receipts are checked for one file of all that have the same."""
    undated = (map(is_, column, repeat(None), strict=False) for column in (new.atimes_ns, new.mtimes_ns))
    alike = list(zip(new.kind_of, map(bool, new.datas), map(bool, new.chunks), *undated, strict=True))
    placed = [
        (m.Extent(0, size_bytes, chunk, 0, size_bytes, chunk_hash),) if chunk else ()
        for chunk, size_bytes, chunk_hash in zip(new.chunks, new.chunks_bytes, new.hashes, strict=True)
    ]
    groups = map(rshift, new.chunks, repeat(CHUNK_SEQUENCE_BITS), strict=False)
    try:
        known = {key: _kind(sums, traits_of(new.request(at))) for key, at in dict(zip(alike, count())).items()}
        kinds = list(map(known.__getitem__, alike))
        proven = dict(zip(zip(kinds, groups, new.part_of, strict=True), count()))
        proofs = [(placed[at], new.receipts(at), kinds[at].file.pool) for at in proven.values() if placed[at]]
        times_ns = new.atimes_ns, new.mtimes_ns, new.ctimes_ns, new.directories_ns, new.claims_ns
        columns = kinds, new.names, new.inos, map(sums.time_of, new.steps_ns), *times_ns, new.datas, placed
        draft = _checked(sums, list(zip(*columns, strict=True)), proofs)
    except UNUSUAL:
        return False
    _write(sums, draft)
    return True


def _kind(sums: RunSums, traits: Traits) -> Kind:
    """Raises UNUSUAL."""
    directory = sums.directory(traits[0], traits[1])
    kind = directory.kinds.get(traits) or kind_of(traits, directory.inode, inodes.pool_below(sums.txn, directory.inode))
    if kind is None:
        raise UnusualError
    directory.kinds[traits] = kind
    return kind


def _checked(sums: RunSums, files: list[_File], proofs: Iterable[Proof]) -> _Draft:
    """Raises UNUSUAL."""
    if not dentry.are_valid(list(map(_name_of, files))):
        raise UnusualError
    draft, txn, context = _drafted(sums, files), sums.txn, sums.context
    if len(files) > 1:
        require(len(draft.inodes) == len(set(draft.name_keys)) == len(files))
        before_last = _bodies_bytes(draft.outcomes[:-1]), len(draft.placed) - len(files[-1][-1])
        require(not sums.progress.is_spent(context, *before_last))
    if txn.has_any(draft.name_keys) or txn.has_any([*draft.inodes]) or (draft.inline and txn.has_any([*draft.inline])):
        raise UnusualError
    if draft.placed:
        sums.checks = sums.checks or ChunkChecks(txn, context.session)
        require(are_new_chunks(txn, sums.checks, draft.placed, proofs))
    if (margins := sums.margins) is not None:
        for kind, used in draft.used.items():
            require(all(margins.take(place, sum(used), len(used), grows=True) for place in kind.places))
    return draft


def _drafted(sums: RunSums, files: list[_File]) -> _Draft:
    """Check all that needs no row of a file, its name or its chunks. Raises UNUSUAL."""
    draft, first_ino, end_ino, last = _Draft(files), sums.reserved.start, sums.reserved.stop, None
    name_keys, stored, outcomes = draft.name_keys, draft.inodes, draft.outcomes
    for kind, name, ino, at_ns, atime_ns, mtime_ns, ctime_ns, _, _, data, placed in files:
        if kind is not last:
            last, file, used = kind, kind.file, draft.used.setdefault(kind, [])
        if not first_ino <= ino < end_ino:
            sums.reserved = reserved_around(sums.txn, sums.context, ino)
            require(sums.reserved)
            first_ino, end_ino = sums.reserved.start, sums.reserved.stop
        atime_ns = at_ns if atime_ns is None else atime_ns
        mtime_ns = at_ns if mtime_ns is None else mtime_ns
        ctime_ns = at_ns if ctime_ns is None else ctime_ns
        if not (
            TIME_NS_MIN <= atime_ns <= TIME_NS_MAX
            and TIME_NS_MIN <= mtime_ns <= TIME_NS_MAX
            and TIME_NS_MIN <= ctime_ns <= TIME_NS_MAX
        ):
            raise UnusualError
        size_bytes = used_bytes = 0
        if data:
            size_bytes = used_bytes = len(data)
            if size_bytes > kind.inline_bytes_max:
                raise UnusualError
            draft.inline[keys.inline(ino)] = data
        for extent in placed:
            draft.placed.append(extent)
            draft.placed_in.append(ino)
            used_bytes += extent.length_bytes
            size_bytes = extent.offset_bytes + extent.length_bytes
            if not 0 <= used_bytes <= size_bytes <= FILE_SIZE_BYTES_MAX:  # or they might not be encodable
                raise UnusualError
        own = _encode((
            ino, file.mode, file.nlink, file.uid, file.gid, file.rdev, size_bytes, used_bytes, atime_ns, mtime_ns,
            ctime_ns if ctime_ns < at_ns else at_ns, at_ns,
        ))[1:]  # fmt: skip
        stored[keys.inode(ino)] = own.join(kind.row)
        outcomes.append(own.join(kind.outcome))
        name_keys.append(kind.name_prefix + name)
        used.append(used_bytes)
    return draft


def _write(sums: RunSums, draft: _Draft) -> None:
    context, progress, named, listed, last = sums.context, sums.progress, {}, {}, None
    has_name, made, name_keys = progress.has_name, progress.made, draft.name_keys
    encode_name, encode_listed = records.DENTRY.encode_values, records.LISTING.encode_values
    for at, (kind, name, ino, at_ns, _, _, _, directory_ns, claimed_ns, _, _) in enumerate(draft.files):
        if kind is not last:
            last, directory = kind, sums.directories[parent := kind.file.parent]
            has_name[parent] = True
        cookie = directory.inode.next_cookie + directory.created
        directory.created += 1
        directory.times_ns = directory_times(directory_ns, claimed_ns, directory.times_ns, at_ns, context)
        named[name_keys[at]] = encode_name((ino, _FILE, cookie))
        listed[keys.listing(parent, cookie)] = encode_listed(
            (name, ino, _FILE) if context.rules.listed_kinds else (name, ino)
        )
        has_name[ino], made[ino] = True, False
    linked = extents.first_rows(draft.placed_in, draft.placed) if draft.placed else {}
    sums.txn.write_through({**named, **listed, **draft.inodes, **draft.inline, **linked})
    for kind, used in draft.used.items():
        counted = sums.usage[kind.place]
        counted[0] += sum(used)
        counted[1] += len(used)
    if draft.inline:
        sums.inline_files += len(draft.inline)
        sums.inline_bytes += sum(map(len, draft.inline.values()))
    progress.outcomes += draft.outcomes
    progress.size_bytes += _bodies_bytes(draft.outcomes)
    progress.extents += len(draft.placed)
    if context.changes is not None:
        for file, row in zip(draft.files, draft.inodes.items(), strict=True):
            context.changes.created(replace(file[0].request, name=file[1]), records.INODE.decode(*row))


def _bodies_bytes(outcomes: Sequence[bytes]) -> int:
    return sum(map(len, outcomes)) - _BEFORE_BODY_BYTES * len(outcomes)
