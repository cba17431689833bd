"""What the adapters share: their clients, how they read files, and the message if a package is not installed."""

import os
from collections.abc import Sequence
from functools import cache

from shoalfs.client.connect import Target
from shoalfs.client.shared import Budget
from shoalfs.client.sync_client import Client, connect
from shoalfs.host import mountinfo


def shared_client(
    target: Target = None, *, root: str = "", config: str | None = None, state: str | None = None, ahead_bytes: int = 0
) -> Client:
    """The client of this process for these arguments, which are those of :func:`shoalfs.connect`. All filesystems and
    datasets with the same arguments use one session and one cache. ``ahead_bytes`` fit twice into the cache, so that
    what is fetched ahead is still there when it is read."""
    budget = Budget(cache_bytes=max(Budget().cache_bytes, 2 * ahead_bytes))
    if isinstance(target, Sequence) and not isinstance(target, str):
        return _connected(tuple(target), root, config, state, budget)
    return _connected(None if target is None else os.fspath(target), root, config, state, budget)


@cache
def _connected(
    target: str | tuple[str, ...] | None, root: str, config: str | None, state: str | None, budget: Budget
) -> Client:
    return connect(target, root=root, config=config, state=state, budget=budget)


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
