"""Remembers where the targets of a chunkserver were, in a file outside of their disks.

An empty directory may be a new disk, or the mount point of a disk that is not mounted. In the second case a new target
would be on the wrong filesystem, and hide that copies are missing. So where a target was, another one is made only on
request:

================================================================  ====================================================
the directory has no target, and                                  then
================================================================  ====================================================
the last one was below a mount point that is not mounted          it is missing; none is made, not even on request
it never had one, but fstab(5) has a mount point for it that is   the same
not mounted
it had one                                                        it is missing; `shoal target add` makes a new one
it had one, but was itself deleted from the same filesystem       a person has removed the target: a new one is made
it never had one                                                  a new one is made
================================================================  ====================================================

The file is beside that of the added targets (target_list.py). If it does not exist, as after an update from a version
that did not write it, only fstab counts. It may be removed while all disks are mounted.
"""

import logging
import os
import threading
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from shoalfs.base.errors import TargetDown, UserError
from shoalfs.base.limits import PATH_BYTES_MAX, TARGETS_PER_SERVER_MAX
from shoalfs.chunkserver.store.disk import Disk, read_file, replace_file
from shoalfs.chunkserver.store.target_dir import target_in
from shoalfs.chunkserver.target import mount_tables

_log: Final = logging.getLogger("shoal.chunkserver.target_locations")
_PLACES_MAX: Final = 4 * TARGETS_PER_SERVER_MAX  # some of them of targets that were moved
_FILE_BYTES_MAX: Final = _PLACES_MAX * (2 * 6 * PATH_BYTES_MAX + 200)  # JSON may write one byte of a path as 6


class TargetMissing(TargetDown):
    """There should be a target in the directory, and there is none. Its disk may be mounted later."""


class TargetLocation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where a target was. ``uuid`` is in hex. ``mount`` is the mount point that had ``path`` below it. ``device`` is
    what was mounted there; it may have another number after a reboot."""

    path: str
    uuid: str
    mount: str
    device: str


class _Contents(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    places: Annotated[tuple[TargetLocation, ...], Meta(max_length=_PLACES_MAX)] = ()


class TargetLocations:
    """The file at ``path``, which may not exist yet; None: the places are forgotten at a restart. ``node`` is the
    server's name, for messages. All methods block; they are thread-safe."""

    def __init__(self, disk: Disk, path: str | None, node: str) -> None:
        """Read the file at ``path``, if there is one.

        Raises UserError if the file has other contents, OSError if it cannot be read.
        """
        self._disk = disk
        self._path = path
        self.node: Final = node
        self._lock = threading.Lock()
        self._places = {place.path: place for place in self._read()}

    def uuid(self, path: str) -> bytes | None:
        """The uuid of the last target there."""
        place = self._places.get(os.path.abspath(path))
        return None if place is None else bytes.fromhex(place.uuid)

    def check(self, path: str, *, on_request: bool = False) -> None:
        """Raise TargetMissing if the directory has no target and must not become one.

        ``on_request``: an operator has just asked for a new one.
        """
        if target_in(self._disk, path) is not None:
            return
        real, mounted = os.path.realpath(path), mount_tables.mounted()
        place = self._places.get(os.path.abspath(path))
        mount = mount_tables.holder(real, mount_tables.wanted()) if place is None else place.mount
        if mount not in mounted and mount != "/":
            raise TargetMissing(
                f"{path}: nothing is mounted at {mount}: mount its disk, and the target is served at once"
            )
        if place is None or on_request:
            return
        if os.path.isdir(real) or mounted[mount_tables.holder(real, mounted)] != place.device:
            raise self.missing(path, place.uuid)

    def missing(self, path: str, uuid: str) -> TargetMissing:
        """The error for a target that is not where it was."""
        return TargetMissing(
            f"{path}: target {uuid} was there and is not: is its disk mounted? If the disk was replaced, run "
            f"`shoal target add {self.node} {path}`"
        )

    def note(self, path: str, real_path: str, uuid: bytes) -> None:
        """The target is in ``path``; ``real_path`` has no symbolic links. Does not access its disk."""
        path, mounted = os.path.abspath(path), mount_tables.mounted()
        mount = mount_tables.holder(real_path, mounted)
        place = TargetLocation(path, uuid.hex(), mount, mounted[mount])
        with self._lock:
            if self._places.get(path) != place:
                self._places.pop(path, None)
                self._places[path] = place
                self._write()

    def forget(self, path: str) -> None:
        """The target that was there does not count as missing."""
        with self._lock:
            if self._places.pop(os.path.abspath(path), None) is not None:
                self._write()

    def _read(self) -> tuple[TargetLocation, ...]:
        if self._path is None:
            return ()
        try:
            data = read_file(self._disk, self._path, _FILE_BYTES_MAX)
        except FileNotFoundError:
            return ()
        try:
            return msgspec.json.decode(data, type=_Contents).places
        except (msgspec.DecodeError, RecursionError) as error:
            raise UserError(
                f"{self._path}: invalid contents ({error}): mount all its disks, then remove the file"
            ) from error

    def _write(self) -> None:
        """Write the file. If that fails, the places are remembered until the server ends."""
        if self._path is None:
            return
        while len(self._places) > _PLACES_MAX:
            del self._places[next(iter(self._places))]
        try:
            replace_file(self._disk, self._path, msgspec.json.encode(_Contents(tuple(self._places.values()))) + b"\n")
        except OSError as error:
            _log.warning(
                "%s cannot be written, so a disk that is not mounted at the next start may be taken for a new one: %s",
                self._path,
                error.strerror,
            )
