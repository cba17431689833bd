"""Publisher: gives complete new files their names atomically, and creates and removes their directories.

A new object is a file without a name until all of it is there and on disks. So what breaks before leaves nothing. The
file is made in the directory where it will be, or the nearest one above that exists, and has that one's pool, group and
access control list. Before it gets its name, it is closed to the users who could not read its sources, or the object
that it replaces.

No single operation gives a file without a name the name of another. So a replacement first gets a spare name in its
user's directory of uploads, and is renamed from there. A small object needs neither: one command creates all of it.
"""

import errno
import os
import secrets
import stat
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

import msgspec
import trio

from shoalfs.client import private_copies
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.client.status import FileStatus
from shoalfs.s3 import by_inode
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations import conditions, names, options, record
from shoalfs.s3.operations.locks import Locks
from shoalfs.s3.operations.objects import NOWHERE, Objects
from shoalfs.s3.operations.record import Record
from shoalfs.s3.private import LOCKS, PrivateDirectory

_RETRIES_MAX: Final = 20  # while others make and remove the directories above an object all the time
_CLEAN_UP_S: Final = 5.0  # then a spare name is left to the sweep
OWNER_ONLY: Final = Permissions(stat.S_IFREG | 0o600)
_MADE: Final = record.encode(Record(is_made=True))


@dataclass(slots=True)
class Draft:
    """A file that is not an object yet. ``spare``: its name in the user's directory of uploads, if it has one."""

    file: AsyncFile
    spare: bytes = b""


async def nearest_directory(files: AsyncClient, path: bytes) -> FileStatus:
    """The nearest directory above an object that exists, if the user may write there. Raises S3Error, OSError."""
    return (await _nearest(files, path))[1]


async def _nearest(files: AsyncClient, path: bytes) -> tuple[bytes, FileStatus]:
    above = path
    while (above := os.path.dirname(above)) != b"/":
        try:
            return above, await files.check_access(above + b"/", os.W_OK | os.X_OK)
        except FileNotFoundError:
            continue
        except NotADirectoryError:
            raise names.conflict(f"A parent of {os.fsdecode(path)} is an object") from None
    raise S3Error(Code.NoSuchBucket)


async def replaced_bytes(files: AsyncClient, path: bytes) -> int:
    """How many bytes quotas regain when the object with this path is replaced."""
    try:
        status = await files.stat(path, follow_symlinks=False)
    except OSError as error:
        if error.errno not in NOWHERE:
            raise
        return 0
    return status.used_bytes if status.is_file and status.nlink == 1 else 0


async def _replaced_readers(files: AsyncClient, path: bytes) -> list[Permissions]:
    """The permissions of the object with this path, if there is one that not all users may read."""
    try:
        found = await by_inode.permissions_at(files, path)
    except PermissionError:  # a symlink to where this user may not look
        return [OWNER_ONLY]
    except OSError as error:
        if error.errno not in NOWHERE:
            raise
        return []
    return [found] if stat.S_ISREG(found.mode) and found.is_private else []


