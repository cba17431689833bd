"""Applies the entries of a stopped node's journal that its store lacks. This also runs with older releases.

As a program it is :func:`_apply_logs`, in the folder that its argument names.
"""

import hashlib
import sys
from contextlib import closing
from pathlib import Path

import msgspec

from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.raft.journal import Journal, read_owner
from shoalfs.mds.raft.messages import payload_of
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.version import __version__


def replay(node: Path) -> dict:
    """Returns the number of these entries, and digests of their error codes and of each table of the store."""
    owner = read_owner(node / "log")
    with (
        closing(LmdbStore.open(str(node / "store"))) as store,
        closing(Journal(node / "log", owner.cluster_id, owner.node)) as journal,
    ):
        machine = Machine(store, OnDamage.STOP)
        unapplied = [entry for entry in journal.entries if entry[1] > machine.applied_index]
        entries = [(index, term, payload_of(one)) for one, index, term in unapplied]
        applied = machine.apply(entries)
        found = {"codes": [one.code for outcomes in applied for one in outcomes]}
        with store.read() as txn:
            for key, value in txn.range(b"\0", b"\xff"):
                if key != b"Mmembers":  # a test moves them
                    found.setdefault(key[:1].decode(), []).append((key, value))
    digests = {table: hashlib.sha256(repr(rows).encode()).hexdigest()[:16] for table, rows in found.items()}
    return {"entries": len(applied), **digests}


def _apply_logs(folder: Path) -> None:
    """Read pairs of rows and the entries that follow them, and write this release's name and the rows after each."""
    found = []
    for number, (rows, entries) in enumerate(msgspec.msgpack.decode(sys.stdin.buffer.read())):
        with closing(LmdbStore.open(str(folder / str(number)))) as store:
            with store.write() as txn:
                txn.write_many(rows)
            machine = Machine(store, OnDamage.STOP)
            for entry in entries:
                machine.apply([(machine.applied_index + 1, 1, entry)])
            with store.read() as txn:
                found.append(dict(txn.range(b"\0", b"\xff")))
    sys.stdout.buffer.write(msgspec.msgpack.encode((__version__, found)))


if __name__ == "__main__":
    _apply_logs(Path(sys.argv[1]))
