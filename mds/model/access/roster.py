"""The roster in the store: attributes of the root directory (mds/messages/roster.py). Pure."""

from typing import Any, Final

import msgspec

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.filesystems import Filesystem
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import KIB
from shoalfs.mds.messages.roster import KINDS, ROSTER_PREFIX, Machine, Revocation, Roster, Token
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import ReadTxn

ROSTER_BYTES_MAX: Final = 512 * KIB  # about 5,000 machines. As much again is kept for revocations


def room_bytes(name: bytes) -> int | None:
    """How large the roster may be with a record of this name; None if the attribute is not of the roster."""
    if not name.startswith(ROSTER_PREFIX):
        return None
    return ROSTER_BYTES_MAX * (2 if name.startswith(ROSTER_PREFIX + KINDS[Revocation]) else 1)


def size_bytes(txn: ReadTxn) -> int:
    """Return the roster's share of the root's ``xattr_bytes``."""
    first = keys.xattr(ROOT_INODE, ROSTER_PREFIX)
    behind = first[:-1] + bytes([first[-1] + 1])
    return sum(len(keys.name_of(key)) + len(value) for key, value in txn.range(first, behind))


def load(txn: ReadTxn, now_s: int) -> Roster:
    """Load the whole roster. Raises DamagedRecord."""
    return Roster(now_s, *(records_of(txn, kind) for kind in (Token, Machine, Revocation, Filesystem)))


def records_of(txn: ReadTxn, kind: Any) -> dict[str, Any]:
    """Load the records of one kind, by their ids. Raises DamagedRecord."""
    first = keys.xattr(ROOT_INODE, ROSTER_PREFIX + KINDS[kind])
    found = {}
    for key, value in txn.range(first, first + b"\xff"):
        try:
            found[key.removeprefix(first).decode()] = msgspec.msgpack.decode(value, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise DamagedRecord(f"the record {keys.name_of(key)!r} of the roster does not decode", key) from error
    return found
