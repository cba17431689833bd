"""``umount.fuse.shoalfs``: the program that umount(8), and so systemd, runs for a mount of shoalfs.

    umount.fuse.shoalfs TARGET [-nlfvr] [-t TYPE] [-N NAMESPACE]

It returns when the mount has committed what was written (`host/unmounting.py`). The exit codes are those of umount(8):
0 done, 1 wrong use, 32 failed. ``-l``, ``-f`` and ``-N`` ask for something that cannot be waited for, and go to
umount(8) unchanged.
"""

import getopt
import os
import subprocess
from collections.abc import Sequence
from typing import Final

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.host import mountinfo, mountpoint, unmounting
from shoalfs.host.state_dir import StateDir
from shoalfs.process.progress import say

_WRONG_USE, _FAILED = 1, 32
_USAGE: Final = "umount.fuse.shoalfs: expected TARGET [-nlfvr]: see umount(8)"


def umount(arguments: Sequence[str]) -> int:
    """Unmount as the arguments of umount(8) say. Returns the exit code."""
    try:
        flags, (target,) = getopt.gnu_getopt(list(arguments), "nlfvrt:N:")
    except getopt.GetoptError, ValueError:
        say(f"shoal: {_USAGE}")
        return _WRONG_USE
    mounted = mountinfo.mounted_at(mountpoint.absolute(target), mountinfo.mounts())
    if mounted is None or not (mounted.is_shoal or mounted.cluster_of_all) or dict(flags).keys() & {"-l", "-f", "-N"}:
        return _without_waiting(flags, target)
    try:
        loss = unmounting.unmount(mounted, StateDir(os.environ.get("SHOAL_STATE")), force_by="add -l")
    except (ShoalError, UserError, OSError) as error:
        if ("-r", "") in flags and mounted in mountinfo.mounts():
            return _without_waiting(flags, target)  # it is busy, and is to become read-only
        say(f"shoal: {error}")
        return _FAILED
    if loss:
        say(f"shoal: {loss}")
    return _FAILED if loss else 0


def _without_waiting(flags: Sequence[tuple[str, str]], target: str) -> int:
    words = [word for flag in flags if flag[0] != "-t" for word in flag if word]
    return subprocess.run(
        ["umount", "-i", "-c", *words, "--", target], stdin=subprocess.DEVNULL, check=False
    ).returncode
