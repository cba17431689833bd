"""The inode numbers and names by which clients see snapshots (docs/internals/snapshots.md). Pure.

A file in a snapshot has the number of the file that it was, with the snapshot's *view* above it, and bit 62 set. So
clients read snapshots with the requests and caches that they have for all files.

A directory in a snapshot can be reached through ``.snapshots`` of each directory above it, but a kernel allows one name
for a directory. So a view is the snapshot's own number and the *way* into it: how deep that ``.snapshots`` lies below
the snapshot's root, or WAY_OF_ALL.

View 0 has the directories that list snapshots: ``.snapshots`` of each directory, and ``/.snapshots/.all`` for inode 0.
"""

from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.ids import InodeId

SNAPSHOTS_NAME: Final = b".snapshots"
ALL_NAME: Final = b".all"
DIRECTORY_XATTR: Final = b"system.shoal.snapshot_of"  # of each directory in ALL_NAME: its path when it was taken

_INO_BITS: Final = 40
INOS_MAX: Final = 1 << _INO_BITS
VIEWS_MAX: Final = 1 << 18  # for each way
WAY_OF_ALL: Final = 15
_FLAG: Final = INOS_MAX * VIEWS_MAX * (WAY_OF_ALL + 1)


def shown(view: int, ino: int) -> InodeId:
    return InodeId(_FLAG | view << _INO_BITS | ino)


def is_shown(ino: int) -> bool:
    """Whether the number is of a file in a snapshot, or of a directory that lists snapshots."""
    return _FLAG <= ino < 2 * _FLAG


def is_list(ino: int) -> bool:
    """Whether it is of a directory that lists snapshots. These change without a recall, so they are never leased."""
    return _FLAG <= ino < _FLAG + INOS_MAX


def parts(ino: int) -> tuple[int, InodeId]:
    """The view, and the number of the file that it was."""
    view, original = divmod(ino - _FLAG, INOS_MAX)
    return view, InodeId(original)


def original(ino: int) -> InodeId:
    """The number of the live file, for one in a snapshot or outside."""
    return InodeId(ino % INOS_MAX if is_shown(ino) else ino)


def check_name(snapshot: str) -> None:
    """Raise UserError if a snapshot's name would lead a path somewhere else."""
    if not snapshot or "/" in snapshot or snapshot.startswith("."):
        raise UserError(f"snapshot '{snapshot}': not the name of one: see `shoal snapshot list`")


def path_of(snapshot: str, directory: str = "") -> str:
    """The path in the cluster at which a snapshot shows this directory; without one, the directory that it is of."""
    check_name(snapshot)
    if directory.strip("/"):
        return f"/{directory.strip('/')}/{SNAPSHOTS_NAME.decode()}/{snapshot}"
    return f"/{SNAPSHOTS_NAME.decode()}/{ALL_NAME.decode()}/{snapshot}"
