"""The fields that requests and replies of operations have gained since the oldest release of a group. Pure.

Its nodes skip them in a request, whatever they hold, and record replies without them. All nodes must reach the same
rows, and the length of the replies decides how many steps of a command are applied. So until the cluster has their
features, this release does the same. For stored records, :class:`~shoalfs.mds.store.records.Codec` does it.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import ChangeGrants
from shoalfs.mds.store.records import inode_values

_VERSION: Final = 16
# The first field that each request has gained with that version of the cluster.
_FIRST_LATER: Final[dict[type[Message], str]] = {
    m.Unlink: "stays_open",
    m.Rmdir: "removal",
    m.DateDirectory: "times_ns",
    m.CountOpen: "is_closed",
    m.NoteReads: "used",
    m.PurgeTrash: "entries",
    m.RestoreTrash: "deleted_ns",
    m.RestoreOwn: "deleted_ns",
    ChangeGrants: "urgency",
}
_EARLIER_INODE_FIELDS: Final = m.Inode.__struct_fields__.index("counts_xattrs")
_encode: Final = msgspec.msgpack.Encoder().encode


@cache
def decoder_of(request: type[Message], cluster_version: int) -> Callable[[msgspec.Raw], Any]:
    """Return what decodes such a request. The fields that this version lacks get their defaults."""
    if cluster_version >= _VERSION or request not in _FIRST_LATER:
        return msgspec.msgpack.Decoder(request).decode
    known = msgspec.structs.fields(request)[: request.__struct_fields__.index(_FIRST_LATER[request])]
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
