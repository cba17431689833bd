"""Reservation: how many bytes this client may accept before their commit, because no limit can refuse them then.

A write that it does not cover waits for its own commit, and returns the error.

* **A pool.** Each target keeps a reserve that only promised bytes may use. Half of it is divided among the sessions
  that write; the rest is for extra shares, new sessions and uneven placement. A share bounds all uncommitted bytes
  of its client. It ends when the leader reports the pool as full, or when a chunk has found no room, until one has.
  Nor is there one while the pool lacks servers: the close of accepted bytes would hold up all later changes.
* **The metadata store.** Nothing is covered while the leader reports it as full. It takes what was accepted before.
* **A quota.** A file gets a **credit** from the leader: the room in its accounts, up to QUOTA_CREDIT_BYTES. The bytes
  of all files count against it, so one client never exceeds a quota in this way. Several may, by an overdraft that the
  leader accepts (`mds/model/quota.py`). Where the room is ample, the file gets a **large credit** besides. That lasts
  a few seconds, which keeps overdrafts small; bytes that it has covered are accepted however late they come. A credit
  of its accounts (`fs/data/account_credits.py`) serves in the same way, and takes no request for the file.
* **The number of extents**, of a file that is near its limit.

Room that fallocate has promised without a request counts in the share of a pool, until the leader knows of it or its
file is closed. It is so little that no quota needs more of an overdraft for it.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final

from shoalfs.base.ids import InodeId, PoolId
from shoalfs.base.limits import (
    DIRTY_RUN_COST_BYTES,
    EXTENTS_PER_FILE_MAX,
    LARGE_CREDIT_BYTES_MAX,
    MIB,
    QUOTA_CREDIT_BYTES,
    reserve_bytes,
)
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.data.account_credits import AccountCredits, Asked, TimedCredit
from shoalfs.fs.data.dirty_throttle import DirtyThrottle
from shoalfs.fs.data.pool_share import PoolShare
from shoalfs.mds import messages as m

_ALL: Final = 1 << 62
_ALLOCATED_BYTES_MAX: Final = 8 * MIB


class Reservation:
    """How many bytes this client may accept before their commit.

    ``aside_bytes``: the part that the native extension may use. ``changes``: how often files' credits ended.
    """

    def __init__(self, metadata: Metadata, budget: DirtyThrottle, has_servers: Callable[[PoolId], bool]) -> None:
        self._has_servers = has_servers
        self.aside_bytes = self.changes = 0
        self._metadata = metadata
        self._budget = budget
        self.share: Final = PoolShare(budget, metadata.renew_soon)
        self._refused: set[PoolId] = set()
        self._reserves: dict[PoolId, int] = {}  # in bytes of files, for the map of ``_epoch``
        self._epoch = -1
        self._credits: dict[InodeId, int] = {}  # of open files: up to which count of all accepted bytes each lasts
        self._large: dict[InodeId, TimedCredit] = {}
        self.accounts: Final = AccountCredits(budget)
        self.allocated: Final[dict[InodeId, int]] = {}  # what the leader may not know of, by open file
        self._allocated_bytes = 0

    def covers(self, inode: m.Inode, end_bytes: int, size_bytes: int, *, is_new: bool) -> bool:
        """Whether a write of this size may be accepted, after which the file has ``end_bytes``. ``is_new``: the lease
        of its directory covers the quotas for it."""
        fits_inode = _fits_inode(inode, end_bytes)
        if fits_inode and (is_new or not self._metadata.room.has_quotas):
            return not self._metadata.room.is_store_full
        return size_bytes <= self.room_bytes(inode, needs_pool=not fits_inode, needs_credit=not is_new)

    def can_store(self, inode: m.Inode, size_bytes: int) -> bool:
        """Whether the file can be committed with this size, without waiting for servers that are known to be away."""
        return _fits_inode(inode, size_bytes) or self._has_servers(inode.pool)

    def room_bytes(self, inode: m.Inode, *, needs_pool: bool = True, needs_credit: bool = True) -> int:
        """How many more bytes may be accepted for the file."""
        used_bytes = self._budget.used_bytes
        # Each run of written bytes may split an extent, and so add two. That matters only in the last million.
        left = EXTENTS_PER_FILE_MAX - inode.extents
        room_bytes = _ALL if 4 * left > EXTENTS_PER_FILE_MAX else left // 2 * DIRTY_RUN_COST_BYTES - used_bytes
        if needs_pool:
            taken_bytes = used_bytes + self.aside_bytes + self._allocated_bytes
            room_bytes = min(room_bytes, self._share_bytes(inode.pool) - taken_bytes)
        if needs_credit:
            room_bytes = min(room_bytes, self.credit_bytes(inode.ino))
        return 0 if self._metadata.room.is_store_full else max(0, room_bytes)

    def limit_bytes(self, inode: m.Inode) -> int:
        """Return the amount of uncommitted bytes, of all files, at which writes to this one wait for their commits."""
        credit_bytes = max(QUOTA_CREDIT_BYTES, self._large[inode.ino].size_bytes if inode.ino in self._large else 0)
        return min(self._share_bytes(inode.pool), credit_bytes if self._metadata.room.has_quotas else _ALL)

    def spare_bytes(self, pools: Collection[PoolId]) -> int:
        """How many more bytes of new files all these pools have room for."""
        if not pools or self._metadata.room.is_store_full or not self.may_allocate:
            return 0
        return max(0, min(map(self._share_bytes, pools)) - self._budget.used_bytes - self._allocated_bytes)

    def _share_bytes(self, pool: PoolId) -> int:
        room, map_ = self._metadata.room, self._metadata.map
        if pool in self._refused or pool in room.full_pools or not self._has_servers(pool):
            return 0
        if not room.sharers:
            return _ALL
        if self._epoch != map_.epoch:
            self._epoch, self._reserves = map_.epoch, {one.id: _reserve_bytes(map_, one) for one in map_.pools}
        return self.share.size_bytes(room, pool, self._reserves.get(pool, 0) // 2)

    def report_extra(self) -> tuple[int, int]:
        """Return, for a renewal, the extra share that this client wants, and the one that it holds."""
        return self.share.report(self._metadata.room, self._budget.used_bytes + self.aside_bytes)

    def refused(self, pool: PoolId) -> None:
        """A chunk has found no room outside of the reserves."""
        self._refused.add(pool)
        self._metadata.limit_buffers()

    def stored(self, pool: PoolId) -> None:
        """A chunk has found room outside of the reserves."""
        self._refused.discard(pool)

    # --- fallocate ---------------------------------------------------------------------------------------------------

    @property
    def may_allocate(self) -> bool:
        """Whether a further fallocate may return without a request, if a write of its size may."""
        return self._allocated_bytes < _ALLOCATED_BYTES_MAX

    def allocate(self, ino: InodeId, size_bytes: int) -> None:
        self._allocated_bytes += size_bytes - self.allocated.get(ino, 0)
        self.allocated[ino] = size_bytes

    def end_allocation(self, ino: InodeId) -> None:
        self._allocated_bytes -= self.allocated.pop(ino, 0)

    # --- quotas ------------------------------------------------------------------------------------------------------

    def credit_bytes(self, ino: InodeId) -> int:
        """What is left of the file's credit."""
        if not self._metadata.room.has_quotas:  # the first one may be set before the commit
            return self.accounts.overdraft_bytes if self.accounts.has_moves else _ALL
        if (large := self._large.get(ino)) is not None and large.is_live:
            return self.accounts.left_bytes(large)
        return self._credits.get(ino, 0) - self._budget.drained_bytes - self._budget.used_bytes

    def grant(self, ino: InodeId, reply: m.WriteLeased, asked: Asked, streams: Mapping[InodeId, int]) -> None:
        """Record the file's new quota credit.

        ``streams`` (uncommitted bytes by file) are from the time of the request. Streams with large credits do not use
        up an ordinary one, or each write to a log beside a checkpoint would wait.
        """
        limit_bytes = QUOTA_CREDIT_BYTES
        if reply.large_credit_bytes:
            self._large[ino] = asked.granted(m.Credit(reply.large_credit_bytes))
        else:
            self._large.pop(ino, None)
            limit_bytes += min(sum(streams[one] for one in streams if one in self._large), LARGE_CREDIT_BYTES_MAX)
        room_bytes = _ALL if reply.room_bytes is None else reply.room_bytes
        self._credits[ino] = asked.drained_bytes + min(limit_bytes, room_bytes)

    def lend(self, ino: InodeId, credit: TimedCredit) -> None:
        """Let the file use a credit of its accounts, as if it were its large one."""
        self._large[ino] = credit

    def end_credits(self, ino: InodeId | None = None) -> None:
        """End the quota credits of a closed file; with None those of all files, because a quota was set."""
        if ino is None:
            self._credits.clear()
            self.accounts_changed()
        else:
            self._credits.pop(ino, None)
            self._large.pop(ino, None)

    def moved(self, ino: InodeId) -> None:
        """The file counts in other accounts now, so its own credits end, and one that is on its way."""
        self.changes += 1
        self.end_credits(ino)

    def accounts_changed(self) -> None:
        """A rename or a chown may have moved open files to where there is less room."""
        self.changes += 1
        self._large.clear()
        self.accounts.end()


def _fits_inode(inode: m.Inode, size_bytes: int) -> bool:
    return inode.storage is m.Storage.INLINE and size_bytes <= inode.inline_bytes_max


def _reserve_bytes(map_: m.ClusterMap, pool: m.Pool) -> int:
    targets = (one for one in map_.targets if pool.uses(one) and one.state is not m.TargetState.OUT)
    return sum(reserve_bytes(target.capacity_bytes) for target in targets) * pool.data // pool.replicas
