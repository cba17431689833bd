"""SET_CHANGE_LOG, and what the leader proposes to keep the change log (`mds/leader/change_service.py`)."""

from itertools import islice

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Nothing
from shoalfs.mds.messages.change_log import (
    KEEP_BYTES_MIN,
    ROWS_TOGETHER_MAX,
    FinishWrites,
    LogState,
    Phase,
    SetChangeLog,
    TendChangeLog,
)
from shoalfs.mds.model.changes.names import load_state
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def set_change_log(txn: Txn, context: Context, request: SetChangeLog) -> Nothing:
    """Turn the change log on or off, or change how much it keeps. This may be repeated."""
    state = replace(load_state(txn), keep_s=request.keep_s, keep_bytes=request.keep_bytes)
    if request == SetChangeLog():
        state = replace(state, phase=Phase.OFF)
    elif request.keep_s <= 0 or request.keep_bytes < KEEP_BYTES_MIN:
        raise BadMessage(f"the change log keeps at least a second and {KEEP_BYTES_MIN} bytes")
    elif state.phase is Phase.OFF:
        context.check_growth()
        state = replace(state, phase=Phase.INDEXING, index_from=b"")
    records.CHANGE_LOG.store(txn, keys.CHANGE_LOG, state)
    return Nothing()


def tend_change_log(txn: Txn, context: Context, request: TendChangeLog) -> Nothing:
    """The leader has one of these in flight at a time, so no row is dropped twice. It need not be readable."""
    state = load_state(txn)
    if not request.dropped and state.phase is Phase.INDEXING:
        state = _index_names(txn, context, state)
    for key in request.dropped:
        if key[:1] == b"c" and len(key) == len(keys.changes(0, 0)):
            kept_after = max(state.kept_after, min(keys.first_field(key), state.last))
            state = replace(state, kept_after=kept_after, size_bytes=max(0, state.size_bytes - keys.second_field(key)))
            txn.write_many({key: None})
        elif key[:1] in (b"p", b"w") and state.phase is Phase.OFF:
            txn.write_many({key: None})
    records.CHANGE_LOG.store(txn, keys.CHANGE_LOG, state)
    return Nothing()


def _index_names(txn: Txn, context: Context, state: LogState) -> LogState:
    context.check_growth()
    first, end = keys.all_of(b"D")
    rows = list(islice(txn.range(state.index_from or first, end), ROWS_TOGETHER_MAX))
    for key, value in rows:
        ino = records.DENTRY.decode(key, value).ino
        if 0 < ino <= keys.U64_MAX:
            txn.put(keys.name_index(ino, InodeId(keys.first_field(key)), keys.name_of(key)), b"")
    if len(rows) == ROWS_TOGETHER_MAX:
        return replace(state, index_from=rows[-1][0] + b"\0")
    begin = max(state.last + 1, context.now_ns)
    return replace(state, phase=Phase.ON, kept_after=begin, last=begin, index_from=b"")


def finish_writes(txn: Txn, context: Context, request: FinishWrites) -> Nothing:
    if not all(0 <= number <= keys.U64_MAX for number in (request.session, *request.inos)):
        raise BadMessage("the number of a session or an inode is out of range")
    for ino in request.inos:
        key = keys.unfinished(request.session, ino)
        write = records.UNFINISHED.load(txn, key)
        if write is not None and write.at_ns <= request.until_ns:
            txn.delete(key)
            if context.changes is not None and (file := records.INODE.load(txn, keys.inode(ino))) is not None:
                context.changes.finished(file, write)
    return Nothing()
