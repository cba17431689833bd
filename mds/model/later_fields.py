"""The fields that requests and replies of operations have gained since cluster version 15. Pure.

Older nodes skip them in a request, whatever they hold, and record replies without them. All nodes must reach the same
rows, and the length of the replies decides how many steps of a command are applied. So this release does the same in
the log entries of older versions. For stored records, :class:`~shoalfs.mds.store.records.Codec` does it.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from shoalfs.base.method import Message
from shoalfs.base.versions import KEPT_SET_ID, MIRRORS
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import ChangeGrants
from shoalfs.mds.store.records import inode_values

# For each request, a version of the cluster, and the first field that it has gained with that.
_FIRST_LATER: Final[dict[type[Message], tuple[int, str]]] = {
    m.Unlink: (16, "stays_open"),
    m.Rmdir: (16, "removal"),
    m.DateDirectory: (16, "times_ns"),
    m.CountOpen: (16, "is_closed"),
    m.NoteReads: (16, "used"),
    m.PurgeTrash: (16, "entries"),
    m.RestoreTrash: (16, "deleted_ns"),
    m.RestoreOwn: (16, "deleted_ns"),
    ChangeGrants: (16, "urgency"),
    m.CommitInline: (KEPT_SET_ID.version, "keeps_set_id"),
    m.CommitExtents: (KEPT_SET_ID.version, "keeps_set_id"),
    m.Allocate: (KEPT_SET_ID.version, "keeps_set_id"),
    m.CloneRange: (KEPT_SET_ID.version, "keeps_set_id"),
    m.OpenSession: (MIRRORS.version, "is_copier"),
    m.CreateSnapshot: (MIRRORS.version, "mirror"),
}
_EARLIER_INODE_FIELDS: Final = m.Inode.__struct_fields__.index("counts_xattrs")
_encode: Final = msgspec.msgpack.Encoder().encode


@cache
def decoder_of(request: type[Message], cluster_version: int) -> Callable[[msgspec.Raw], Any]:
    """Return what decodes such a request. The fields that this version lacks get their defaults."""
    version, first = _FIRST_LATER.get(request, (0, ""))
    if cluster_version >= version:
        return msgspec.msgpack.Decoder(request).decode
    known = msgspec.structs.fields(request)[: request.__struct_fields__.index(first)]
    fields = [(one.name, one.type) if one.required else (one.name, one.type, one.default) for one in known]
    decode = msgspec.msgpack.Decoder(msgspec.defstruct(request.__name__, fields, array_like=True)).decode
    return lambda body: request(*astuple(decode(body)))


def encode_reply(reply: Message) -> bytes:
    """Encode the reply of an operation or a step. Its inodes have their later fields only if these are set."""
    return _encode(
        [
            field
            if type(field) is not m.Inode
            else inode_values(field)
            if field.counts_xattrs or field.watched_ns or field.reserved
            else astuple(field)[:_EARLIER_INODE_FIELDS]
            for field in astuple(reply)
        ]
    )
