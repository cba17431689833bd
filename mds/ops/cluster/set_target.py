"""SET_TARGET: an operator says of which class a target is, because its chunkserver cannot know (a network disk, a
virtual one)."""

import errno

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import MEDIA, MapChanged, SetTarget
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def set_target(txn: Txn, context: Context, request: SetTarget) -> MapChanged:
    """Set a target's class of media.

    Raises ENOENT for an unknown target and EINVAL for an unknown class. Groups of pools that do not use this class are
    moved to other targets.
    """
    target = map_store.require_target(txn, request.target)
    if request.media and request.media not in MEDIA:
        raise PosixError(errno.EINVAL, f"{request.media}: expected one of {', '.join(MEDIA)}")
    map_epoch = map_store.load_epoch(txn)
    changed = msgspec.structs.replace(target, media=request.media, media_is_set=bool(request.media))
    if changed == target:
        return MapChanged(map_epoch)
    map_store.store_target(txn, changed)
    map_store.store_epoch(txn, map_epoch + 1)
    return MapChanged(map_epoch + 1)
