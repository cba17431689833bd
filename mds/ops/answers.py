"""Which inodes the reply of an operation has. Pure.

The leader checks each reply before it is sent. So only the beginning of its stored form is decoded.
"""

from typing import Final

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages import Renamed, Stepped
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.ops.write_set import nothing


class Told(Message, frozen=True):
    """The beginning of an inode record."""

    ino: InodeId
    mode: int
    nlink: int


class _One(Message, frozen=True):
    """The beginning of every reply that has one inode."""

    inode: Told


class _Two(Message, frozen=True):
    """The beginning of a reply to RENAME."""

    moved: Told
    other: Told | None


_decode_one: Final = msgspec.msgpack.Decoder(_One).decode
_decode_two: Final = msgspec.msgpack.Decoder(_Two).decode


def _one(reply: msgspec.Raw) -> tuple[Told, ...]:
    return (_decode_one(reply).inode,)


def _two(reply: msgspec.Raw) -> tuple[Told, ...]:
    """A reply to RENAME has the inode that was moved, and the one that had the new name."""
    renamed = _decode_two(reply)
    return (renamed.moved,) if renamed.other is None else (renamed.moved, renamed.other)


_TELLS: Final = {
    int(op): _two if row.reply is Renamed else _one
    for op, row in OPERATIONS.items()
    if row.touches is not nothing and row.reply is not Stepped
}


def told_by(op: int, reply: msgspec.Raw) -> tuple[Told, ...]:
    """The inodes in the reply of an operation that succeeded."""
    tells = _TELLS.get(op)
    return () if tells is None else tells(reply)
