"""Finds the mounts through which this process can work if the servers do not admit it."""

import os
from collections.abc import Collection, Sequence
from typing import Final

from shoalfs.base.errors import NotAllowed, PosixError, UserError, leaves
from shoalfs.base.filesystems import FIRST
from shoalfs.host import joined, mountinfo

MOUNT_ENV: Final = "SHOAL_MOUNT"
ASK_OPERATOR: Final = "ask an operator; `shoal status` shows what concerns you"


def is_not_admitted(error: BaseException) -> bool:
    """Whether this error of finding or asking a cluster can mean that the process has no configuration, key or role
    for it. A cluster that does not answer has other errors, and so has one that answers with an errno."""
    return all(
        isinstance(one, NotAllowed | UserError | PermissionError) and not isinstance(one.__cause__, PosixError)
        for one in leaves(error)
    )


def may_answer(error: BaseException, mount: mountinfo.Mount | None) -> bool:
    """Whether a command that failed with ``error`` should ask a mount instead. ``mount``: that of its path, if any."""
    cause = error.__cause__ if isinstance(error, ConnectionError) else None  # of the Python client
    return is_not_admitted(cause or error) or (mount is not None and has_no_socket(mount.mds))


def has_no_socket(nodes: Collection[str]) -> bool:
    """Whether these are Unix sockets in directories that this process does not see, as from a container."""
    return all(node.startswith("unix:") and not os.path.isdir(os.path.dirname(node[5:])) for node in nodes)


def of_cluster(nodes: Collection[str]) -> list[mountinfo.Mount]:
    """The usable mounts of the cluster that has one of these metadata nodes."""
    return [mount for mount in trusted(mountinfo.mounts()) if not set(mount.mds).isdisjoint(nodes) and _admits(mount)]


def of_filesystem(name: str) -> list[mountinfo.Mount]:
    """The usable mounts that go by "CLUSTER/FILESYSTEM"."""
    mounts = mountinfo.mounts()
    return [mount for mount in trusted(mounts) if mountinfo.filesystem_of(mount, mounts) == name and _admits(mount)]


def of_only_cluster() -> list[mountinfo.Mount]:
    """The usable mounts of the first filesystem, or the one that MOUNT_ENV names.

    A further filesystem stands in only where nothing shows that there is a first, as in a container that has only its
    volume. Raises UserError if the mounts are of several clusters.
    """
    if chosen := os.environ.get(MOUNT_ENV):
        mount = mountinfo.mount_of(os.path.realpath(chosen), mountinfo.mounts())
        if mount is None or not mount.is_shoal:
            raise UserError(f"{MOUNT_ENV}: {chosen} is not in a mount of shoalfs: `findmnt -t fuse.shoalfs` lists them")
        return [mount]
    mounts = mountinfo.mounts()
    found = trusted(mounts)
    first = [one for one in found if mountinfo.filesystem_of(one, mounts).partition("/")[2] in ("", FIRST)]
    if first != found and (first or any(one.cluster_of_all for one in mounts) or joined.configs()):
        found = first
    found = list(filter(_admits, found))
    if any(set(mount.mds).isdisjoint(found[0].mds) for mount in found):
        points = ", ".join(mount.point for mount in found)
        raise UserError(f"several clusters are mounted here: name one of {points}, or set {MOUNT_ENV} to it")
    return found


def without_access() -> list[mountinfo.Mount]:
    """The mount that MOUNT_ENV names, or else one place of each that this user may use. This does not wait for a
    cluster that is away. Raises UserError."""
    if chosen := os.environ.get(MOUNT_ENV):
        return [containing(chosen)]
    found: dict[str, mountinfo.Mount] = {}
    for mount in sorted(trusted(mountinfo.mounts()), key=lambda mount: len(mount.root)):
        if mount.owner == os.geteuid() or "allow_other" in mount.options:
            found.setdefault(mount.device, mount)
    return [mount for mount in found.values() if os.access(os.path.dirname(mount.point), os.X_OK, effective_ids=True)]


def containing(path: str) -> mountinfo.Mount:
    """The mount of a path. Symlinks are followed only if the path is in none as it is written, because that may wait
    for the cluster. Raises UserError."""
    mounts = mountinfo.mounts()
    for resolve in (os.path.abspath, os.path.realpath):
        if (mount := mountinfo.mount_of(resolve(path), mounts)) is not None and mount.is_shoal:
            return mount
    raise UserError(f"{path}: not in a mount of shoalfs: `findmnt -t fuse.shoalfs` lists them")


def is_foreign(mount: mountinfo.Mount) -> bool:
    """Whether this user is neither root nor the one who has mounted it."""
    return mount.is_shoal and os.geteuid() not in (0, mount.owner)


def check_own(command: str, point: str) -> None:
    """Raise UserError if the mount at this point :func:`is_foreign`."""
    if (mount := mountinfo.mounted_at(point, mountinfo.mounts())) is not None and is_foreign(mount):
        raise UserError(f"{command}: {point}: only root and the user who mounted it may do this: {ASK_OPERATOR}")


def trusted(mounts: Sequence[mountinfo.Mount]) -> list[mountinfo.Mount]:
    """Any user may mount a FUSE filesystem that calls itself shoalfs. So only those of root and of this user count."""
    return [
        mount
        for mount in mounts
        if mount.is_shoal and mount.owner in (0, os.geteuid()) and mountinfo.mount_of(mount.point, mounts) is mount
    ]


def _admits(mount: mountinfo.Mount) -> bool:
    """A mount that has failed counts, so that its user gets its error and not another cluster."""
    try:
        os.stat(mount.point)
    except OSError as error:
        return not isinstance(error, PermissionError | FileNotFoundError)
    return True
