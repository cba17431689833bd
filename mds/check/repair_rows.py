"""Repairs of rows that belong to no single inode: chunks, garbage, sessions, counters. Pure."""

from shoalfs.base.ids import ChunkId, SessionId
from shoalfs.mds.check.repair_view import Change, View, gone, unrepaired
from shoalfs.mds.messages import Finding
from shoalfs.mds.store import keys, records


def chunk_use(view: View, finding: Finding) -> Change:
    """Count the extents again. Without any, remove the chunk's record: the leader finds unreferenced chunks in the
    inventories."""
    chunk = ChunkId(keys.first_field(finding.key))
    extents = view.extents(chunk)
    if not extents:
        change = Change(f"remove the reference count of chunk {chunk:016x}")
        view.drop(change, keys.chunk_use(chunk))
        return change
    kinds = {(e.chunk_bytes, e.chunk_hash, e.fragments) for e in extents}
    if len(kinds) > 1:
        return unrepaired("its extents have several lengths or hashes: restore the files from copies")
    change = Change(f"record that {len(extents)} extents use chunk {chunk:016x}, with their length and hash")
    view.put(change, keys.chunk_use(chunk), records.CHUNK_USE.encode(records.ChunkUse(len(extents), *kinds.pop())))
    return change


def used_garbage(view: View, finding: Finding) -> Change:
    """A chunk that is in use must not be deleted: remove both rows of the garbage."""
    chunk = ChunkId(keys.first_field(finding.key))
    row = records.GARBAGE.load(view.txn, keys.garbage(chunk))
    if row is None or not view.extents(chunk):
        return gone()
    change = Change(f"remove chunk {chunk:016x} from the garbage: it is in use")
    view.drop(change, keys.garbage(chunk))
    view.drop(change, keys.garbage_by_time(row.since_ns, chunk))
    return change


def garbage(view: View, finding: Finding) -> Change:
    """``Z`` without ``z``: add its row by time. ``z`` without ``Z``, or with another time: remove it."""
    if finding.key[:1] == b"Z":
        chunk = ChunkId(keys.first_field(finding.key))
        row = records.GARBAGE.load(view.txn, finding.key)
        if row is None:
            return gone()
        text = f"queue chunk {chunk:016x} for deletion"
        return _beside(view, finding.key, text, keys.garbage_by_time(row.since_ns, chunk))
    change = Change(f"remove chunk {keys.second_field(finding.key):016x} from the deletion queue")
    view.drop(change, finding.key)
    return change if change.is_repair else gone()


def nonce(view: View, finding: Finding) -> Change:
    session = SessionId(keys.first_field(finding.key))
    row = records.SESSION.load(view.txn, finding.key)
    if row is None:
        return gone()
    text = f"restore the nonce entry of session {session}"
    return _beside(view, finding.key, text, keys.nonce(row.nonce), session.to_bytes(8, "big"))


def chunk_range(view: View, finding: Finding) -> Change:
    row = records.RANGE.load(view.txn, finding.key)
    if row is None:
        return gone()
    first = keys.first_field(finding.key)
    if view.txn.get(keys.session(row.session)) is None:
        change = Change(f"remove range {first}: its session {row.session} has ended")
        view.drop(change, finding.key)
        return change
    text = f"link range {first} to its session {row.session}, so that it ends with it"
    return _beside(view, finding.key, text, keys.chunk_range_of(row.session, first))


def _beside(view: View, seen: bytes, text: str, key: bytes, value: bytes = b"") -> Change:
    """Add the row that has to exist together with ``seen``."""
    change = Change(text)
    view.see(change, seen)
    view.put(change, key, value)
    return change


def counter(view: View, finding: Finding) -> Change:
    """``key`` is the counter's name. The repair adds the difference, so it is right while operations go on counting."""
    if not finding.key:
        return unrepaired("the counters are missing, and nothing can be changed without them: load a dump")
    name = finding.key.decode("ascii", "replace")
    should = view.counted().get(name)
    counters = records.COUNTERS.require(view.txn, keys.COUNTERS)
    if should is None:
        return unrepaired("this counter is not known")
    is_highest = name.startswith("next_")
    delta = should - getattr(counters, name)
    if delta == 0 or (is_highest and delta < 0):
        return gone()
    return Change(f"correct {name} by {delta:+d}", counters={name: delta})
