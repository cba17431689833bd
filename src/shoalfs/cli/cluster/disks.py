"""The directories of this machine's chunkserver, while that does not run: checking new ones, and listing all."""

import os
from collections.abc import Iterable, Sequence
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import TARGETS_PER_SERVER_MAX
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.target_dir import cluster_of, content_of
from shoalfs.chunkserver.target import mount_tables
from shoalfs.chunkserver.target.target_list import AddedTargets

_FOLDER: Final = "shoal"  # on a disk, whose own root stays root's


def targets_on(disks: Sequence[str], cluster_id: bytes) -> list[str]:
    """The directory of the target on each disk; it may not exist yet. Raises UserError for a disk that cannot have
    one."""
    paths = [_target_on(os.path.abspath(disk), cluster_id) for disk in disks]
    if len(set(map(os.path.realpath, paths))) < len(paths):
        raise UserError("--disk: one directory is named twice: name each disk once")
    if len(paths) > TARGETS_PER_SERVER_MAX:
        raise UserError(f"--disk: {len(paths)} disks: a machine has at most {TARGETS_PER_SERVER_MAX}")
    return paths


def _target_on(disk: str, cluster_id: bytes) -> str:
    point = mount_tables.holder(os.path.realpath(disk), mount_tables.wanted())
    if point not in mount_tables.mounted():
        raise UserError(f"--disk {disk}: fstab has a disk at {point}, which is not mounted: mount {point}")
    if not os.path.isdir(disk):
        raise UserError(f"--disk {disk}: no such directory: name the mount point of a disk")
    path = disk if cluster_of(RealDisk(), disk) is not None else os.path.join(disk, _FOLDER)
    if os.path.islink(path) or (os.path.exists(path) and not os.path.isdir(path)):
        raise UserError(f"--disk {disk}: {path} is not a directory: remove it")
    found = cluster_of(RealDisk(), path)
    if found not in (None, cluster_id):
        raise UserError(f"--disk {disk}: {path} has data of cluster {found.hex()}: use another disk, or remove it")
    if found is None and os.path.isdir(path) and content_of(RealDisk(), path):
        raise UserError(f"--disk {disk}: {path} is not empty, and is not a shoalfs target: remove it")
    if not os.access(path if os.path.isdir(path) else disk, os.W_OK):
        raise UserError(f"--disk {disk}: not writable: mount it read-write, or run this as root")
    return path


def is_target_of(path: str, cluster_id: bytes) -> bool:
    return cluster_of(RealDisk(), path) == cluster_id


def added_in(file: str) -> list[str]:
    """The directories of the targets that `shoal target add` has noted in this file. Raises UserError."""
    return [entry.path for entry in AddedTargets(RealDisk(), file).entries] if os.path.exists(file) else []


def merge_added(files: Iterable[str], into: str) -> None:
    """Give one chunkserver the added targets of several. Raises UserError, OSError."""
    merged = AddedTargets(RealDisk(), into)
    for file in files:
        for entry in AddedTargets(RealDisk(), file).entries:
            merged.put(entry)
