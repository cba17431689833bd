"""NodeRecords: with which arguments each volume was staged and published on this node.

The kernel's table of mounts says what exists; a record only says how it was asked for. It is written before the mount
is made and removed after the mount is gone, so after a crash an entry may have no mount, and then it does not count.
"""

import hashlib
import logging
from pathlib import Path
from typing import Final

import msgspec

from shoalfs.process.new_file import new_file

log: Final = logging.getLogger("shoal.csi")


class Staged(msgspec.Struct, frozen=True):
    point: str
    mode: int
    options: tuple[str, ...]


class Published(msgspec.Struct, frozen=True):
    mode: int
    options: tuple[str, ...]
    read_only: bool
    sub_path: str
    version: str = ""  # of the data set that the volume is, as it was requested


class NodeRecord(msgspec.Struct):
    """Stored as JSON. Fields are only ever added. ``published``: by target path."""

    staged: Staged | None = None
    published: dict[str, Published] = {}
    images: dict[str, str] = {}  # by the target path of a version: the device of the mount that has its image


class NodeRecords:
    """One file for each volume. All methods raise OSError."""

    def __init__(self, directory: str) -> None:
        self._directory = Path(directory)

    def read(self, volume_id: str) -> NodeRecord:
        path = self._path(volume_id)
        try:
            return msgspec.json.decode(path.read_bytes(), type=NodeRecord)
        except FileNotFoundError:
            return NodeRecord()
        except (msgspec.DecodeError, RecursionError) as error:
            log.warning(
                "%s: damaged, so the arguments of existing mounts of %s are not checked: %s", path, volume_id, error
            )
            return NodeRecord()

    def write(self, volume_id: str, record: NodeRecord) -> None:
        """Store a volume's record, without a sync: a power failure takes the mounts, too."""
        path = self._path(volume_id)
        if record == NodeRecord():
            path.unlink(missing_ok=True)
            return
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with new_file(self._directory, path.name) as new:
            new.file.write(msgspec.json.encode(record))
            new.finish(path, durable=False)

    def _path(self, volume_id: str) -> Path:
        return self._directory / f"{hashlib.sha256(volume_id.encode()).hexdigest()[:32]}.json"
