"""ShoalFileSystem: shoal:// for fsspec, and so for pandas, pyarrow, zarr and all others that use it."""

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from shoalfs.adapters import fsspec_copies as copies
from shoalfs.adapters.clients import missing
from shoalfs.adapters.fsspec_copies import PrivateDirectories
from shoalfs.adapters.fsspec_files import Reader, TransactionWriter, Writer, open_raw
from shoalfs.base.limits import MIB
from shoalfs.client.connect import Target
from shoalfs.client.left_out import warn_of_links
from shoalfs.client.permissions import Permissions
from shoalfs.client.private_copies import local_permissions
from shoalfs.client.process_clients import shared_client
from shoalfs.client.python_file import WRITE_BUFFER_BYTES
from shoalfs.client.status import Entry, FileStatus
from shoalfs.client.sync_client import Client, run_with

try:
    from fsspec import AbstractFileSystem
    from fsspec.utils import stringify_path
except ImportError as error:
    raise missing("fsspec", "'shoalfs[fsspec]'") from error


_NS: Final = 1_000_000_000
_MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE)  # the last: removed while it was listed


class ShoalFileSystem(AbstractFileSystem):
    """The files of a cluster for fsspec, under ``shoal://``, without a mount.

    ``target``, ``root``, ``config`` and ``state`` are those of :func:`shoalfs.connect`; instances with the same ones
    share a client. With ``auto_mkdir``, writing a file creates its missing directories, as in an object store. With
    ``durable`` a file is on disks when it is closed, as after fsync(2); otherwise that takes some seconds.

    Nothing is cached here: the client has a cache that is always current. Unlike fsspec's defaults, calls that look for
    files raise every error but that of a missing name: a cluster that does not answer is not an empty one.

    >>> import fsspec
    >>> fs = fsspec.filesystem("shoal")
    >>> with fs.transaction:  # both files appear at the end of the block
    ...     fs.pipe("/tables/a", b"1")
    ...     fs.pipe("/tables/b", b"2")
    >>> fs.cat("shoal://tables/*")
    {'/tables/a': b'1', '/tables/b': b'2'}
    """

    protocol = "shoal"
    root_marker = "/"
    cachable = True

    def __init__(
        self,
        target: Target = None,
        root: str = "",
        config: str | None = None,
        state: str | None = None,
        auto_mkdir: bool = True,
        durable: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self.auto_mkdir = auto_mkdir
        self.durable = durable
        self._connect = lambda: shared_client(target, root=root, config=config, state=state)

    @property
    def client(self) -> Client:
        """The client, for what fsspec lacks."""
        return self._connect()

    @property
    def fsid(self) -> str:
        return f"shoal-{self.client.filesystem_id()}"

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        path = stringify_path(path)
        for prefix in ("shoal:/", "shoal::"):  # pathlib leaves one slash of the two
            path = path.removeprefix(prefix)
        return "/" + path.strip("/")

    # --- looking -----------------------------------------------------------------------------------------------------

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        """Symlinks are followed; ``islink`` marks them."""
        path = self._strip_protocol(path)
        status = self.client.stat(path, follow_symlinks=False)
        if not status.is_symlink:
            return _info(path, status)
        return _info(path, self.client.stat(path)) | {"islink": True}

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        """As :meth:`info` for each name, but symlinks to directories are of type other, so that nothing that follows
        directories goes round in circles."""
        path = self._strip_protocol(path)
        try:
            entries = self.client.scandir(path)
        except NotADirectoryError:
            return [self.info(path)] if detail else [path]
        above = path.rstrip("/")
        if not detail:
            return [f"{above}/{entry.name}" for entry in entries]
        links = self._link_targets(above, entries, warns=kwargs.get("descends", False))
        return [links.get(entry.raw_name) or _info(f"{above}/{entry.name}", entry.status) for entry in entries]

    def _link_targets(self, above: str, entries: Iterable[Entry], *, warns: bool) -> dict[bytes, dict[str, Any]]:
        links = [entry for entry in entries if entry.status.is_symlink]
        if not links:
            return {}
        infos, directories = {}, []
        targets = self.client.stat_many([f"{above}/{entry.name}" for entry in links])
        for entry, target in zip(links, targets, strict=True):
            if isinstance(target, OSError) and target.errno not in (*_MISSING, errno.EACCES):
                raise target
            info = _info(f"{above}/{entry.name}", entry.status if isinstance(target, OSError) else target)
            infos[entry.raw_name] = info | {"islink": True, "type": "file" if info["type"] == "file" else "other"}
            if info["type"] == "directory":
                directories.append(info["name"])
        if warns and directories:
            warn_of_links(directories[0], len(directories))
        return infos

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self.client.exists(self._strip_protocol(path))

    def lexists(self, path: str, **kwargs: Any) -> bool:
        return self._status(path, follow_symlinks=False) is not None

    def isfile(self, path: str) -> bool:
        return (status := self._status(path)) is not None and status.is_file

    def isdir(self, path: str) -> bool:
        return (status := self._status(path)) is not None and status.is_dir

    def _status(self, path: str, *, follow_symlinks: bool = True) -> FileStatus | None:
        """Return the status of a path, or None if there is no such name."""
        client = self.client
        try:
            return client.stat(self._strip_protocol(path), follow_symlinks=follow_symlinks)
        except OSError as error:
            _raise_unless_missing(error)
            return None

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **kwargs: Any
    ) -> Iterator[Any]:
        """Walk a tree, as fsspec does.

        By default only missing directories are left out, and with a warning symlinks to directories. ``find``, ``glob``
        and ``du`` use this.
        """
        self._connect()  # a missing root is an error, too
        # fsspec passes other arguments on to subdirectories, but not on_error.
        on_error = kwargs.setdefault("on_error_below", on_error or _raise_unless_missing)
        kwargs["descends"] = maxdepth != 1  # for ls
        yield from super().walk(path, maxdepth, topdown=topdown, on_error=on_error, **kwargs)

    def sizes(self, paths: Iterable[str]) -> list[int]:
        found = self.client.stat_many([self._strip_protocol(path) for path in paths])
        return [_or_raise(one).size_bytes for one in found]

    def created(self, path: str) -> datetime:
        """The time of the last change of the file's attributes: that of its creation is not kept."""
        return _time(self.info(path)["created"])

    def modified(self, path: str) -> datetime:
        return _time(self.info(path)["mtime"])

    def checksum(self, path: str) -> int:
        """Another one after each change of the file's bytes, wherever it was made."""
        return int(self.ukey(path), 16)

    def ukey(self, path: str) -> str:
        status = self.client.stat(self._strip_protocol(path))
        return f"{status.ino:016x}{status.data_version:016x}{status.size_bytes:016x}"

    # --- directories and names ---------------------------------------------------------------------------------------

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        path = self._strip_protocol(path)
        if create_parents:
            self.client.makedirs(self._parent(path))
        self.client.mkdir(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if exist_ok:
            self.client.makedirs(self._strip_protocol(path))
        else:
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        self.client.rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        self.client.unlink(self._strip_protocol(path))

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        """A directory is removed with everything in it if ``recursive``. What is deeper than ``maxdepth`` stays, with
        the directories above it."""
        if "/" in self._strip_protocol(_as_list(path)):
            raise OSError(errno.EBUSY, "the root is not removed: check the path, or name what is in it with /*", path)
        for one in reversed(self.expand_path(path, maxdepth=maxdepth)):
            if not recursive or not self.client.stat(one, follow_symlinks=False).is_dir:
                self.client.unlink(one)
            elif maxdepth is None:
                self.client.remove_tree(one)
            else:  # as in fsspec, what a pattern matches is the first level
                self._remove_levels(one, maxdepth - (one not in self._strip_protocol(_as_list(path))))

    def _remove_levels(self, directory: str, levels: int) -> None:
        for entry in self.client.scandir(directory) if levels else ():
            below = f"{directory.rstrip('/')}/{entry.name}"
            if entry.status.is_dir:
                self._remove_levels(below, levels - 1)
            else:
                self.client.unlink(below)
        self._remove_if_empty(directory)

    def _remove_if_empty(self, directory: str) -> None:
        try:
            self.client.rmdir(directory)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise

    def mv(self, path1: str, path2: str, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        """One rename, also of a directory with everything in it; into ``path2`` if that is a directory. Of a list or a
        pattern each file is renamed to where ``copy`` would put it, and nothing else is removed but emptied
        directories."""
        if not isinstance(path1, str) or "*" in path1:
            emptied: dict[str, str] = {}
            self.copy(path1, path2, recursive=recursive, maxdepth=maxdepth, on_error="raise", moving=emptied)
            for directory in sorted(emptied.keys() - set(emptied.values()), reverse=True):
                self._remove_if_empty(directory)
            return
        old, new = self._strip_protocol(path1), self._strip_protocol(path2)
        if old != new and (stringify_path(path2).endswith("/") or self.isdir(new)):
            new = f"{new.rstrip('/')}/{os.path.basename(old)}"
        self._rename(old, new)

    def _rename(self, old: str, new: str) -> None:
        """Rename, but do not replace a file by a symlink to itself. rename(2) would do that; mv(1) refuses it."""
        if self.client.stat(old, follow_symlinks=False).is_symlink:
            target, replaced = self._status(old), self._status(new, follow_symlinks=False)
            if target is not None and replaced is not None and target.ino == replaced.ino:
                raise shutil.SameFileError(f"{old} and {new} are the same file")
        self._with_parent(new, lambda: self.client.rename(old, new))

    def copy(self, *args: Any, **kwargs: Any) -> None:
        """A copy is closed to the users who may not read its source, or enter a directory that is copied with it."""
        super().copy(*args, private=PrivateDirectories(), **kwargs)

    def put(self, *args: Any, **kwargs: Any) -> None:
        super().put(*args, private=PrivateDirectories(), **kwargs)

    def get(self, *args: Any, **kwargs: Any) -> None:
        super().get(*args, private=PrivateDirectories(), **kwargs)

    def cp_file(
        self,
        path1: str,
        path2: str,
        moving: dict[str, str] | None = None,
        private: PrivateDirectories | None = None,
        **kwargs: Any,
    ) -> None:
        """The copy shares the chunks of the file, so it takes as long for any size. ``moving`` is for :meth:`mv`: it
        gets each directory and its new path."""
        old, new, private = self._strip_protocol(path1), self._strip_protocol(path2), private or PrivateDirectories()

        def copy_file() -> None:
            run_with(self.client, lambda files: files.copy_file(old, new, within=private.limits_for(old)))

        if self.client.stat(old, follow_symlinks=moving is None).is_dir:
            self._copy_directory(old, copies.permissions_at(self.client, old), new, private)
            if moving is not None:
                moving[old] = new
        elif moving is None:
            self._with_parent(new, copy_file)
        else:
            try:
                self._rename(old, new)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                copy_file()
                self.client.unlink(old)

    def _copy_directory(self, source: str, permissions: Permissions, path: str, private: PrivateDirectories) -> None:
        copies.make_directory(self.client, path, [permissions, *private.limits_for(source)])
        if permissions.is_private:
            private.add(source, permissions, copies.permissions_at(self.client, path))

    def put_file(
        self, lpath: str, rpath: str, *args: Any, private: PrivateDirectories | None = None, **kwargs: Any
    ) -> None:
        self._refuse_same_file(lpath, rpath)
        source, permissions, private = os.fspath(lpath), local_permissions(lpath), private or PrivateDirectories()
        if stat.S_ISDIR(permissions.mode):
            self._copy_directory(source, permissions, self._strip_protocol(rpath), private)
        else:
            super().put_file(lpath, rpath, *args, sources=[permissions, *private.limits_for(source)], **kwargs)

    def get_file(
        self, rpath: str, lpath: Any = None, *args: Any, private: PrivateDirectories | None = None, **kwargs: Any
    ) -> None:
        if isinstance(lpath, str | os.PathLike):
            self._refuse_same_file(lpath, rpath)
            source, private = self._strip_protocol(rpath), private or PrivateDirectories()
            permissions = copies.permissions_at(self.client, source)
            copies.prepare_local(os.fspath(lpath), [permissions, *private.limits_for(source)])
            if stat.S_ISDIR(permissions.mode) and permissions.is_private:
                private.add(source, permissions, local_permissions(lpath))
        super().get_file(rpath, lpath, *args, **kwargs)

    def _refuse_same_file(self, local_path: str | os.PathLike[str], path: str) -> None:
        """The local file may be this very file in a mount, which has the same inode numbers."""
        if os.path.isfile(local_path) and (status := self._status(path)) is not None:
            with suppress(FileNotFoundError):
                local = os.stat(local_path)
                if (local.st_ino, local.st_size, local.st_mtime_ns) == (status.ino, status.size_bytes, status.mtime_ns):
                    raise shutil.SameFileError(f"{local_path} and {self.unstrip_protocol(path)} are the same file")

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        path = self._strip_protocol(path)
        if truncate or not self.exists(path):
            self.pipe_file(path, b"")
        else:
            self.client.utime(path)

    # --- bytes -------------------------------------------------------------------------------------------------------

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        return self.client.read(self._strip_protocol(path), start, end)

    def cat_ranges(
        self,
        paths: list[str],
        starts: int | list[int | None] | None,
        ends: int | list[int | None] | None,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[Any]:
        """Many ranges are read at a time. ``max_gap`` has no meaning here."""
        first = starts if isinstance(starts, list) else [starts] * len(paths)
        last = ends if isinstance(ends, list) else [ends] * len(paths)
        found = self.client.read_ranges(list(zip(map(self._strip_protocol, paths), first, last, strict=True)))
        return list(found) if on_error == "return" else [_or_raise(data) for data in found]

    def cat(self, path: str | list[str], recursive: bool = False, on_error: str = "raise", **kwargs: Any) -> Any:
        """Many files take few requests."""
        paths = self.expand_path(path, recursive=recursive)
        if isinstance(path, str) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], **kwargs)
        if kwargs:
            return super().cat(path, recursive=recursive, on_error=on_error, **kwargs)
        found = dict(zip(paths, self.client.read_many(paths), strict=True))
        if on_error == "return":
            return found
        if on_error == "raise":
            return {path: _or_raise(data) for path, data in found.items()}
        return {path: data for path, data in found.items() if not isinstance(data, OSError)}

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        path = self._strip_protocol(path)
        if mode == "create" or self._intrans:
            with self.open(path, "xb" if mode == "create" else "wb") as file:
                file.write(value)
        else:
            self._with_parent(path, lambda: self.client.write(path, value, durable=self.durable))

    def pipe(self, path: str | dict[str, bytes], value: bytes | None = None, **kwargs: Any) -> None:
        """Many files are written at a time."""
        if not isinstance(path, dict) or kwargs or self._intrans:
            super().pipe(path, value, **kwargs)
            return
        files = {self._strip_protocol(one): data for one, data in path.items()}
        errors = self.client.write_many(files.items(), durable=self.durable)
        if self.auto_mkdir and any(isinstance(error, FileNotFoundError) for error in errors):
            for parent in {self._parent(one) for one in files}:
                self.client.makedirs(parent)
            errors = self.client.write_many(files.items(), durable=self.durable)
        for error in filter(None, errors):
            raise error

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        sources: Sequence[Permissions] = (),
        **kwargs: Any,
    ) -> Any:
        """Open a file in any binary mode of Python's open(). A transaction cannot change a file in place.

        ``sources``: the permissions of what it will be a copy of.
        """
        buffer_bytes = block_size or (MIB if mode == "rb" or "+" in mode else WRITE_BUFFER_BYTES)
        if mode == "rb":
            return Reader(open_raw(self.client, path, mode), path, buffer_bytes, self.open)
        if "+" in mode:
            if not autocommit or self.durable:
                raise ValueError(f"{path}: mode {mode} is not supported in a transaction, nor with durable=True")
            return self._with_parent(path, lambda: self.client.open(path, mode, buffering=buffer_bytes))
        if autocommit:
            self._with_parent(path, lambda: copies.prepare_file(self.client, path, sources))
            raw = self._with_parent(path, lambda: open_raw(self.client, path, mode))
            return Writer(raw, path, buffer_bytes, durable=self.durable)
        return self._with_parent(
            path, lambda: TransactionWriter(self.client, path, mode, buffer_bytes, sources, durable=self.durable)
        )

    def _with_parent[T](self, path: str, change: Callable[[], T]) -> T:
        """Make the change; if the directory of the path was missing, make that and repeat."""
        try:
            return change()
        except FileNotFoundError:
            if not self.auto_mkdir:
                raise
        self.client.makedirs(self._parent(path))
        return change()


def _as_list(path: str | list[str]) -> list[str]:
    return path if isinstance(path, list) else [path]


def _raise_unless_missing(error: OSError) -> None:
    if error.errno not in _MISSING:
        raise error


def _info(path: str, status: FileStatus) -> dict[str, Any]:
    kind = "directory" if status.is_dir else "file" if status.is_file else "other"
    return {
        "name": path,
        "size": status.size_bytes,
        "type": kind,
        "created": status.ctime_ns / _NS,
        "mtime": status.mtime_ns / _NS,
        "mode": status.mode,
        "uid": status.uid,
        "gid": status.gid,
        "ino": status.ino,
        "nlink": status.nlink,
        "islink": stat.S_ISLNK(status.mode),
    }


def _time(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def _or_raise[T](result: T | OSError) -> T:
    if isinstance(result, OSError):
        raise result
    return result
