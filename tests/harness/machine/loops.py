"""Filesystems on image files, mounted through loop devices, also where nobody makes the nodes of these devices.

A machine begins with eight of them. The kernel adds another device whenever all are in use, and its node in /dev is
then made by devtmpfs or udev; a container has neither.
"""

import fcntl
import os
import stat
import subprocess
from pathlib import Path
from typing import IO

_CONTROL = "/dev/loop-control"
_GET_FREE = 0x4C82  # LOOP_CTL_GET_FREE of linux/loop.h
_MAJOR = 7
_TRIES = 10  # somebody else on this machine may take the same device


def mount_image(image: Path, point: Path, options: str = "") -> None:
    """Mount the filesystem in ``image``; umount(8) gives its device back."""
    with open(_CONTROL, "rb") as control:
        fcntl.flock(control, fcntl.LOCK_EX)  # tests that run beside this one look for a device, too
        for _ in range(_TRIES):
            device = _free_device(control)
            chosen = f"loop={device}{',' if options else ''}{options}"
            done = subprocess.run(
                ["mount", "-o", chosen, image, point],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=60,
            )
            if done.returncode == 0:
                return
            if not Path(f"/sys/block/{device.name}/loop/backing_file").exists():
                break
    raise AssertionError(f"{image}: cannot be mounted by {device}: {done.stderr.strip()}")


def _free_device(control: IO[bytes]) -> Path:
    """A device that nobody uses, with a node."""
    number = fcntl.ioctl(control, _GET_FREE)
    device = Path(f"/dev/loop{number}")
    try:
        os.mknod(device, stat.S_IFBLK | 0o660, os.makedev(_MAJOR, number))
    except FileExistsError:
        pass
    except OSError as error:
        raise AssertionError(
            f"{device}: {error.strerror}: all other loop devices are in use (losetup -a), and this one has no node: "
            f"mknod {device} b {_MAJOR} {number}"
        ) from error
    return device


def why_no_loops() -> str:
    """Why nothing can be mounted from an image here; empty if it can."""
    try:
        with open(_CONTROL, "rb") as control:
            _free_device(control)
    except (OSError, AssertionError) as error:
        return f"no loop devices: {error}"
    return ""
