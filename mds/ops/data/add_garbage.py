"""ADD_GARBAGE: record unreferenced chunks on chunkservers as garbage.

Chunks that a file uses, or that a session may still commit, are left out.
"""

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import ChunkId, chunk_sequence
from shoalfs.base.limits import CHUNK_LIST_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import ChunkList
from shoalfs.mds.model import extents
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.chunk_ranges import reserved_by
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def add_garbage(txn: Txn, context: Context, request: ChunkList) -> Nothing:
    """Record as garbage those of the chunks that nothing refers to.

    They count as removed: after a restore of the metadata, they may be all that is left of newer files.
    """
    check_list(request)
    stray = [chunk for chunk in dict.fromkeys(request.chunks) if is_stray(txn, chunk)]
    extents.add_garbage(txn, stray, context.now_ns, removed=True)
    return Nothing()


def check_list(request: ChunkList, count_max: int = CHUNK_LIST_MAX) -> None:
    if len(request.chunks) > count_max:
        raise BadMessage(f"a list has at most {count_max} chunks")
    if any(not 0 < chunk <= keys.U64_MAX for chunk in request.chunks):
        raise BadMessage("the list has a number that is no chunk")


def is_stray(txn: ReadTxn, chunk: ChunkId) -> bool:
    """Whether no extent uses the chunk, it is not garbage yet, and no live session may commit it. A chunk whose number
    was never reserved does not count: it is newer than restored metadata, or of another cluster."""
    if txn.get(keys.chunk_use(chunk)) is not None or txn.get(keys.garbage(chunk)) is not None:
        return False
    if chunk_sequence(chunk) >= inodes.load_counters(txn).next_sequence:
        return False
    return reserved_by(txn, chunk) is None
