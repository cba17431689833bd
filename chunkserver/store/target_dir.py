"""The directory of a target: its cluster, its lock, and how the last run ended.

::

    target.json          cluster and target id; written once, when the directory is initialised
    state.json           how the last run ended: boot id, clean or not, why it failed
    scrub.json           the progress of scrubbing; may be missing
    used, filesystems/   if the cluster has several filesystems: see disk_share.py
    lock                 held while a server uses the directory
    segments/            see segments.py
    rows/                see saved_rows.py
    index/               see index.py

The json files are one line of JSON, and one line with its xxh3-64 in hex. A crash during a write leaves the old version
or the new one.

``state.json`` says "not clean" on disk before anything is changed, and "clean" only after data and index are on disk.
It also records a failed disk. The target then stays out of service over restarts until a person has checked the disk.
Deleting the file clears this, and has the index rebuilt with every hash checked. An error that says nothing about the
disk (faults.py) clears itself, also if an older version recorded it. A blank behind the JSON says that all deletions
are in the log of saved_rows.py: versions without that log leave out the blank at each start. A tab before the blank
says the same of the checkpoint of the index (index_checkpoint.py).

A directory that other users can change does not become a target. No write here follows a link that is in the directory.
"""

import errno
import logging
from contextlib import suppress
from typing import Final, NoReturn

import msgspec
import xxhash

from shoalfs.base.errors import TargetDown, UserError
from shoalfs.base.filesystems import DISK_ID_BYTES, FOLDER
from shoalfs.base.limits import PAGE_BYTES
from shoalfs.chunkserver.store import faults
from shoalfs.chunkserver.store.disk import Disk, Space, read_file, replace_file

_log: Final = logging.getLogger("shoal.chunkserver.target_dir")
FORMAT: Final = 1
MAGIC: Final = "shoalfs target"
_TARGET_FILE: Final = "target.json"
_STATE_FILE: Final = "state.json"
_SCRUB_FILE: Final = "scrub.json"
_LOCK_FILE: Final = "lock"
_LOGS_DELETIONS: Final = b" "  # behind the JSON of state.json
_KEEPS_CHECKPOINT: Final = b"\t" + _LOGS_DELETIONS
_FILE_BYTES_MAX: Final = 4096
_FRESH: Final = frozenset({_LOCK_FILE, _TARGET_FILE + ".new", "lost+found"})  # what an unused directory may hold


class TargetInUse(UserError):
    """Another server has the directory, or a thread of a server that ended: it hangs in a call to its disk."""


class TargetFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The file that identifies a target. ``cluster_id`` and ``uuid`` are 16 bytes each, in hex."""

    magic: str
    format: int
    cluster_id: str
    uuid: str


class StateFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The file that says how a target's last run ended. ``failed`` is why it went out of service, if it did."""

    boot_id: str
    clean: bool
    failed: str = ""


class ScrubFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The progress of scrubbing. ``asked_for``: an operator requested the round. ``requested_ns``: the newest request
    that was carried out. ``after``: the last verified chunk. ``chunks``, ``bytes``, ``damaged``: in this round."""

    is_running: bool = False
    asked_for: bool = False
    requested_ns: int = 0
    began_ns: int = 0
    finished_ns: int = 0
    after: int = 0
    chunks: int = 0
    bytes: int = 0
    damaged: int = 0


def target_in(disk: Disk, path: str) -> TargetFile | None:
    """What ``target.json`` in the directory says; None if it was never initialised. Raises UserError, OSError."""
    try:
        names = disk.list_dir(path)
    except FileNotFoundError:
        return None
    return read_target_file(disk, path) if _TARGET_FILE in names else None


def cluster_of(disk: Disk, path: str) -> bytes | None:
    """The cluster of the target in the directory; None if it was never initialised. Raises UserError."""
    found = target_in(disk, path)
    return None if found is None else bytes.fromhex(found.cluster_id)


def content_of(disk: Disk, path: str) -> set[str]:
    """The names in the directory, without what an interrupted first start leaves, and without the targets of further
    filesystems if it is no target itself. Raises OSError."""
    names = set(disk.list_dir(path)) - _FRESH
    return set() if names == {FOLDER} and _disk_id(disk, path) else names


def _disk_id(disk: Disk, path: str) -> bytes:
    """How the uuids of the further filesystems' targets in the directory begin; empty if it has none.

    A new target there begins alike. Otherwise it would count as drained while they still have chunks on its disk.
    """
    for name in disk.list_dir(f"{path}/{FOLDER}") if FOLDER in disk.list_dir(path) else ():
        with suppress(UserError, NotADirectoryError):
            if found := target_in(disk, f"{path}/{FOLDER}/{name}"):
                return bytes.fromhex(found.uuid)[:DISK_ID_BYTES]
    return b""


class TargetDirectory:
    """A target directory that this server uses. The lock is held until :meth:`close`."""

    def __init__(self, disk: Disk, path: str, *, cluster_id: bytes, fresh_uuid: bytes) -> None:
        """Open the directory. An empty one becomes a target of ``cluster_id`` with ``fresh_uuid``.

        Raises UserError if it is of another cluster, not empty and no target, damaged, of a newer format, or in use.
        """
        self._disk = disk
        self.path = path
        self.segments_path = f"{path}/segments"
        self.rows_path = f"{path}/rows"
        self.logs_deletions = False  # as state.json said when it was read
        self.keeps_checkpoint = False  # the same
        self.index_path = f"{path}/index"
        disk.make_dirs(path)
        foreign = content_of(disk, path)
        if foreign and _TARGET_FILE not in foreign:
            raise UserError(
                f"{path} is not empty and is no target of shoalfs (found {min(foreign)!r}): use an empty directory"
            )
        if _TARGET_FILE not in foreign:
            check_owner(disk, path)
        self._lock_fd = disk.open(f"{path}/{_LOCK_FILE}", create=True)
        try:
            if not disk.lock(self._lock_fd):
                raise TargetInUse(f"{path} is in use by another chunkserver: stop that one or use another directory")
            if _TARGET_FILE not in foreign:
                shared = _disk_id(disk, path)
                fresh = TargetFile(MAGIC, FORMAT, cluster_id.hex(), (shared + fresh_uuid[len(shared) :]).hex())
                _write_file(disk, path, _TARGET_FILE, fresh)
            target = read_target_file(disk, path)
            if target.cluster_id != cluster_id.hex():
                raise UserError(
                    f"{path} belongs to cluster {target.cluster_id}, not to {cluster_id.hex()}: use another directory"
                )
            disk.make_dirs(self.segments_path)
            disk.make_dirs(self.rows_path)
            disk.sync_dir(path)
        except BaseException:
            disk.close(self._lock_fd)
            raise
        self.uuid = bytes.fromhex(target.uuid)

    def takes_holes(self) -> bool:
        """Whether the filesystem can free a part of a file. Raises OSError."""
        try:
            self._disk.punch_hole(self._lock_fd, 0, PAGE_BYTES)  # the lock file is empty, so nothing changes
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS):
                raise
            return False
        return True

    def state_to_start_from(self) -> StateFile | None:
        """As :meth:`read_state`, for a target that may be used: ``failed`` is empty. Raises TargetDown if it may not be
        used."""
        state = self.read_state()
        if state is None or not state.failed:
            return state
        back = faults.after(state.failed)
        if back is faults.Return.NEVER:
            raise TargetDown(
                f"{self.path} was taken out of service: {state.failed}: replace the disk; if the disk is healthy, "
                f"`rm {self.path}/{_STATE_FILE}` and start the chunkserver again, which then verifies every byte"
            )
        _log.warning(
            "%s was taken out of service (%s), which was no fault of its disk: it is used again, %s",
            self.path,
            state.failed,
            back.value,
        )
        if back is faults.Return.READ_AND_VERIFIED:
            return None
        return StateFile(state.boot_id if back is faults.Return.AS_AFTER_A_CRASH else "", clean=False)

    def read_state(self) -> StateFile | None:
        """How the last run ended; None if that is unknown: then nothing may be assumed."""
        try:
            line = _read_line(self._disk, self.path, _STATE_FILE)
            state = msgspec.json.decode(line, type=StateFile)
        except FileNotFoundError, ValueError:
            return None
        self.logs_deletions = line.endswith(_LOGS_DELETIONS)
        self.keeps_checkpoint = line.endswith(_KEEPS_CHECKPOINT)
        return state

    def write_state(self, *, clean: bool, failed: str = "") -> None:
        """Durable when it returns. Raises OSError."""
        self._write(_STATE_FILE, StateFile(self._disk.boot_id(), clean, failed), _KEEPS_CHECKPOINT)

    def read_scrub(self) -> ScrubFile:
        """The progress that was saved last. If it cannot be read, nothing counts as verified."""
        try:
            return _read_file(self._disk, self.path, _SCRUB_FILE, ScrubFile)
        except OSError, ValueError:
            return ScrubFile()

    def write_scrub(self, scrub: ScrubFile) -> None:
        """Durable when it returns. Raises OSError."""
        self._write(_SCRUB_FILE, scrub)

    def space(self) -> Space:
        """The space of the target's filesystem. Raises OSError, also if the disk was unmounted and another filesystem
        is at its path."""
        return self._disk.space(f"{self.path}/{_TARGET_FILE}")

    def _write(self, name: str, value: msgspec.Struct, mark: bytes = b"") -> None:
        # If the disk was unmounted, nothing must be written to the filesystem below.
        if _TARGET_FILE not in self._disk.list_dir(self.path):
            raise FileNotFoundError(errno.ENOENT, "the target is not there any more", self.path)
        _write_file(self._disk, self.path, name, value, mark)

    def close(self) -> None:
        self._disk.close(self._lock_fd)


def check_owner(disk: Disk, path: str) -> None:
    """Raise UserError if others than root and the user of this process can change what is in the directory."""
    if others := disk.others(path):
        raise UserError(
            f"{path}: {others}, and could have this server write elsewhere: use a directory that belongs to the "
            "chunkserver's user and has mode 700"
        )


def read_target_file(disk: Disk, path: str) -> TargetFile:
    def refuse(why: str) -> NoReturn:
        remedy = f"restore the file or start with an empty directory, but keep {FOLDER}/ if it is there"
        raise UserError(f"{path}/{_TARGET_FILE} {why}: {remedy}")

    try:
        target = _read_file(disk, path, _TARGET_FILE, TargetFile)
    except ValueError as error:
        refuse(f"is damaged ({error})")
    if target.magic != MAGIC or len(target.cluster_id) != 32 or len(target.uuid) != 32:
        refuse("does not describe a target")
    if target.format != FORMAT:
        raise UserError(f"{path} has format {target.format}, this program reads format {FORMAT}: upgrade it")
    return target


def _read_file[S: msgspec.Struct](disk: Disk, directory: str, name: str, kind: type[S]) -> S:
    """Read and decode one of the directory's small files.

    Raises FileNotFoundError, and ValueError if the contents do not match their checksum or schema.
    """
    return msgspec.json.decode(_read_line(disk, directory, name), type=kind)  # its errors are ValueErrors


def _read_line(disk: Disk, directory: str, name: str) -> bytes:
    line, _, checksum = read_file(disk, f"{directory}/{name}", _FILE_BYTES_MAX).partition(b"\n")
    if checksum.strip() != xxhash.xxh3_64_hexdigest(line).encode():
        raise ValueError("checksum")
    return line


def _write_file(disk: Disk, directory: str, name: str, value: msgspec.Struct, mark: bytes = b"") -> None:
    line = msgspec.json.encode(value) + mark
    data = line + b"\n" + xxhash.xxh3_64_hexdigest(line).encode() + b"\n"
    if len(data) > _FILE_BYTES_MAX:
        raise OSError(errno.EFBIG, "state file")
    replace_file(disk, f"{directory}/{name}", data)
