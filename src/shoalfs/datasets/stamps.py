"""Stamps: the state of a source's file, by which the next version knows that it need not read the file.

An equal stamp must prove equal bytes. Size and mtime do not, so a file without a better proof has the stamp 0, and is
always read.
"""

import os
import time
from collections.abc import Callable, Iterable
from typing import Final

import xxhash

from shoalfs.base.snapshot_numbers import original
from shoalfs.client.mounted.write_back import write_back
from shoalfs.client.status import Status
from shoalfs.host import mountinfo
from shoalfs.transfer.entries import Entry

type Stamper = Callable[[Entry], int]

_SECOND_NS: Final = 10**9
# These change the ctime at each write, and at the first store into a clean mapped page. tmpfs does not; FAT and most
# filesystems on FUSE have no ctime of their own; in an image it is what its maker chose.
_KEEP_CTIME: Final = frozenset({"btrfs", "ceph", "ext4", "f2fs", "nfs", "nfs4", "overlay", "xfs", "zfs"})


def none(entry: Entry) -> int:
    return 0


def of_object(entry: Entry) -> int:
    return _of_entry(entry, 0)


def for_directory(top: str) -> Stamper:
    """Return the function that stamps the files of a local directory that is listed afterwards.

    Blocks, and raises OSError.
    """
    top, mounts = os.path.realpath(top), mountinfo.mounts()
    mount = mountinfo.mount_of(top, mounts)
    if mount is None or not (mount.is_shoal or mount.fstype in _KEEP_CTIME) or mountinfo.mounts_below(top, mounts):
        return none
    # A file with a later ctime may have dirty pages, or change again within the same tick of the clock.
    settled_ns, filesystem = time.time_ns() - _SECOND_NS, os.statvfs(top).f_fsid
    write_back(top, mount)

    def stamp(entry: Entry) -> int:
        is_fixed = not entry.changed_ns % _SECOND_NS  # as in an image below an overlay, or behind NFS
        return 0 if is_fixed or entry.changed_ns >= settled_ns else _of_entry(entry, filesystem)

    return stamp


def of_inodes(cluster: str, paths: Iterable[bytes], statuses: Iterable[Status]) -> list[int]:
    """A version may be restored into another cluster, where other files have the same numbers. A file has
    one stamp in all snapshots that have it unchanged."""
    states = (
        b"(%r, (%d, %d, %d, %d))" % (path, original(one.ino), one.data_version, one.size_bytes, one.mtime_ns)
        for path, one in zip(paths, statuses, strict=True)
    )
    return _hashes(states, xxhash.xxh3_64_intdigest(cluster.encode()))


def _of_entry(entry: Entry, seed: int) -> int:
    state = entry.path, entry.etag, entry.size_bytes, entry.mtime_ns
    return _hashes([repr(state).encode()], seed)[0] if entry.etag else 0


def _hashes(states: Iterable[bytes], seed: int) -> list[int]:
    return [xxhash.xxh3_64_intdigest(state, seed) >> 1 or 1 for state in states]
