"""Reads from /proc/self/mountinfo which filesystems are mounted where, see proc(5).

No mount is accessed, so one that has failed or hangs is listed like any other.

A shoalfs mount has the source ``shoalfs:<address>[,<address>...]``. These are the addresses of the metadata service, by
which commands find the cluster that a path belongs to. Behind them may be ``,filesystem=CLUSTER/NAME`` for a further
filesystem, and ``,subdir=/PATH``.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

PATH: Final = "/proc/self/mountinfo"
SOURCE_PREFIX: Final = "shoalfs:"
PLACEHOLDER_TYPE: Final = "fuse.shoalfs-absent"
_FILESYSTEM: Final = ",filesystem="
_SUBDIR: Final = ",subdir="  # after the addresses, if the mount shows a directory of the cluster

_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


@dataclass(frozen=True, slots=True)
class Mount:
    """One line. ``root`` is the directory of the filesystem that is visible at ``point`` (not "/": a bind mount)."""

    device: str  # major:minor
    root: str
    point: str
    fstype: str
    source: str
    options: tuple[str, ...] = field(default=(), compare=False)  # of the mount, then of its filesystem
    id: str = field(default="", compare=False)
    parent_id: str = field(default="", compare=False)

    @property
    def is_read_only(self) -> bool:
        return "ro" in self.options

    @property
    def owner(self) -> int | None:
        """The user who made a FUSE mount."""
        return next((int(option[8:]) for option in self.options if option.startswith("user_id=")), None)

    @property
    def is_shoal(self) -> bool:
        return self.fstype.startswith("fuse") and self.source.startswith(SOURCE_PREFIX)

    @property
    def dataset(self) -> tuple[str, str] | None:
        """The directory in the cluster and the digest, if this is a mounted version of a data set."""
        directory, _, digest = self.source.removeprefix(SOURCE_PREFIX).rpartition("@")
        return (directory, digest) if self.fstype == "erofs" and self.source.startswith(SOURCE_PREFIX) else None

    @property
    def cluster_of_all(self) -> str | None:
        """The name of the cluster, if this is the directory in which all its filesystems are mounted."""
        is_top = self.fstype == "tmpfs" and self.source.startswith(SOURCE_PREFIX)
        return self.source.removeprefix(SOURCE_PREFIX) if is_top else None

    @property
    def is_placeholder(self) -> bool:
        """Whether this stands for a filesystem that is not mounted: `host/placeholder.py`."""
        return self.fstype == PLACEHOLDER_TYPE

    @property
    def is_on_demand(self) -> bool:
        """Whether this is only a place where a filesystem is mounted at the first access: systemd.automount(5),
        autofs(5)."""
        return self.fstype == "autofs"

    @property
    def mds(self) -> tuple[str, ...]:
        """The addresses in a shoalfs mount's source."""
        assert self.is_shoal, self
        return tuple(self.source.removeprefix(SOURCE_PREFIX).partition(_SUBDIR)[0].partition(_FILESYSTEM)[0].split(","))

    @property
    def subdir(self) -> str:
        """The directory of the cluster that is the root of a shoalfs mount: "" or "/path"."""
        return self.source.partition(_SUBDIR)[2].rstrip("/")


def source_of(nodes: Sequence[str], filesystem: str, subdir: str) -> str:
    """The source of a shoalfs mount. ``filesystem``: "CLUSTER/NAME" of a further one, or empty."""
    name, below = filesystem and _FILESYSTEM + filesystem, subdir.strip("/")
    return SOURCE_PREFIX + ",".join(nodes) + name + (below and f"{_SUBDIR}/{below}")


def filesystem_of(mount: Mount, mounts: Sequence[Mount]) -> str:
    """Return "CLUSTER/NAME" of a shoalfs mount, by its source or by its place among all filesystems; else nothing."""
    if named := mount.source.partition(_SUBDIR)[0].partition(_FILESYSTEM)[2]:
        return named
    above, _, name = mount.point.rpartition("/")
    top = mounted_at(above, mounts)
    return f"{top.cluster_of_all}/{name}" if top is not None and top.cluster_of_all else ""


def mounts() -> list[Mount]:
    """The current mounts, as this process sees them."""
    # Bytes outside UTF-8 are kept in paths, so that no line is lost because of them.
    with open(PATH, encoding="utf-8", errors="surrogateescape") as file:
        return parse(file.read())


def parse(text: str) -> list[Mount]:
    """The mounts in the order in which they were made. Lines in an unknown format are skipped."""
    mounts = []
    for line in text.splitlines():
        left, dash, right = line.partition(" - ")
        fields, kind = left.split(" "), right.split(" ")
        if dash and len(fields) >= 6 and len(kind) >= 2:
            root, point, fstype, source = map(unescape, (fields[3], fields[4], kind[0], kind[1]))
            options = tuple(",".join((fields[5], *kind[2:3])).split(","))
            mounts.append(Mount(fields[2], root, point, fstype, source, options, fields[0], fields[1]))
    return mounts


def mount_of(path: str, mounts: Sequence[Mount]) -> Mount | None:
    """The mount that shows an absolute, resolved ``path``: the deepest one that no other hides, and the newest of those
    at the same point."""
    on_way = [mount for mount in mounts if path == mount.point or _is_below(path, mount.point)]
    found: Mount | None = None
    hidden: set[str] = set()
    for mount in sorted(on_way, key=lambda mount: len(mount.point)):
        # A path leaves a mount at the first mount point in it, and so never reaches a deeper one.
        siblings = [one for one in on_way if one.parent_id == mount.parent_id != one.id and one.point != "/"]
        if mount.parent_id in hidden or any(_is_below(mount.point, one.point) for one in siblings):
            hidden.add(mount.id)
        else:
            found = mount
    return found


def mounts_below(directory: str, mounts: Sequence[Mount]) -> list[Mount]:
    """The visible mounts on names below an absolute, resolved ``directory``."""
    return [mount for mount in mounts if _is_below(mount.point, directory) and mount_of(mount.point, mounts) is mount]


def _is_below(path: str, directory: str) -> bool:
    return path != directory and path.startswith(directory.rstrip("/") + "/")


def mounted_at(point: str, mounts: Sequence[Mount]) -> Mount | None:
    """The topmost mount exactly at ``point``."""
    return next((mount for mount in reversed(mounts) if mount.point == point), None)


def covered_by(device: str, point: str, mounts: Sequence[Mount]) -> list[str]:
    """The devices of the dead mounts that this one has replaced, and that lie below it; the topmost first."""
    here = [mount.device for mount in reversed(mounts) if mount.point == point and mount.is_shoal]
    return here[here.index(device) + 1 :] if device in here else []


def path_inside(path: str, mount: Mount) -> str:
    """Return ``path`` as seen from the root of the filesystem that ``mount`` shows, or of the cluster."""
    below = path.removeprefix(mount.point.rstrip("/")).lstrip("/")
    shown = f"{mount.subdir}{mount.root}".rstrip("/")
    return f"{shown}/{below}" if below else shown or "/"


def unescape(field: str) -> str:
    """The kernel writes space, tab, newline and backslash as three octal digits."""
    return _ESCAPED.sub(lambda match: chr(int(match[1], 8)), field)
