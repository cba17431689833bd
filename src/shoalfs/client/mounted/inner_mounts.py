"""InnerMounts: notices that a filesystem inside a tree was unmounted while the tree was copied.

The copy may then have what that mount had hidden. The kernel detaches mounts inside shoalfs when it invalidates names,
which the copy itself can cause (docs/reference/posix.md).
"""

import errno
import os
from collections.abc import Iterable

from shoalfs.host import mountinfo


class InnerMounts:
    """The mounts that are now inside those of ``places`` that are directories of shoalfs."""

    def __init__(self, places: Iterable[str]) -> None:
        mounts = mountinfo.mounts()
        tops = [os.path.realpath(place) for place in places if os.path.isdir(place)]
        own = {mount.id for mount in mounts if mount.is_shoal}
        self._inner = [one for top in tops for one in mountinfo.mounts_below(top, mounts) if one.parent_id in own]

    def check(self) -> None:
        """Raise OSError unless all are still there."""
        if gone := set(self._inner).difference(mountinfo.mounts()):
            remedy = "mount shoalfs with -o entry-timeout-ms=250, mount this again, and repeat the command"
            raise OSError(errno.ESTALE, f"unmounted during the copy: {remedy}", min(mount.point for mount in gone))
