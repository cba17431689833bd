"""Which inodes use a pool: requested page by page, before a pool is removed. Pure."""

from itertools import islice
from typing import Final

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import ListPoolUsers, PoolUsers
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_PAGE: Final = 10_000  # inodes in one page: some tens of milliseconds


def pool_users(txn: ReadTxn, request: ListPoolUsers) -> PoolUsers:
    """Orphans and inodes in the trash count, too, because their chunks are in the pool. Raises BadMessage, and
    DamagedRecord, because an inode that cannot be read may use the pool."""
    if not 0 <= request.after_ino < keys.U64_MAX:
        raise BadMessage(f"{request.after_ino} is no inode")
    rows = txn.range(keys.inode(InodeId(request.after_ino + 1)), keys.all_of(b"I")[1])
    page = [records.INODE.decode(key, value) for key, value in islice(rows, _PAGE)]
    users = [inode for inode in page if inode.pool == request.pool and (inode.is_dir or inode.is_file)]
    directories = sum(inode.is_dir for inode in users)
    return PoolUsers(
        len(users) - directories,
        directories,
        users[0].ino if users else InodeId(0),
        page[-1].ino if len(page) == _PAGE else InodeId(0),
    )
