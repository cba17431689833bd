"""LocalTree: a directory of this machine, as a source or a target. Its system calls run in threads.

A file is written under a temporary name, synced, and renamed.
"""

import errno
import os
import stat
import time
from collections.abc import AsyncGenerator, AsyncIterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import groupby, islice
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import TIME_NS_MAX, TIME_NS_MIN
from shoalfs.client.mounted.file import copy_some, read_all, write_all
from shoalfs.client.mounted.system_calls import (
    RESOLVE_NO_XDEV,
    closed_after,
    in_thread,
    openat2,
    path_of,
    set_times,
    syncfs,
)
from shoalfs.client.temporary_names import temporary_name
from shoalfs.transfer.entries import (
    LOOP,
    PAGE_ENTRIES,
    PIECE_BYTES,
    VANISHED,
    Entry,
    Filesystem,
    Source,
    Target,
    Wanted,
    changed_meanwhile,
    is_copied,
    is_hole,
    unfollowed,
)
from shoalfs.transfer.rights import OTHER_GROUP, attribute_changes, keep_group

_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
_CREATE: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL


class LocalTree(Filesystem):
    """The tree below a local directory.

    With ``follows``, a source shows what symlinks lead to. A symlink that dangles or makes a loop has a problem.
    """

    def __init__(self, top: str, *, follows: bool = False) -> None:
        self._top = os.fsencode(top)
        self._follows = follows
        self._avoided: tuple[bytes, ...] = ()  # identities of directories
        self.hidden = {}

    async def follow_symlinks(self, target: Target) -> None:
        self._follows = True
        with suppress(FileNotFoundError):  # in a dry run
            if isinstance(target, LocalTree):
                self._avoided = ((await target.describe_top()).identity,)

    def _open_to_read(self, name: bytes, directory: int) -> int:
        """Reads keep the access time, where Linux allows that: for the owner and for root."""
        try:
            return self._open(name, directory, _READ | os.O_NOATIME)
        except PermissionError:
            return self._open(name, directory, _READ)

    def _open(self, name: bytes, directory: int, flags: int) -> int:
        if self.exact is None:
            return os.open(name, flags & ~os.O_NOFOLLOW if self._follows else flags, dir_fd=directory)
        try:
            return openat2(directory, name, flags, 0, RESOLVE_NO_XDEV)
        except OSError as error:
            if error.errno == errno.EXDEV:
                raise PermissionError(errno.EACCES, "another filesystem is mounted there: unmount it") from None
            raise

    @contextmanager
    def _found(self, path: bytes) -> Iterator[int]:
        """A descriptor that only names the file, so that it needs no permission, and may be of any type."""
        above, _, name = self.stored(path).rpartition(b"/")
        with self._directory(above) as directory:
            file = self._open(name, directory, os.O_PATH | os.O_NOFOLLOW) if name else os.dup(directory)
        with closed_after(file):
            yield file

    @contextmanager
    def _directory(self, path: bytes) -> Iterator[int]:
        directory = os.open(self._top, os.O_PATH | os.O_DIRECTORY)
        for name in filter(None, self.stored(path).split(b"/")):
            with closed_after(directory):
                directory = self._open(name, directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        with closed_after(directory):
            yield directory

    async def describe_top(self) -> Entry:
        entry = Entry(b"", 0)
        await in_thread(lambda: self._describe(entry, self._top, os.stat(self._top), follows=True))
        return entry

    async def look_up(self, path: bytes) -> Entry:
        def look_up() -> Entry:
            with self._directory((entry := Entry(path, 0)).parent) as directory:
                inside = os.path.join(os.fsencode(path_of(directory)), entry.name)
                found = os.lstat(inside)
                try:
                    self._describe(entry, inside, found)
                except FileNotFoundError:
                    raise
                except OSError as error:
                    entry.fail(error)
            return entry

        return await in_thread(look_up)

    async def listing(self, path: bytes) -> list[Entry]:
        return await in_thread(lambda: list(self._list(path)))

    async def get_xattr(self, path: bytes, name: bytes) -> bytes:
        def get() -> bytes:
            with self._found(path) as file:
                return os.getxattr(path_of(file), name)

        return await in_thread(get)

    async def scan(self, wanted: Wanted) -> AsyncGenerator[list[Entry]]:
        entries = self._walk(wanted)
        while page := await in_thread(lambda: list(islice(entries, PAGE_ENTRIES))):
            yield page

    def _walk(self, wanted: Wanted) -> Iterator[Entry]:
        listings = [(b"", self._list(b""), _identity(os.stat(self._top)))]
        while listings:
            try:
                entry = next(listings[-1][1], None)
            except OSError as error:
                if not listings[-1][0]:
                    raise
                entry = Entry(listings[-1][0], stat.S_IFDIR)
                entry.fail(error)
            if entry is None:
                listings.pop()
                continue
            if entry.is_dir and not entry.problem and wanted(entry.path):
                if self._follows and entry.identity in (*self._avoided, *(above for _, _, above in listings)):
                    entry.problem = LOOP
                else:
                    listings.append((entry.path, self._list(entry.path), entry.identity))
            yield entry

    def _list(self, path: bytes) -> Iterator[Entry]:
        with self._directory(path) as found:
            directory = self._open_to_read(b".", found)
        with closed_after(directory), os.scandir(directory) as listing:
            above, inside = path + b"/" if path else b"", os.fsencode(path_of(directory)) + b"/"
            for listed in listing:
                entry = Entry(above + (name := os.fsencode(listed.name)), 0)
                try:
                    self._describe(entry, inside + name, os.lstat(name, dir_fd=directory))
                    if self._follows and entry.is_symlink:
                        self._follow(entry, inside + name)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    entry.fail(error)
                yield entry

    def _follow(self, entry: Entry, path: bytes) -> None:
        try:
            self._describe(entry, path, os.stat(path), follows=True)
        except OSError as error:
            raise unfollowed(entry.link, error) from error
        entry.link = b""

    def _describe(self, entry: Entry, path: bytes, found: os.stat_result, *, follows: bool = False) -> None:
        entry.mode, entry.mtime_ns, entry.owner = found.st_mode, found.st_mtime_ns, (found.st_uid, found.st_gid)
        entry.changed_ns, entry.group, entry.device = found.st_ctime_ns, found.st_gid, found.st_rdev
        entry.ino, entry.names = found.st_ino, found.st_nlink
        if self.exact is None and TIME_NS_MIN <= found.st_atime_ns <= TIME_NS_MAX:
            entry.atime_ns = found.st_atime_ns
        if entry.is_symlink:
            entry.link = os.readlink(path)
            if self.exact is None:
                return
        if entry.is_file:
            entry.size_bytes = found.st_size
            entry.etag = f"{found.st_ino}:{found.st_ctime_ns}"
        entry.identity = _identity(found) if entry.is_dir or found.st_nlink > 1 else b""
        names = filter(self.exact or is_copied, _attribute_names(path, follows=follows))
        entry.xattrs = {name: os.getxattr(path, name, follow_symlinks=follows) for name in names}

    async def load(self, entries: Sequence[Entry]) -> None:
        await in_thread(partial(self._load, entries))

    def _load(self, entries: Sequence[Entry]) -> None:
        for siblings in _by_parent(entries):
            with _failing(*siblings), self._directory(siblings[0].parent) as directory:
                for entry in siblings:
                    with _failing(entry), closed_after(self._open_to_read(entry.name, directory)) as file:
                        entry.data = _read_piece(file, entry, 0)

    async def read(self, entry: Entry) -> AsyncGenerator[Buffer]:
        def opened() -> int:
            with self._directory(entry.parent) as directory:
                return self._open_to_read(entry.name, directory)

        with closed_after(await in_thread(opened)) as file:
            for start in range(0, entry.size_bytes, PIECE_BYTES):
                yield await in_thread(partial(_read_piece, file, entry, start))

    async def put_small(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        await in_thread(partial(self._put_small, entries))

    def _put_small(self, entries: Sequence[Entry]) -> None:
        """All files are written before the first is synced, so that they share the filesystem's commits."""
        for siblings in _by_parent(entries):
            with _failing(*siblings), self._directory(siblings[0].parent) as directory:
                named = [(entry, temporary_name()) for entry in siblings]
                for step in (self._write, _sync, _rename):
                    for entry, name in named:
                        if not entry.problem:
                            with _failing(entry), _removed_on_failure(directory, name):
                                step(directory, name, entry)

    def _write(self, directory: int, name: bytes, entry: Entry) -> None:
        if not entry.is_file:
            if entry.is_symlink:
                os.symlink(entry.link, name, dir_fd=directory)
            else:
                os.mknod(name, stat.S_IFMT(entry.mode) | 0o600, entry.device, dir_fd=directory)
            with closed_after(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)) as file:
                self._set_attributes(path_of(file), entry)
            return
        assert entry.data is not None
        with closed_after(os.open(name, _CREATE, 0o600, dir_fd=directory)) as file:
            write_all(file, 0, entry.data)
            self._set_attributes(file, entry)
            if not entry.mode & stat.S_IRUSR:  # it cannot be opened again
                os.fsync(file)

    async def put_large(self, entry: Entry, pieces: AsyncIterable[Buffer]) -> None:
        with ExitStack() as stack:
            directory = await in_thread(lambda: stack.enter_context(self._directory(entry.parent)))
            name, offset = temporary_name(), 0
            stack.enter_context(_removed_on_failure(directory, name))
            file = await in_thread(lambda: os.open(name, _CREATE, 0o600, dir_fd=directory))
            stack.callback(os.close, file)
            async for piece in pieces:
                if not is_hole(piece):
                    await in_thread(partial(write_all, file, offset, piece))
                offset += len(piece)

            def finish() -> None:
                os.ftruncate(file, offset)
                self._set_attributes(file, entry)
                os.fsync(file)
                _rename(directory, name, entry)

            await in_thread(finish)

    async def put_clone(self, source: Source, path: bytes, entry: Entry) -> None:
        assert isinstance(source, LocalTree)
        await in_thread(partial(self._put_clone, source, path, entry))

    def _put_clone(self, source: LocalTree, path: bytes, entry: Entry) -> None:
        try:
            with source._directory(os.path.dirname(path)) as directory:
                old = source._open_to_read(os.path.basename(path), directory)
        except FileNotFoundError:
            entry.warning = VANISHED
            return
        name, done = temporary_name(), 0
        with closed_after(old), self._directory(entry.parent) as directory, _removed_on_failure(directory, name):
            now = os.fstat(old)
            entry.refresh(now.st_mode, now.st_size, now.st_mtime_ns)
            with closed_after(os.open(name, _CREATE, 0o600, dir_fd=directory)) as file:
                data_bytes = _end_of_data(old, now)
                while done < data_bytes and (copied := copy_some(old, done, done, data_bytes - done, file)):
                    done += copied
                if done == data_bytes < now.st_size:
                    os.ftruncate(file, now.st_size)
                self._set_attributes(file, entry)
                os.fsync(file)
            _rename(directory, name, entry)

    async def make_directory(self, entry: Entry) -> None:
        def make() -> None:
            with self._directory(entry.parent) as directory, suppress(FileExistsError):
                os.mkdir(os.path.basename(self.stored(entry.path)), stat.S_IMODE(entry.mode), dir_fd=directory)

        await in_thread(make)

    async def rename(self, path: bytes, name: bytes) -> None:
        def rename() -> None:
            with self._directory(os.path.dirname(path)) as directory:
                os.rename(os.path.basename(path), name, src_dir_fd=directory, dst_dir_fd=directory)

        await in_thread(rename)

    async def put_link(self, entry: Entry) -> bool:
        def link() -> bool:
            (above, _, first), name = entry.link.rpartition(b"/"), temporary_name()
            with self._directory(above) as source, self._directory(entry.parent) as directory:
                with suppress(FileNotFoundError):
                    if os.path.samestat(os.lstat(first, dir_fd=source), os.lstat(entry.name, dir_fd=directory)):
                        return False
                with _removed_on_failure(directory, name):
                    os.link(first, name, src_dir_fd=source, dst_dir_fd=directory, follow_symlinks=False)
                    _rename(directory, name, entry)
            return True

        return await in_thread(link)

    async def chmod(self, entry: Entry) -> None:
        def change() -> None:
            with self._found(entry.path) as file:
                os.chmod(_if_same_type(file, entry), stat.S_IMODE(entry.mode))

        await in_thread(change)

    async def touch(self, entry: Entry) -> None:
        def change() -> None:
            with self._found(entry.path) as file:
                set_times(_if_same_type(file, entry), _access_time_ns(entry), None)

        await in_thread(change)

    async def set_attributes(self, entry: Entry) -> None:
        def change() -> None:
            with self._found(entry.path) as file:
                self._set_attributes(_if_same_type(file, entry), entry)

        await in_thread(change)

    def _set_attributes(self, file: int | str, entry: Entry) -> None:
        """The owner comes first: a new one takes capabilities and set-id bits away."""
        if (owner := entry.new_owner) != (None, None):
            found = os.stat(file)
            if owner[0] not in (None, found.st_uid) or owner[1] != found.st_gid:
                _chown(file, entry)
        changes = attribute_changes(entry, _attribute_names(file, follows=True), self.exact)
        if changes and not (mode := os.stat(file).st_mode) & stat.S_IWUSR:
            os.chmod(file, mode & 0o1777 | stat.S_IWUSR)
        for name, value in changes:
            os.removexattr(file, name) if value is None else os.setxattr(file, name, value)
        if not entry.is_symlink:
            os.chmod(file, stat.S_IMODE(entry.mode))
        os.utime(file, ns=(_access_time_ns(entry), entry.mtime_ns))

    async def remove(self, entry: Entry) -> None:
        def remove() -> None:
            with suppress(FileNotFoundError), self._directory(entry.parent) as directory:
                (os.rmdir if entry.is_dir else os.unlink)(entry.name, dir_fd=directory)

        await in_thread(remove)

    async def flush(self) -> None:
        """Make the copy durable, by fsync and syncfs.

        syncfs(2) does not reach a mount of shoalfs, where any fsync covers all earlier changes of names.
        """

        def flush() -> None:
            with closed_after(os.open(self._top, os.O_RDONLY)) as top:
                os.fsync(top)
                syncfs(top)

        await in_thread(flush)


def _by_parent(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    return (list(siblings) for _, siblings in groupby(entries, lambda entry: entry.parent))


@contextmanager
def _failing(*entries: Entry) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        for entry in entries:
            entry.fail(error)


@contextmanager
def _removed_on_failure(directory: int, name: bytes) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with suppress(OSError):  # the next run removes it
            os.unlink(name, dir_fd=directory)
        raise


def _access_time_ns(entry: Entry) -> int:
    return time.time_ns() if entry.atime_ns is None else entry.atime_ns


def _identity(found: os.stat_result) -> bytes:
    return b"%d:%d" % (found.st_dev, found.st_ino)


def _attribute_names(file: int | str | bytes, *, follows: bool) -> list[bytes]:
    try:
        return list(map(os.fsencode, os.listxattr(file, follow_symlinks=follows)))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return []


def _chown(file: int | str, entry: Entry) -> None:
    try:
        os.chown(file, *(-1 if one is None else one for one in entry.new_owner))
    except OSError as error:
        if entry.owner is not None or error.errno not in (errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP):
            raise
        if keep_group(entry, ()):  # as for root on NFS, or in a user namespace
            entry.warning = OTHER_GROUP


def _if_same_type(file: int, entry: Entry) -> str:
    """A path to the open file."""
    if stat.S_IFMT((found := os.fstat(file)).st_mode) != stat.S_IFMT(entry.mode):
        raise changed_meanwhile()
    entry.check_replaces(found.st_mtime_ns)
    return path_of(file)


def _read_piece(file: int, entry: Entry, start: int) -> bytes:
    size_bytes = min(PIECE_BYTES, entry.size_bytes - start)
    data, now = read_all(file, start, size_bytes), os.fstat(file)
    if (len(data), now.st_size, now.st_mtime_ns) != (size_bytes, entry.size_bytes, entry.mtime_ns):
        raise changed_meanwhile()
    return data


def _end_of_data(file: int, found: os.stat_result) -> int:
    """The size, less the only hole if that is at the end: after inline bytes it would be copied as zeros."""
    hole = 0
    try:
        if found.st_blocks * 512 < found.st_size:
            os.lseek(file, hole := os.lseek(file, 0, os.SEEK_HOLE), os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return hole
    return found.st_size


def _sync(directory: int, name: bytes, entry: Entry) -> None:
    if entry.is_file and entry.mode & stat.S_IRUSR:
        with closed_after(os.open(name, _READ, dir_fd=directory)) as file:
            os.fsync(file)
            if os.fstat(file).st_size != entry.size_bytes:
                raise OSError(errno.EIO, "the filesystem has not stored all of it")


def _rename(directory: int, name: bytes, entry: Entry) -> None:
    if entry.spares_newer:
        with suppress(FileNotFoundError):
            entry.check_replaces(os.lstat(entry.name, dir_fd=directory).st_mtime_ns)
    os.rename(name, entry.name, src_dir_fd=directory, dst_dir_fd=directory)
