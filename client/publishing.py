"""``shoalfs.publish`` and ``shoalfs.latest_checkpoint``, for paths in a mount or of a client."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import TypeVar

from shoalfs.client.checkpoints import WAIT_S, Checkpoints, Published, check_arguments
from shoalfs.client.connect import own_user
from shoalfs.client.mounted.client import MountClient
from shoalfs.client.mounted.tree import Branch, MountedTree
from shoalfs.client.paths import Path, split
from shoalfs.client.sync_client import Client, run_with
from shoalfs.host import mountinfo

T = TypeVar("T")


def publish(
    staged: Path,
    final: Path,
    *,
    keep: int | None = None,
    expect_files: int | None = None,
    wait_s: float = WAIT_S,
    client: Client | None = None,
) -> Published:
    """Make the directory ``staged`` durable, rename it to ``final``, point the symlink ``latest`` beside that at it,
    and remove all but the last ``keep`` directories that were published there. Call it in one process, when all have
    closed their files. After a failure it may be repeated.

    ``expect_files``: refuse another number of regular files. ``wait_s``: for files that are still open for writing.
    Paths are in a mount, or those of ``client``. Raises OSError, and ValueError for the name or ``keep``."""
    (above, old), (directory, name) = (os.path.split(os.fsdecode(path).rstrip("/")) for path in (staged, final))
    check_arguments(name, keep)
    if client is None:
        above = os.path.realpath(above)
        if _mount_of(above) != _mount_of(os.path.realpath(directory)):
            raise OSError(errno.EXDEV, "in another mount than its final name: stage it beside that", staged)
    source = os.path.join(above, old)
    return with_checkpoints(
        directory, client, lambda all_: all_.publish(source, name, keep=keep, expect_files=expect_files, wait_s=wait_s)
    )


def latest_checkpoint(directory: Path, *, client: Client | None = None) -> str | None:
    """The path of what was published last in the directory, or in the one of which it is a copy. None: nothing was, or
    the directory does not exist. Raises OSError; with ENODATA if that checkpoint is incomplete, or all are missing."""
    name = with_checkpoints(os.fsdecode(directory), client, Checkpoints.newest)
    return None if name is None else os.path.join(os.fsdecode(directory), name)


def with_checkpoints(directory: str, client: Client | None, work: Callable[[Checkpoints], Awaitable[T]]) -> T:
    """Without a client it works through the mount, and so needs no key and leaves no session if it is killed."""
    if client is not None:
        return run_with(client, lambda files: work(Checkpoints(files, directory or "/")))
    real = os.path.realpath(directory)
    mount = _mount_of(real)
    tree = MountedTree([Branch(tuple(split(mount.point)), mount.point, mount)])
    with Client(lambda: nullcontext(MountClient(tree, own_user()))) as mounted:
        return with_checkpoints(real, mounted, work)


def _mount_of(path: str) -> mountinfo.Mount:
    mount = mountinfo.mount_of(path, mountinfo.mounts())
    if mount is None or not mount.is_shoal:
        raise OSError(errno.EINVAL, "not in a mount of shoalfs: mount the cluster, or correct the path", path)
    return mount
