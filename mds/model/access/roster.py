"""The roster in the store: attributes of the root directory (mds/messages/roster.py). Pure."""

from typing import Any

import msgspec

from shoalfs.mds.messages.roster import KINDS, ROSTER_PREFIX, Machine, Revocation, Roster, Token
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.base.errors import DamagedRecord
from shoalfs.transport.base.ids import ROOT_INODE


def load(txn: ReadTxn, now_s: int) -> Roster:
    """Raises DamagedRecord."""
    return Roster(now_s, records_of(txn, Token), records_of(txn, Machine), records_of(txn, Revocation))


def records_of(txn: ReadTxn, kind: Any) -> dict[str, Any]:
    """By their ids. Raises DamagedRecord."""
    first = keys.xattr(ROOT_INODE, ROSTER_PREFIX + KINDS[kind])
    found = {}
    for key, value in txn.range(first, first + b"\xff"):
        try:
            found[key.removeprefix(first).decode()] = msgspec.msgpack.decode(value, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise DamagedRecord(f"the record {keys.name_of(key)!r} of the roster does not decode", key) from error
    return found
