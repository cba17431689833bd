"""ChunkGrowth: how large the chunks of a stream may be now (`fs/chunks/chunk_sizes.py`).

A large chunk saves work everywhere. But it waits in memory until it is complete, and then keeps few servers busy for
long. So chunks grow only while this client has the speed and the room for one in each stream and at each server.

The disks bound them too, by the reserve of the pool's smallest target: chunks of 32 MiB need targets of 25 GiB.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from shoalfs.base.ids import PoolId
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, MIB, reserve_bytes
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.base.memory import PUTS_IN_FLIGHT_MIN
from shoalfs.fs.data.dirty_throttle import DirtyThrottle
from shoalfs.fs.data.reservation import Reservation
from shoalfs.mds import messages as m

FAST_BYTES_PER_S: Final = 48 * MIB  # a client that stores less gains nothing

_ROUND_S: Final = 1.0  # in which each server gets a chunk
_CHUNKS_PER_RESERVE: Final = 8  # of the smallest target: what is too little for a chunk is lost to promised bytes


class _Pool(NamedTuple):
    servers: int  # that one client keeps busy
    chunk_bytes_max: int


class ChunkGrowth:
    """Decides how large the next chunk of a sequential writer may be.

    ``streams`` counts the files that are filling chunks.
    """

    def __init__(
        self, metadata: Metadata, budget: DirtyThrottle, reservation: Reservation, streams: Callable[[], int]
    ) -> None:
        self._metadata = metadata
        self._budget = budget
        self._reservation = reservation
        self._streams = streams
        self._pools: dict[PoolId, _Pool] = {}  # for the map of ``_epoch``
        self._epoch = -1

    def limit_bytes(self, inode: m.Inode, stream: range, room_bytes: int) -> int:
        """The largest size for the next chunk of this stream; 0: it does not grow.

        ``inode``: as committed. ``room_bytes``: all files are committed when they have so much.
        """
        budget, map_ = self._budget, self._metadata.map
        if not _may_grow(inode, stream) or budget.rate < FAST_BYTES_PER_S:
            return 0
        if self._epoch != map_.epoch:
            self._epoch, self._pools = map_.epoch, dict(_described(map_, one) for one in map_.pools)
        servers, bytes_max = self._pools.get(inode.pool, (1, 0))
        reserved_bytes = self._reservation.limit_bytes(inode)
        return min(
            bytes_max,
            int(budget.rate * _ROUND_S) // servers,
            budget.bytes_max // 2 // PUTS_IN_FLIGHT_MIN,  # their fragments need memory besides
            min(room_bytes, budget.limit_bytes, reserved_bytes) // 2 // max(servers, self._streams()),
        )


def _may_grow(inode: m.Inode, stream: range) -> bool:
    """What is overwritten once will be again, and one remaining byte keeps a whole chunk. The image of a data set,
    which is written without a name, shares its chunks with later versions in the same way."""
    is_overwritten = stream.stop <= inode.size_bytes and inode.used_bytes >= len(stream)
    return inode.chunk_bytes == CHUNK_BYTES_DEFAULT and not (is_overwritten or inode.linkable)


def _described(map_: m.ClusterMap, pool: m.Pool) -> tuple[PoolId, _Pool]:
    if pool.data > 1 and pool.parity < 2:  # a degraded read could not check a part of a chunk, and would fetch it all
        return pool.id, _Pool(1, 0)
    targets = [one for one in map_.targets if pool.uses(one) and one.state is not m.TargetState.OUT]
    servers = max(1, min(len({one.node for one in targets}) // pool.data, PUTS_IN_FLIGHT_MIN))
    smallest_bytes = min((one.capacity_bytes for one in targets), default=0)
    return pool.id, _Pool(servers, reserve_bytes(smallest_bytes) // _CHUNKS_PER_RESERVE)