class Publisher:
    def __init__(self, private: PrivateDirectory, objects: Objects) -> None:
        self.locks = Locks()  # of paths: held while a condition on an object is checked and the object is changed
        self._private = private
        self._objects = objects

    @asynccontextmanager
    async def new_file(self, files: AsyncClient, path: bytes, size_bytes: int | None) -> AsyncIterator[Draft]:
        """A file that will be the object with this path, and is gone at the end unless it was published. Raises S3Error
        if there can be no such object.

        If the size fits into a directory's quota only in the place of the old object, the file gets its spare name at
        once. It counts outside of that directory then, and the rename is checked for the difference.
        """
        file, directory = await _unnamed(files, path)
        async with file, self.draft(files, file) as draft:
            replaced = await replaced_bytes(files, path) if size_bytes else 0
            if size_bytes and replaced and 0 < size_bytes - await by_inode.free_bytes(files, directory.ino) <= replaced:
                await self._give_spare_name(files, draft)
            yield draft

    @asynccontextmanager
    async def draft(self, files: AsyncClient, file: AsyncFile) -> AsyncIterator[Draft]:
        """A draft of this file without a name. A spare name that it has at the end is removed."""
        draft = Draft(file)
        try:
            yield draft
        finally:
            if draft.spare:
                with trio.move_on_after(_CLEAN_UP_S, shield=True), suppress(OSError):  # the sweep has it otherwise
                    await (await self._private.home(files)).unlink(draft.spare)

    async def publish(
        self,
        files: AsyncClient,
        draft: Draft,
        path: bytes,
        headers: Mapping[str, str],
        sources: Sequence[Permissions] = (),
    ) -> None:
        """Give the file its name, if the conditions in ``headers`` hold. What had the name before is replaced.

        ``sources``: the permissions of what it is a copy of. Raises S3Error, OSError.
        """
        async with self._under_conditions(files, path, headers) as only_new:
            limits = [OWNER_ONLY] if options.is_private(headers) else [*await _replaced_readers(files, path), *sources]
            await private_copies.confine(draft.file, files.user, limits)
            for _ in range(_RETRIES_MAX):
                try:
                    return await self.put(files, draft, path, only_new=only_new)
                except FileNotFoundError:
                    await self.make_directories(files, os.path.dirname(path))
                except NotADirectoryError:
                    raise names.conflict(f"A parent of {os.fsdecode(path)} is an object") from None
            raise S3Error(Code.SlowDown, "The directory of this object keeps being removed by concurrent requests.")

    async def publish_whole(
        self, files: AsyncClient, path: bytes, content: bytes, described: Record, headers: Mapping[str, str]
    ) -> bool:
        """Store a small object with one command. False: nothing is changed, and it needs a draft, which makes missing
        directories, keeps permissions, tries again, or finds the error. Raises S3Error, OSError."""

        def record_of(ino: int) -> Record:
            return msgspec.structs.replace(described, bytes_of=(ino, 2 if content else 1))

        def xattr_of(ino: int) -> tuple[bytes, bytes]:
            return record.ATTRIBUTE.encode(), record.encode(record_of(ino))

        async with self._under_conditions(files, path, headers) as only_new:
            if not (is_private := options.is_private(headers)) and await _replaced_readers(files, path):
                return False
            try:
                mode = 0o600 if is_private else 0o666
                status = await by_inode.put_file(files, path, content, xattr_of, mode, replace=not only_new)
            except FileNotFoundError, NotADirectoryError:
                return False
        if status is not None:
            self._objects.keep(status, record_of(status.ino))
        return status is not None

    @asynccontextmanager
    async def _under_conditions(
        self, files: AsyncClient, path: bytes, headers: Mapping[str, str]
    ) -> AsyncIterator[bool]:
        """Check the conditions, and exclude other writers. Yields whether the name must be free."""
        only_new = conditions.is_only_new(headers)
        is_conditional = "if-match" in headers or (not only_new and "if-none-match" in headers)
        async with self.hold(path) if is_conditional else self.locks.hold(path):
            if is_conditional or only_new:
                conditions.check_write(headers, await self._objects.find_at(files, path))
            yield only_new

    @asynccontextmanager
    async def hold(self, path: bytes) -> AsyncIterator[None]:
        """Exclude other conditional writers of this object, on all gateways. Unconditional writers are excluded on this
        gateway only: their writes count as earlier."""
        async with self.locks.hold(path):
            private = await self._private.open()
            byte = int.from_bytes(blake2b(path, digest_size=7).digest())
            async with await private.open(LOCKS, os.O_RDWR | os.O_CREAT, 0o600) as file, file.locked(byte, byte):
                yield

    async def put(self, files: AsyncClient, draft: Draft, path: bytes, *, only_new: bool = False) -> None:
        """Give the file a name in a directory that exists. Raises S3Error, OSError."""
        try:
            if draft.spare or not await _link(draft.file, path, only_new=only_new):
                await self._replace(files, draft, path, only_new=only_new)
        except OSError as error:
            if error.errno == errno.EEXIST and only_new:
                raise S3Error(Code.PreconditionFailed, details={"Condition": "If-None-Match"}) from None
            if error.errno in (errno.EISDIR, errno.ENOTEMPTY, errno.EEXIST):
                raise names.conflict(f"{os.fsdecode(path)} is a directory") from error
            raise

    async def _replace(self, files: AsyncClient, draft: Draft, path: bytes, *, only_new: bool) -> None:
        home = await self._private.home(files)
        if draft.spare or await self._give_spare_name(files, draft):
            await by_inode.move(home, draft.spare, files, path, replace=not only_new)
            draft.spare = b""
        else:
            await _replace_in_realm(files, home, draft.file, path)

    async def _give_spare_name(self, files: AsyncClient, draft: Draft) -> bool:
        """Link a draft into the gateways' own directory.

        Returns False if the file is in a granted directory, whose border no link crosses.
        """
        spare = _spare_name()
        try:
            await by_inode.link(draft.file, await self._private.home(files), spare)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            return False
        draft.spare = spare
        return True

    async def make_directories(self, files: AsyncClient, path: bytes) -> None:
        """Make this directory and those above it, marked as made for the objects in them. The bucket has to exist."""
        _, bucket, *parts = path.split(b"/")
        directory = b"/" + bucket
        if not await files.exists(directory):
            raise S3Error(Code.NoSuchBucket)
        for part in parts:
            directory += b"/" + part
            try:
                await files.mkdir(directory)
                await files.set_xattr(directory, record.ATTRIBUTE, _MADE)
            except FileExistsError:
                continue
            except FileNotFoundError:
                return  # removed at the same time: the caller tries again
            except NotADirectoryError:
                raise names.conflict(f"A parent of {os.fsdecode(directory)} is an object") from None

    async def remove_empty(self, files: AsyncClient, directory: bytes) -> None:
        """Remove the directories that were made for objects below them and are empty now, from this one upwards."""
        while os.path.dirname(directory) != b"/":
            try:
                status = await files.stat(directory, follow_symlinks=False)
                if status.size_bytes or not stat.S_ISDIR(status.mode):
                    return
                found = await self._objects.record(files, directory, status)
                if found.etag or not found.is_made:
                    return
                await files.rmdir(directory)
            except OSError:
                return  # it is not empty, was removed already, or is not this user's
            directory = os.path.dirname(directory)


