"""The **kinds** of new files in runs (`mds/ops/namespace/create_run.py`). Pure.

Files of one kind differ only in their numbers, sizes and times, which lie at the beginning of an inode. So one file of
each kind is made by :func:`new_file` and encoded by the usual codecs, and the others get its remaining bytes.
"""

import stat
from functools import lru_cache
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from shoalfs.base.ids import ChunkId, InodeId, PoolId
from shoalfs.base.limits import CREATE_EXTENTS_MAX, INLINE_BYTES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import group_in
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES, blank_file, new_file
from shoalfs.mds.model import usage
from shoalfs.mds.model.later_fields import encode_reply
from shoalfs.mds.ops.namespace.create import check_request
from shoalfs.mds.store import keys, records

_KINDS_KEPT: Final = 256
_GROUPS_KEPT: Final = 256  # of a creator; only the size of a command limits them
_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_OWN_FIELDS: Final = m.Inode.__struct_fields__.index("btime_ns") + 1  # few enough for an array header of one byte
_SOME_EXTENT: Final = m.Extent(0, 0, ChunkId(0), 0, 0, b"")

Traits = tuple[InodeId, m.Credentials, int, int, int | None, int | None, int | None, bool, bool, bool, bool, int]
"""All that the requests of a kind have in common. The first two are their directory and their creator."""


class Kind(msgspec.Struct, frozen=True, eq=False, gc=False):
    request: m.Create  # of a file without a name
    file: m.Inode
    name_prefix: bytes  # of the keys of names in the directory
    inline_bytes_max: int
    row: tuple[bytes, bytes]  # what stands before and behind a file's own fields
    outcome: tuple[bytes, bytes]
    place: usage.Attribution
    places: frozenset[usage.Attribution]  # CREATE counts a file for its creator, and then for the owner it was given


def created(file: m.Inode) -> m.Outcome:
    """The outcome of a step that has created the file."""
    return m.Outcome(0, "", msgspec.Raw(encode_reply(m.Created(file, True))))


def traits_of(request: m.Create) -> Traits:
    given = request.attributes or NO_ATTRIBUTES
    return (
        request.parent, request.who, request.mode, request.umask, given.mode, given.uid, given.gid, given.is_closed,
        bool(given.size_bytes), None is given.atime_ns is given.mtime_ns, bool(request.data), len(request.extents),
    )  # fmt: skip


def kind_of(traits: Traits, parent: m.Inode, pool: PoolId) -> Kind | None:
    """None: such files are not for a run. Raises as :func:`check_request`, but the caller checks numbers and times."""
    _, who, mode, _, _, _, _, _, has_hole, _, _, extents = traits
    if mode & _SET_ID or has_hole or extents > CREATE_EXTENTS_MAX:
        return None
    lasting = replace(parent, size_bytes=0, mtime_ns=0, ctime_ns=0, version=0, data_version=0, next_cookie=0)
    return (_kept_kind if len(who.groups) <= _GROUPS_KEPT else _new_kind)(traits, lasting, pool)


def _new_kind(traits: Traits, parent: m.Inode, pool: PoolId) -> Kind:
    _, who, mode, umask, given_mode, uid, gid, is_closed, _, is_undated, has_data, extents = traits
    given = m.NewAttributes(given_mode, uid, gid, None if is_undated else 0, is_closed=is_closed)
    contents = bytes(has_data), (_SOME_EXTENT,) * extents, ()
    check_request(request := m.Create(who, parent.ino, b"", mode, True, umask, InodeId(1), *contents, given))
    # Contents count as one change of the inode, and attributes besides the ctime as another.
    version = 1 + (has_data or extents > 0) + ((given_mode, uid, gid, is_undated) != (None, None, None, True))
    file = new_file(blank_file(parent, pool), parent, request, 0, 0, version)
    if extents:
        file = replace(file, extents=extents, storage=m.Storage.EXTENTS)
    own, place = msgspec.msgpack.encode(astuple(file)[:_OWN_FIELDS])[1:], (parent.ino, file.uid, file.gid)
    return Kind(
        request,
        file,
        keys.dentry(parent.ino, b""),
        min(parent.inline_bytes_max, INLINE_BYTES_MAX),
        records.INODE.encode(file).partition(own)[::2],
        msgspec.msgpack.encode(created(file)).partition(own)[::2],
        place,
        frozenset({place, (parent.ino, who.uid, group_in(parent, who))}),
    )


_kept_kind: Final = lru_cache(_KINDS_KEPT)(_new_kind)
