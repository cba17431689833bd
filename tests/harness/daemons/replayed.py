"""Applies the entries of a stopped node's journal that its store lacks. This also runs with older releases."""

import hashlib
from contextlib import closing
from pathlib import Path

from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.raft.journal import Journal, read_owner
from shoalfs.mds.raft.messages import payload_of
from shoalfs.mds.store.lmdb_store import LmdbStore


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
