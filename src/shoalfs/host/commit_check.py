"""The check before an unmount: has the mount committed what it has accepted?

A mount keeps its changes through any outage, but only for a minute once it is unmounted. So commands ask it first.
"""

import errno
import os
import time
from typing import Final

import msgspec

from shoalfs.host import mountinfo, mountpoint
from shoalfs.host.mount_attributes import UNCOMMITTED, Uncommitted
from shoalfs.process.progress import say

TIMEOUT_S: Final = 30.0  # without progress; a failover, or a chunk that goes to other targets, takes less
_LOOK_S: Final = 0.1
_DEAD: Final = (errno.ENOTCONN, errno.ECONNABORTED)
_SILENT: Final = "the mount does not answer, and may have changes that are not committed"


def obstacle(mounted: mountinfo.Mount, timeout_s: float) -> str:
    """Wait while the mount commits. Returns why an unmount would put changes at risk; empty: it would not."""
    if sum(one.device == mounted.device for one in mountinfo.mounts()) > 1:
        return ""  # a bind mount keeps the filesystem
    try:
        return _wait(mounted.point, timeout_s)
    except TimeoutError:
        return _SILENT
    except OSError as error:
        if error.errno in _DEAD:
            return ""  # nothing depends on the mount point of a dead mount
    # It runs an older release, or belongs to another user.
    return _SILENT if mountpoint.condition(mounted.point) is mountpoint.Condition.SILENT else ""


def is_dead(point: str) -> bool:
    """Whether the mount has lost its process. Unlike a listing, this does not wait for the cluster."""
    try:
        _ask(point)
    except OSError as error:
        return error.errno in _DEAD
    return False


def _wait(point: str, timeout_s: float) -> str:
    left = _ask(point)
    fewest, furthest, has_said = left.changes, left.progress, False
    give_up_s = time.monotonic() + timeout_s
    while left:
        if left.changes < fewest or left.progress > furthest:
            if left.has_writers and not left.waits:
                break  # it works, and may never be empty: the kernel will say whether it is busy
            fewest, furthest = min(fewest, left.changes), max(furthest, left.progress)
            give_up_s = time.monotonic() + timeout_s
        elif time.monotonic() >= give_up_s:
            why = f", because the mount is waiting for {left.waits[0]}" if left.waits else ""
            return f"{left} are not committed{why}"
        if left.waits and not has_said:
            say(f"{point}: waiting for the commit of {left}")
            has_said = True
        time.sleep(_LOOK_S)
        left = _ask(point)
    return ""


def _ask(point: str) -> Uncommitted:
    return msgspec.json.decode(mountpoint.answer_of(point, lambda: os.getxattr(point, UNCOMMITTED)), type=Uncommitted)
