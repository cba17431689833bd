"""The files in the directory of a metadata store, and which of their bytes a start can trust.

``checkpoint`` says which state of ``data.mdb`` is on disk (`mds/store/lmdb_store.py`). ``checkpoint.new`` exists from
before a sync of ``data.mdb`` until that checkpoint counts. If a start finds it, a sync failed or did not end.

**After a failed sync** the kernel marks the pages that it could not write as clean, and reports the failure once
(fsync(2); Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020). Until the machine is
restarted, the file reads as it should, while the disk has something else, and each later sync succeeds. Within the same
boot, a start can then trust:

* the pages of the last checkpoint. A successful sync wrote them. They are pinned, so they were not written to since,
  and were not dirty when a later sync failed;
* nothing else: neither later commits, nor the two meta pages.

So it does the same as after a power loss: it writes back the meta pages of the checkpoint, and the log is replayed from
there. But first the kernel must drop all cached pages of the file (`mds/store/page_cache.py`). Otherwise, what is
written into the pages that had failed would be lost again, and no sync would report it.

A process that is killed during a sync leaves the same files and is treated the same, which costs a replay. If the
kernel fails to write while no process has the file open, it reports that to the next one that syncs the file. File
names depend on the journal of the filesystem below: if a directory cannot be synced, that journal has stopped, and
nothing can be written any more.
"""

import ctypes
import errno
import logging
import os
from typing import Final

import msgspec

from shoalfs.base.errors import DamagedRecord, StorageFailed, UserError
from shoalfs.base.libc import libc
from shoalfs.base.method import Message
from shoalfs.mds.store import lmdb_meta, page_cache
from shoalfs.mds.store.row_checksum import seal, unseal
from shoalfs.process import system

log = logging.getLogger("shoal.mds.store")

DATA_FILE: Final = "data.mdb"
CHECKPOINT: Final = "checkpoint"
UNDER_WAY: Final = "checkpoint.new"
_READERS: Final = "lock.mdb"
_SLICES: Final = 128
_SLICE_BYTES_MIN: Final = 2 << 20
_WRITE_AND_WAIT: Final = 7  # all three flags of sync_file_range(2)
_MAGIC: Final = b"shoalchk"
# An LMDB file without any row has only its two meta pages, of the machine's page size.
_UNUSED_BYTES_MAX: Final = 2 * os.sysconf("SC_PAGESIZE")


class SyncFailed(Exception):
    """The written bytes are not on disk, and another sync would not report that."""


class SavedMeta(Message, frozen=True):
    """Content of the file ``checkpoint``, with a checksum under the key ``shoalchk``."""

    boot_id: str
    applied: int
    meta_pages: bytes


def lock_directory(path: str) -> int:
    """Create the directory if it is missing, and lock it for this process. Returns its descriptor. Raises UserError."""
    try:
        os.makedirs(path, mode=0o700, exist_ok=True)
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise UserError(f"cannot use {path} for metadata: {error.strerror}") from error
    if not system.lock(directory):
        os.close(directory)
        raise UserError(f"{path} is in use by another metadata service")
    return directory


# --- at a start -----------------------------------------------------------------------------------------------


def prepare(path: str, directory: int, boot_id: str) -> None:
    """Bring the files to a state that can be trusted and that LMDB can open, or raise StorageFailed. Can be
    repeated."""
    data = os.path.join(path, DATA_FILE)
    saved = load_checkpoint(path)
    if saved is None:
        if os.path.exists(data):
            _discard_unused(data, directory)
        return
    if not os.path.exists(data):
        raise StorageFailed(f"{path} has a checkpoint but no {DATA_FILE}: restore the directory from another node")
    meta = lmdb_meta.newest(saved.meta_pages, file_bytes(path))
    is_new_boot = saved.boot_id != boot_id
    if is_new_boot or os.path.exists(os.path.join(path, UNDER_WAY)):
        why = (
            "the machine was restarted" if is_new_boot else "the last sync of the metadata store failed or was cut off"
        )
        log.warning("%s: going back to the checkpoint at entry %d", why, saved.applied)
        _put_back(path, saved.meta_pages[: 2 * meta.page_bytes], is_new_boot=is_new_boot)
    lmdb_meta.newest(read_meta_pages(path), file_bytes(path))


def check_copy(path: str) -> None:
    """Check a copy before LMDB opens it, because LMDB trusts the file. Raises StorageFailed."""
    if os.path.exists(os.path.join(path, CHECKPOINT)):
        raise StorageFailed(f"{path} holds a store, not a copy of one")
    lmdb_meta.newest(read_meta_pages(path), file_bytes(path))


