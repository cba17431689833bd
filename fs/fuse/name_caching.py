"""Chooses how the names that the kernel caches come to an end: they expire, or the mount invalidates them.

An invalidation detaches every mount inside this one, in all mount namespaces. The mount cannot know that there is
none: it does not see all namespaces, and a container may start at any moment. So names expire, unless the user has
asked for a timeout that is too long for a recall to wait out.
"""

import logging
import struct
from typing import Final

from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.readdirplus import Timeouts
from shoalfs.fs.handover.succession import Succession
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.expiring_names import TIMEOUT_MS_MAX
from shoalfs.process.config import MountTable

log = logging.getLogger("shoal.fs.kernel_cache")

_EXPIRY_TTLS = 0.05  # a recall that waits for names must still be acknowledged in time
_PROTOCOL: Final = struct.Struct("=II")  # the beginning of struct fuse_init_in: major and minor version
_WITH_EPOCHS: Final = (7, 44)  # Linux 6.16
_UPPER_FLAGS: Final = struct.Struct("=16xI")  # flags2 of that struct
_HAS_EXPIRE_ONLY: Final = 1 << (35 - 32)  # FUSE_HAS_EXPIRE_ONLY, Linux 6.5
_EXPIRY_S_MAX: Final = TIMEOUT_MS_MAX / 1000


def timeouts(table: MountTable) -> Timeouts:
    entry_s = _EXPIRY_S_MAX if table.entry_timeout_ms is None else table.entry_timeout_ms / 1000
    return Timeouts(entry_s, table.attr_timeout_ms / 1000)


def begin(table: MountTable, kernel: KernelCache, core: Core, held: Succession | None, root: Root, init: bytes) -> None:
    """Set how the kernel caches names, once FUSE_INIT with the body ``init`` is answered. May be called again."""
    entry_s, expiring = timeouts(table).entry_s, core.metadata.replies.names
    is_inherited = held is not None and held.mounted is not None
    kernel.has_epochs = _PROTOCOL.unpack_from(init) >= _WITH_EPOCHS
    if entry_s > _EXPIRY_S_MAX:
        kernel.allow_names()
    if held is not None:
        if is_inherited and held.keeps_names.read().get(0):
            kernel.begin_epoch()
        held.keeps_names.put_now({0: kernel.keeps_names})
    if not kernel.keeps_names:
        if entry_s:
            timeout_s = min(entry_s, _EXPIRY_S_MAX, core.session.ttl_ms / 1000 * _EXPIRY_TTLS)
            can_expire = len(init) >= _UPPER_FLAGS.size and _UPPER_FLAGS.unpack_from(init)[0] & _HAS_EXPIRE_ONLY
            early = kernel.expire_names if can_expire else None
            expiring.start(timeout_s, root.node, is_inherited=is_inherited, expire_early=early)
        log.info("the kernel caches names for %g ms", expiring.timeout_s * 1000)
