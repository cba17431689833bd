"""Repairs of the rows that account for files: chunks, garbage, sessions, counters, usage and quotas. Pure."""

from collections import Counter

from shoalfs.base.ids import ChunkId, InodeId, SessionId
from shoalfs.base.limits import COMMAND_ITEMS_MAX
from shoalfs.mds.check.repair_view import Change, View, gone, unrepaired
from shoalfs.mds.messages import Account, AccountKind, Finding, Snapshot, SnapshotState, Usage
from shoalfs.mds.model import usage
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
    use = records.ChunkUse(len(extents), *kinds.pop(), view.kept[chunk])
    view.put(change, keys.chunk_use(chunk), records.CHUNK_USE.encode(use))
    return change


def kept_row(view: View, finding: Finding) -> Change:
    """Repair the index of a kept row.

    ``b`` without ``B``: add that. ``B`` without ``b``: remove it. A label without its snapshot gets a removed one, so
    that the leader hands its rows on to older snapshots, or drops them.
    """
    key = finding.key
    if key[:1] == b"b" and len(key) > 18 and view.txn.get(key) is not None:
        by_label = keys.kept_by_label(keys.label_of(key), keys.kept_key(key))
        return _beside(view, key, "record which snapshot keeps the row", by_label)
    if key[:1] == b"B" and len(key) > 17:
        change = Change("remove the record of a kept row that does not exist")
        view.see(change, row := keys.kept(keys.name_of(key), keys.first_field(key)))
        view.drop(change, key)
        return change if change.is_repair and change.seen[row] is None else gone()
    if key[:1] != b"Y" or len(key) != 9 or view.txn.get(key) is not None:
        return gone()
    change = Change(f"release the rows of snapshot {keys.first_field(key)}, whose record is lost")
    lost = Snapshot(keys.first_field(key), "", InodeId(0), b"", 0, 0, 0, SnapshotState.REMOVED)
    view.put(change, key, records.SNAPSHOT.encode(lost))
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
    """Repair the index of garbage.

    ``Z`` without ``z``: add its row by time. ``z`` without ``Z``, or with another time: remove it.
    """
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
    """Repair a counter.

    ``key`` is the counter's name. The repair adds the difference, so it is right while operations go on counting.
    """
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


def links(view: View, finding: Finding) -> Change:
    """Make the file's parent and its rows ``H`` those of its names."""
    inode = view.inode(finding.ino)
    if inode is None or inode.is_dir or not (names := Counter(name.parent for name in view.names(inode.ino))):
        return gone()
    change = view.set_inode(f"count it in the usage of directory {min(names)}", inode, parent=min(names), is_held=False)
    wanted = {keys.links(inode.ino, ino): count for ino, count in names.items() if names.total() > 1}
    found = dict(view.txn.range(*keys.under(b"H", inode.ino)))
    rows = {key: records.LINKS.encode(records.Links(count)) for key, count in wanted.items()}
    wrong = [key for key in found | rows if found.get(key) != rows.get(key)]
    for key in wrong[:COMMAND_ITEMS_MAX]:  # the next round goes on
        if key in rows:
            view.put(change, key, rows[key])
        else:
            view.drop(change, key)
    return change


def held(view: View, finding: Finding) -> Change:
    """The leader then stops counting the file, once it is closed. It also removes a row ``h`` that is superfluous."""
    inode = view.inode(finding.ino)
    if inode is None or not inode.counts_until_close:
        return gone()
    return _beside(view, keys.inode(inode.ino), "list it as a removed file that is open", keys.held(inode.ino))


def sums(view: View, finding: Finding) -> Change:
    """Adds the difference (`mds/check/usage.py`)."""
    if (account := _account(finding, b"V")) is None:
        return gone()
    size_bytes, files, directories = view.usage(finding.key)
    said = usage.load(view.txn, finding.key)
    more = Usage(size_bytes - said.size_bytes, files - said.files, directories - said.directories)
    if more == usage.NOTHING:
        return gone()
    text = f"{more.size_bytes:+d} bytes, {more.files:+d} files, {more.directories:+d} directories"
    return Change(f"correct the usage of {usage.named(finding.key)} by {text}", usage=[(account, more)])


def quota(view: View, finding: Finding) -> Change:
    account = _account(finding, b"W")
    found = None if account is None else records.QUOTA.load(view.txn, finding.key)
    if account is None or found is None:
        return gone()
    inode = view.inode(InodeId(account.id))
    if account.kind is AccountKind.DIRECTORY and (inode is None or not inode.is_dir):
        change = Change(f"remove the quota of {usage.named(finding.key)}, which does not exist")
        view.drop(change, finding.key)
        return change
    key = keys.usage(account.kind, account.id)
    if usage.brought_up(found, usage.load(view.txn, key), 0) is found:
        return gone()
    return Change(f"make the grace period of {usage.named(key)} match its usage", usage=[(account, usage.NOTHING)])


def _account(finding: Finding, prefix: bytes) -> Account | None:
    """Return the account that a finding's key names, or None if it is no account's key with this prefix."""
    key = finding.key
    if len(key) != len(usage.of_directory(0)) or key[:1] != prefix or key[1] not in tuple(AccountKind):
        return None
    kind, number = keys.account_of(key)
    return Account(AccountKind(kind), number)