async def _unnamed(files: AsyncClient, path: bytes) -> tuple[AsyncFile, FileStatus]:
    """A new file without a name in the nearest directory above ``path``, and that directory."""
    for _ in range(_RETRIES_MAX):
        above, directory = await _nearest(files, path)
        with suppress(FileNotFoundError):  # removed with its last object just now
            return await files.open_unnamed(above), directory
    raise S3Error(Code.SlowDown, "The directory of this object keeps being removed by concurrent requests.")


async def _link(file: AsyncFile, path: bytes, *, only_new: bool) -> bool:
    """Give a file its name. Returns False if the name is taken and may be replaced."""
    try:
        await file.link(path)
    except FileExistsError:
        if only_new:
            raise
        return False
    return True


def _spare_name() -> bytes:
    return b"new-" + secrets.token_hex(8).encode()


async def _replace_in_realm(files: AsyncClient, home: AsyncClient, file: AsyncFile, path: bytes) -> None:
    """The spare name is beside the object. A symlink in ``home`` leads the sweep to it after a crash."""
    note = _spare_name()
    spare = os.path.dirname(path) + b"/" + names.SPARE + note
    await home.symlink(spare, note)
    try:
        await file.link(spare)
        await files.rename(spare, path)
    except OSError:
        with suppress(OSError):  # the sweep has it otherwise
            await remove_noted(files, home, note)
        raise
    with suppress(OSError):  # the object is stored, and the sweep removes the symlink
        await home.unlink(note)


async def remove_noted(files: AsyncClient, home: AsyncClient, note: bytes) -> None:
    """Remove a symlink of :func:`_replace_in_realm`, and the spare name that it stands for. Raises OSError."""
    spare = await home.readlink(note)
    if os.path.basename(spare) == names.SPARE + note:
        with suppress(FileNotFoundError, NotADirectoryError):
            await files.unlink(spare)
    await home.unlink(note)
