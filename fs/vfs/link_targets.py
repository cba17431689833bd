"""LinkTargets: the targets of the symlinks that were used last. Pure.

A target never changes. The key has the time of birth, because a number is used again after a restore from a backup.
"""

from collections import OrderedDict
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

_LINKS_MAX: Final = 4_096  # 16 MiB if all have the longest target

_Targets = OrderedDict[tuple[InodeId, int], bytes]


class LinkTargets:
    def __init__(self) -> None:
        self._targets: _Targets = OrderedDict()

    def get(self, link: Inode) -> bytes | None:
        if (target := self._targets.get(key := (link.ino, link.btime_ns))) is not None:
            self._targets.move_to_end(key)
        return target

    def put(self, link: Inode, target: bytes) -> None:
        self._targets[link.ino, link.btime_ns] = target
        if len(self._targets) > _LINKS_MAX:
            self._targets.popitem(last=False)