def load_checkpoint(path: str) -> SavedMeta | None:
    """The last checkpoint that was completed. Raises StorageFailed if it is damaged."""
    name = os.path.join(path, CHECKPOINT)
    try:
        with open(name, "rb") as file:
            content = file.read()
    except FileNotFoundError:
        return None
    try:
        if not content.startswith(_MAGIC):
            raise StorageFailed(f"{name} is not a checkpoint")
        return msgspec.msgpack.decode(unseal(_MAGIC, content[len(_MAGIC) :]), type=SavedMeta)
    except (DamagedRecord, msgspec.DecodeError) as error:
        raise StorageFailed(f"{name} is damaged: restore the directory from another node") from error


def _discard_unused(data: str, directory: int) -> None:
    """Remove a data file that was created but never checkpointed, and so never written to."""
    size_bytes = os.stat(data).st_size
    if size_bytes > _UNUSED_BYTES_MAX:
        raise StorageFailed(f"{data} has {size_bytes} bytes but no checkpoint beside it")
    os.unlink(data)
    os.fsync(directory)


def _put_back(path: str, meta_pages: bytes, *, is_new_boot: bool) -> None:
    """Write the meta pages of a checkpoint back. Raises StorageFailed."""
    try:
        with open(os.path.join(path, DATA_FILE), "r+b") as file:
            if not is_new_boot and not page_cache.forget(file.fileno(), path):
                raise StorageFailed(
                    f"{path}: a sync had failed, and another process still reads {DATA_FILE}: end it, "
                    "or restart the machine"
                )
            file.write(meta_pages)
            file.flush()
            os.fsync(file.fileno())
        # Processes that still read for a killed service keep the old table of readers.
        readers = os.path.join(path, _READERS)
        if os.path.exists(readers):
            os.unlink(readers)
    except OSError as error:
        raise StorageFailed(f"cannot go back to the last checkpoint of {path}: {error}") from error


# --- a checkpoint ---------------------------------------------------------------------------------------------


def begin_checkpoint(path: str) -> None:
    """Call this before ``data.mdb`` is synced. Raises OSError, and then nothing has changed."""
    with open(os.path.join(path, UNDER_WAY), "wb"):
        pass


def write_out(path: str) -> None:
    """Write ``data.mdb`` to the disk a slice at a time, which leaves little to its sync. Otherwise each sync of the log
    on that disk would queue behind all of it. Makes nothing durable. Raises OSError and SyncFailed."""
    write_range = libc["sync_file_range"]
    write_range.argtypes = ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint
    slice_bytes = max(_SLICE_BYTES_MIN, file_bytes(path) // _SLICES)
    with open(os.path.join(path, DATA_FILE), "rb", buffering=0) as file:
        for start in range(0, 2 * _SLICES * slice_bytes, slice_bytes):  # the file may grow meanwhile
            if start + slice_bytes > file_bytes(path):
                return
            if write_range(file.fileno(), start, slice_bytes, _WRITE_AND_WAIT):
                if ctypes.get_errno() in (errno.ENOSYS, errno.EPERM, errno.EINVAL):  # as in some sandboxes
                    return
                raise SyncFailed(os.strerror(ctypes.get_errno()))


def end_checkpoint(path: str, directory: int, saved: SavedMeta) -> None:
    """Make ``saved`` the checkpoint that counts, durably, once ``data.mdb`` is synced.

    Raises OSError and SyncFailed; then the previous one counts.
    """
    aside = os.path.join(path, UNDER_WAY)
    with open(aside, "wb") as file:
        file.write(_MAGIC + seal(_MAGIC, msgspec.msgpack.encode(saved)))
        file.flush()
        sync(file.fileno())
    os.rename(aside, os.path.join(path, CHECKPOINT))
    sync(directory)


def sync(descriptor: int) -> None:
    """Force what was written to a file onto the disk. Raises SyncFailed."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        raise SyncFailed(str(error)) from error


def disk_room(path: str) -> tuple[int, int]:
    """How many bytes are free on the disk that holds ``path``, and how many it has."""
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize, space.f_blocks * space.f_frsize


def file_bytes(path: str) -> int:
    return os.stat(os.path.join(path, DATA_FILE)).st_size


def read_meta_pages(path: str) -> bytes:
    """Both meta pages. Raises StorageFailed if the first is not one."""
    with open(os.path.join(path, DATA_FILE), "rb") as file:
        first = file.read(lmdb_meta.PAGE_BYTES_MIN)
        page_bytes = lmdb_meta.parse(first).page_bytes
        return first + file.read(2 * page_bytes - len(first))
