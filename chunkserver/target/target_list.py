"""The file that lists the targets which were added while their chunkserver ran.

No program writes to the configuration ``FILE``, which is the operator's. The targets of `shoal target add` are in
``FILE.targets`` beside it (or where ``chunkserver.added_targets`` says). A server has the targets of both, those of its
configuration first. The file is one line of JSON. While the server does not run, a person can move an entry into the
configuration, or remove that of a lost disk.

A crash during a write leaves the old file or the new one.
"""

import os
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from shoalfs.base.errors import UserError
from shoalfs.base.limits import TARGET_PATH_BYTES_MAX, TARGETS_PER_SERVER_MAX
from shoalfs.chunkserver.objects.location import ObjectLocation
from shoalfs.chunkserver.store.disk import Disk, read_file, replace_file

_FILE_BYTES_MAX: Final = TARGETS_PER_SERVER_MAX * (6 * TARGET_PATH_BYTES_MAX + 200)  # one byte may be 6 in JSON


class AddedTarget(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One entry of the list.

    ``uuid`` is that of the target that was in the directory, in hex. Later there may be another disk, or none.
    """

    path: str
    uuid: str
    size_limit_bytes: int | None = None
    objects: ObjectLocation | None = None  # older versions refuse a file in which this is set


class _Contents(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    targets: Annotated[tuple[AddedTarget, ...], Meta(max_length=TARGETS_PER_SERVER_MAX)] = ()


class AddedTargets:
    """The file at ``path``, which may not exist yet. All methods block."""

    def __init__(self, disk: Disk, path: str) -> None:
        """Read the list at ``path``. Raises UserError if the file has other contents, OSError if it cannot be read."""
        self._disk = disk
        self.path = path
        self.entries = self._read()

    def put(self, entry: AddedTarget) -> None:
        """Add or replace an entry, on disk when it returns. Raises OSError; the file is then unchanged."""
        self._write((*(other for other in self.entries if other.path != entry.path), entry))

    def drop(self, uuid: str) -> None:
        """Remove the entry with this uuid, on disk when it returns. Raises OSError; the file is then unchanged."""
        kept = tuple(entry for entry in self.entries if entry.uuid != uuid)
        if kept != self.entries:
            self._write(kept)

    def _read(self) -> tuple[AddedTarget, ...]:
        directory, name = os.path.split(self.path)
        if name not in self._disk.list_dir(directory):
            return ()
        try:
            return msgspec.json.decode(read_file(self._disk, self.path, _FILE_BYTES_MAX), type=_Contents).targets
        except (msgspec.DecodeError, RecursionError) as error:
            raise UserError(
                f"{self.path}: invalid contents ({error}): correct the file, or remove it and add the targets again"
            ) from error

    def _write(self, entries: tuple[AddedTarget, ...]) -> None:
        replace_file(self._disk, self.path, msgspec.json.encode(_Contents(entries)) + b"\n")
        self.entries = entries
