"""Partners: the parts of a mount that its metadata cache informs and asks.

They stand above the cache, or need it, so they are made later. `fs/vfs/parts.py` makes them all, and names them in one
place when it calls :meth:`~shoalfs.fs.meta.metadata_cache.MetadataCache.attach`.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Files
from shoalfs.mds import messages as m


class Closes(Protocol):
    """Files that were closed here and are committed a moment later (`fs/vfs/deferred_close.py`)."""

    async def settle(self, inos: Iterable[InodeId], /) -> object:
        """Wait until the bytes of those of these files that are closed are committed, or a commit has failed."""

    def is_due(self, ino: InodeId, /) -> bool:
        """Whether the file is closed and will soon be committed together with its content."""

    def hurry(self) -> None:
        """Commit the closed files now."""


class Releases(Protocol):
    """Reports closed files to the leader (`fs/meta/release_queue.py`)."""

    def add(self, ino: InodeId, /) -> None:
        """The file was closed before the leader committed it."""


class Directories(Protocol):
    """Requests write leases for directories (`fs/meta/directory_leases.py`)."""

    def made(self, directory: InodeId, /) -> None:
        """A file was created in the directory, by the leader or locally; or the leader has changed names there, where a
        step could have."""

    def stepped_in(self, directory: InodeId, /) -> None:
        """A step has changed names in the directory."""

    def changed_attributes(self) -> None:
        """A program sets attributes, where a step could."""

    def born(self, directory: InodeId, /) -> None:
        """A step has made the directory, with its write lease."""

    def made_directory(self, directory: InodeId, /) -> None:
        """This mount has made the directory."""

    async def before_create(self, directory: InodeId, /) -> None:
        """A file is about to be created in the directory."""

    async def before_change(self, directory: InodeId, /) -> None:
        """A name in the directory is about to be removed or renamed."""


class Entries(Protocol):
    """Requests write leases for steps (`fs/meta/entry_leases.py`)."""

    @property
    def has_room(self) -> bool: ...

    def born(self, ino: InodeId, /) -> None:
        """A step has made the inode, with its write lease."""

    async def ask(self, needed: Collection[InodeId], directory: InodeId, /) -> None:
        """A change of names in the directory needs these write leases."""


class NativeCreates(Protocol):
    """Files that the native extension has created (`fs/vfs/native_creates.py`)."""

    def take(self, directory: InodeId, /) -> None:
        """Take over what it has created in the directory."""

    def describe(self, directory: m.Inode, /) -> None:
        """The directory is leased with these attributes, and :meth:`take` was called."""

    def take_closed(self) -> None:
        """Take over the files that are closed, wherever they are."""

    def may_exist(self, directory: InodeId, name: bytes, /) -> None:
        """It must no longer take this name for free."""

    def revoke(self, directory: InodeId | None, /) -> None:
        """As :meth:`take`, and it creates nothing more there; None: anywhere."""

    def changed(self, ino: InodeId, /) -> None:
        """The inode is no longer cached, or was replaced by another version."""


class Scans(Protocol):
    """Fetches files before they are opened (`fs/vfs/scan_prefetch.py`)."""

    def looked_up(self, who: m.Credentials, directory: InodeId, inode: m.Inode | None, /) -> None:
        """A name had to be requested, with this result."""


class Absent:
    """Stands for a part that this mount does not have, or not yet."""

    has_room = False

    def is_dirty(self, ino: InodeId) -> bool:
        return False

    async def write_back(self, ino: InodeId) -> bool:
        return True

    def created(self, inode: m.Inode) -> None: ...

    def refuse(self, ino: InodeId, error: ShoalError) -> None: ...

    async def settle(self, inos: Iterable[InodeId], /) -> None: ...

    def is_due(self, ino: InodeId, /) -> bool:
        return False

    def hurry(self) -> None: ...

    def add(self, ino: InodeId, /) -> None: ...

    def made(self, directory: InodeId, /) -> None: ...

    def stepped_in(self, directory: InodeId, /) -> None: ...

    def changed_attributes(self) -> None: ...

    def born(self, ino: InodeId, /) -> None: ...

    async def ask(self, needed: Collection[InodeId], directory: InodeId, /) -> None: ...

    def made_directory(self, directory: InodeId, /) -> None: ...

    async def before_create(self, directory: InodeId, /) -> None: ...

    async def before_change(self, directory: InodeId, /) -> None: ...

    def take(self, directory: InodeId, /) -> None: ...

    def describe(self, directory: m.Inode, /) -> None: ...

    def take_closed(self) -> None: ...

    def may_exist(self, directory: InodeId, name: bytes, /) -> None: ...

    def revoke(self, directory: InodeId | None, /) -> None: ...

    def changed(self, ino: InodeId, /) -> None: ...

    def looked_up(self, who: m.Credentials, directory: InodeId, inode: m.Inode | None, /) -> None: ...


ABSENT: Final = Absent()


@dataclass(frozen=True, slots=True)
class Partners:
    """``files``: what programs have written. A part that is not named is absent. ``is_ordered``: changes of names
    may return before they are on disk."""

    files: Files = ABSENT
    closes: Closes = ABSENT
    releases: Releases = ABSENT
    directories: Directories = ABSENT
    entries: Entries = ABSENT
    native: NativeCreates = ABSENT
    scans: Scans = ABSENT
    is_ordered: bool = False
