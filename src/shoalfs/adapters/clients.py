"""What the adapters share: how they read files, and the message if a package is not installed."""

import os

from shoalfs.host import mountinfo


def explained(error: OSError, path: str) -> OSError:
    """The error of reading a file, with a hint if its path is that in a mount. Such a path is not translated: the
    cluster may have a directory with the name of the mount point."""
    if not isinstance(error, FileNotFoundError) or not os.path.isabs(path):
        return error
    mount = mountinfo.mount_of(os.fsdecode(path), mountinfo.mounts())
    if mount is None or not mount.is_shoal:
        return error
    hint = f"paths begin at the client's root, not at the root of this machine: leave out {mount.point}"
    return FileNotFoundError(error.errno, f"{error.strerror} ({hint})", path)


def missing(package: str, install: str) -> ImportError:
    """What an adapter raises if the package that it is made for is not there. ``install``: what pip has to install."""
    return ImportError(f"{package} is not installed: pip install {install}", name=package)
