"""LinkTargets: the targets of the symlinks that were used last. Pure.

A target never changes. The key has the time of birth, because a number is used again after a restore from a backup.
"""

from collections import OrderedDict
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import MIB
from shoalfs.mds.messages import Inode

_BYTES_MAX: Final = 16 * MIB
_LINK_BYTES: Final = 256  # counted for each link besides its target
_ADMITTED_SHARE: Final = 8

_Targets = OrderedDict[tuple[InodeId, int], bytes]


class LinkTargets:
    """When it is full, only one new target in _ADMITTED_SHARE gets in. If each replaced the oldest, an epoch over a few
    more links than fit would find none of them here."""

    def __init__(self) -> None:
        self._targets: _Targets = OrderedDict()  # the least recently used first
        self._size_bytes = 0
        self._crowded_puts = 0

    def get(self, link: Inode) -> bytes | None:
        if (target := self._targets.get(key := (link.ino, link.btime_ns))) is not None:
            self._targets.move_to_end(key)
        return target

    def put(self, link: Inode, target: bytes) -> None:
        if (key := (link.ino, link.btime_ns)) in self._targets:
            return
        if self._size_bytes + _LINK_BYTES + len(target) > _BYTES_MAX:
            self._crowded_puts += 1
            if self._crowded_puts % _ADMITTED_SHARE:
                return
        self._targets[key] = target
        self._size_bytes += _LINK_BYTES + len(target)
        while self._size_bytes > _BYTES_MAX:
            self._size_bytes -= _LINK_BYTES + len(self._targets.popitem(last=False)[1])
