"""``shoalfs.publish`` and ``shoalfs.latest_checkpoint``, for paths in a mount or of a client."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

from shoalfs.client.checkpoints import WAIT_S, Checkpoints, Published, check_arguments
from shoalfs.client.connect import own_user
from shoalfs.client.mounted.client import MountClient
from shoalfs.client.mounted.tree import Branch, MountedTree
from shoalfs.client.paths import Path, split
from shoalfs.client.sync_client import Client, run_with
from shoalfs.host import mountinfo


def publish(
    staged: Path,
    final: Path,
    *,
    keep: int | None = None,
    expect_files: int | None = None,
    wait_s: float = WAIT_S,
    client: Client | None = None,
) -> Published:
    """Give a finished checkpoint its name, so that readers find all of it or nothing.

    This makes the directory ``staged`` durable, renames it to ``final``, points the symlink ``latest`` beside it there,
    and removes all but the last ``keep`` directories that were published in that place. Call it in one process, when
    all have closed their files. After a failure it may be repeated.

    With ``expect_files`` it refuses any other number of regular files. It waits ``wait_s`` for files that are still
    open for writing. Paths are in a mount, or those of ``client``. Raises OSError, and ValueError for a bad name or
    ``keep``.

    >>> for step in (100, 200, 300):
    ...     os.makedirs("/mnt/shoal/run/staged")
    ...     with open("/mnt/shoal/run/staged/weights", "w") as file:
    ...         print(step, file=file)
    ...     shoalfs.publish("/mnt/shoal/run/staged", f"/mnt/shoal/run/step-{step}", keep=2)
    Published(files=1, size_bytes=4, removed=[])
    Published(files=1, size_bytes=4, removed=[])
    Published(files=1, size_bytes=4, removed=['step-100'])
    """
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


def publish_own(
    staged: Path, final: str, own: os.stat_result, *, keep: int | None = None, expect_files: int | None = None
) -> None:
    """As :func:`publish`, for a save that another job may have removed. ``own``: the status of ``staged``."""
    publish(staged, final, keep=keep, expect_files=expect_files)
    if not os.path.samestat(own, os.stat(final)):  # publish took the call for a repeated one
        raise OSError(errno.EEXIST, "another job has published this step: stop one of them", final)


def latest_checkpoint(directory: Path, *, client: Client | None = None) -> str | None:
    """Return the path of the checkpoint that was published last in a directory, or in the one of which it is a copy.

    Returns None if nothing was published, or the directory does not exist. Raises OSError; with ENODATA if that
    checkpoint is incomplete, or all are missing.

    >>> print(shoalfs.latest_checkpoint("/mnt/shoal/run"))
    None
    >>> os.makedirs("/mnt/shoal/run/staged")
    >>> open("/mnt/shoal/run/staged/weights", "w").close()
    >>> _ = shoalfs.publish("/mnt/shoal/run/staged", "/mnt/shoal/run/step-100")
    >>> shoalfs.latest_checkpoint("/mnt/shoal/run")
    '/mnt/shoal/run/step-100'
    """
    name = with_checkpoints(os.fsdecode(directory), client, Checkpoints.newest)
    return None if name is None else os.path.join(os.fsdecode(directory), name)


def with_checkpoints[T](directory: str, client: Client | None, work: Callable[[Checkpoints], Awaitable[T]]) -> T:
    """Run ``work`` on the checkpoints of a directory.

    Without a client it works through the mount, and so needs no key and leaves no session if it is killed.
    """
    if client is not None:
        return run_with(client, lambda files: work(Checkpoints(files, directory or "/")))
    real = os.path.realpath(directory)
    mount = _mount_of(real)
    tree = MountedTree([Branch(tuple(split(mount.point)), mount.point, mount)])
    with Client(lambda: nullcontext(MountClient(tree, own_user()))) as mounted:
        return with_checkpoints(real, mounted, work)


def can_publish(directory: str) -> bool:
    """Whether the directory is in a mount of shoalfs; it need not exist."""
    mount = mountinfo.mount_of(os.path.realpath(directory), mountinfo.mounts())
    return mount is not None and mount.is_shoal


def _mount_of(path: str) -> mountinfo.Mount:
    mount = mountinfo.mount_of(path, mountinfo.mounts())
    if mount is None or not mount.is_shoal:
        raise OSError(errno.EINVAL, "not in a mount of shoalfs: mount the cluster, or correct the path", path)
    return mount
