"""Finds out of which class the disk below a directory is, from what Linux says of the block device."""

import os
from typing import Final

_DEVICES: Final = "/sys/dev/block"


def media_of(path: str, devices: str = _DEVICES) -> str:
    """ "nvme", "ssd" or "hdd"; empty if the filesystem has no block device of its own, or its class is unknown.

    A virtual disk reports whatever its host presents; an operator can set the class (`shoal target set`).
    """
    try:
        device = os.stat(path).st_dev
        found = os.path.realpath(os.path.join(devices, f"{os.major(device)}:{os.minor(device)}"))
        if not os.path.isdir(os.path.join(found, "queue")):
            found = os.path.dirname(found)  # it is a partition
        with open(os.path.join(found, "queue", "rotational"), encoding="ascii") as file:
            rotational = file.read().strip()
    except OSError, ValueError:
        return ""
    if os.path.basename(found).startswith("nvme"):
        return "nvme"
    return {"0": "ssd", "1": "hdd"}.get(rotational, "")
