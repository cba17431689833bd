"""Which inodes the reply of an operation has. Pure.

The leader checks each reply before it is sent. So only the beginning of its stored form is decoded.
"""

from typing import Final

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages import Renamed, Stepped
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.ops.write_set import COLLECTORS


class InodePrefix(Message, frozen=True):
    """The beginning of an inode record."""

    ino: InodeId
    mode: int
    nlink: int


class _One(Message, frozen=True):
    """The beginning of every reply that has one inode."""

    inode: InodePrefix


class _Two(Message, frozen=True):
    """The beginning of a reply to RENAME."""

    moved: InodePrefix
    other: InodePrefix | None


_decode_one: Final = msgspec.msgpack.Decoder(_One).decode
_decode_two: Final = msgspec.msgpack.Decoder(_Two).decode


def _one(reply: msgspec.Raw) -> tuple[InodePrefix, ...]:
    return (_decode_one(reply).inode,)


def _two(reply: msgspec.Raw) -> tuple[InodePrefix, ...]:
    """A reply to RENAME has the inode that was moved, and the one that had the new name."""
    renamed = _decode_two(reply)
    return (renamed.moved,) if renamed.other is None else (renamed.moved, renamed.other)


_DECODERS: Final = {
    int(op): _two if row.reply is Renamed else _one
    for op, row in OPERATIONS.items()
    if row.request in COLLECTORS and row.reply is not Stepped
}


def inodes_in_reply(op: int, reply: msgspec.Raw) -> tuple[InodePrefix, ...]:
    """The inodes in the reply of an operation that succeeded."""
    decode = _DECODERS.get(op)
    return () if decode is None else decode(reply)
