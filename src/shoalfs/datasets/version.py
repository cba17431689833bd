"""Version: a frozen data set for programs with threads, without root and without EROFS in the kernel."""

import errno
import fnmatch
import hashlib
import io
import os
import re
import stat
from array import array
from collections.abc import Iterable, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Self, cast, overload

from shoalfs.base.limits import MIB
from shoalfs.client.connect import Target
from shoalfs.client.left_out import warn_of_links
from shoalfs.client.paths import Path
from shoalfs.client.process_clients import shared_client
from shoalfs.client.read_buffer import BufferedFile, RawFile
from shoalfs.client.sync_client import Client, run_with
from shoalfs.datasets import catalog
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.image import load_manifest, read_rows
from shoalfs.datasets.manifest import BLOCK, DIRECTORY, LEADS_NOWHERE, SYMLINK, Row, error_of
from shoalfs.datasets.order import Groups

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

    from shoalfs.client.python_file import PythonFile


def open_dataset(
    version: str, target: Target = None, *, root: str = "", config: str | None = None, state: str | None = None
) -> Version:
    """Open a frozen version of a data set, named NAME:TAG or NAME@DIGEST.

    The other arguments are those of :func:`shoalfs.connect`. Without them, NAME may be a directory in a mount.
    Raises ValueError for a text of another form, and OSError.

    After `shoal dataset create images:v1 ./images`:

    >>> with shoalfs.open_dataset("images:v1") as version:
    ...     list(version.files("train/*.jpg")), version.read("train/cat/1.jpg")
    (['train/cat/1.jpg', 'train/dog/1.jpg'], b'meow')
    """
    if version.startswith("/") and not (target or root or config or state):
        reference, path = catalog.read_name(version)
        if path and path.mount and os.path.isdir(path.local):
            return Version(shared_client(path.mount.mds), reference)
    reference = Reference.parse(version)
    return Version(shared_client(target, root=root, config=config, state=state), reference)


class Version:
    """An open version of a data set. :func:`open_dataset` makes one.

    It stays the same version if its tag moves, also in processes that get it by fork or pickle. Paths begin at its
    root. All methods raise OSError, and are safe to use from several threads.
    """

    def __init__(self, client: Client, reference: Reference) -> None:
        self._client = client
        self._reference = run_with(client, partial(catalog.resolve, reference=reference))
        self.name, self.digest = self._reference.name, self._reference.digest
        self._file = cast("PythonFile", client.open(self._reference.image_path, "rb", buffering=0))
        self.manifest = self._file.run_with(partial(load_manifest, version=self._reference))

    def __str__(self) -> str:
        return str(self._reference)

    def __reduce__(self) -> tuple[Any, ...]:
        return Version, (self._client, self._reference)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def close(self) -> None:
        self._file.close()

    def stat(self, path: Path, *, follow_symlinks: bool = True) -> Row:
        """Return the entry of a path, with its ``mode``, ``size_bytes`` and ``sha256``."""
        return self.manifest.row(self._number(path, follow=follow_symlinks))

    def listdir(self, path: Path = "") -> list[str]:
        number = self._number(path)
        if self.manifest.row(number).mode != DIRECTORY:
            raise error_of(errno.ENOTDIR, os.fspath(path))
        return [os.fsdecode(self.manifest.key(child).partition(b"\0")[2]) for child in self.manifest.children(number)]

    def readlink(self, path: Path) -> bytes:
        row = self.stat(path, follow_symlinks=False)
        if row.mode != SYMLINK:
            raise error_of(errno.EINVAL, os.fspath(path))
        return self.read_row(row)

    def read(self, path: Path, start: int | None = None, end: int | None = None) -> bytes:
        """All bytes of a file, or those that ``[start:end]`` takes of them."""
        return self.read_row(self.manifest.row(self._file_number(path)), start, end)

    def open(self, path: Path) -> io.BufferedReader:
        """As Python's open() with the mode "rb"."""
        row = self.manifest.row(self._file_number(path))
        return BufferedFile(_File(self, row), max(1, min(MIB, row.size_bytes)))

    def files(self, pattern: str = "*") -> Files:
        """The files, and the symlinks to files, whose paths match: as in fnmatch, ``*`` also matches slashes. They are
        sorted by directory and name. Warns of other symlinks behind which files might match."""
        matches = re.compile(fnmatch.translate(pattern)).match
        names, numbers = array("I"), array("I")
        fixed, links = os.fsencode(re.split(r"[*?\[]", pattern)[0]), array("I")
        for name in self.manifest.numbers:
            mode, path = self.manifest.row(name).mode, self.manifest.path(name)
            if mode != DIRECTORY and matches(os.fsdecode(path)):
                number = self._number(path) if mode == SYMLINK else name
                if number == name or stat.S_ISREG(self.manifest.row(number).mode):
                    names.append(name)
                    numbers.append(number)
                    continue
            if (
                mode == SYMLINK
                and (path.startswith(fixed) or fixed.startswith(path + b"/"))
                and not self._is_file(path)
            ):
                links.append(name)
        if links:
            warn_of_links(os.fsdecode(self.manifest.path(links[0])), len(links))
        if not names:
            raise FileNotFoundError(errno.ENOENT, f"{self}: no file matches {pattern!r}")
        return Files(self, names, numbers)

    def select(self, paths: Iterable[Path]) -> Files:
        """Return these files, in this order."""
        names, numbers = array("I"), array("I")
        for path in paths:
            names.append(self._number(path, follow=False))
            numbers.append(names[-1] if stat.S_ISREG(self.manifest.row(names[-1]).mode) else self._file_number(path))
        return Files(self, names, numbers)

    def read_row(self, row: Row, start: int | None = None, end: int | None = None) -> bytes:
        first, last, _ = slice(start, end).indices(row.size_bytes)
        return bytes(self._file.run_with(lambda file: file.read_at(row.block * BLOCK + first, max(0, last - first))))

    def read_rows(self, rows: Sequence[Row]) -> list[bytes | OSError]:
        return self._file.run_with(partial(read_rows, rows=rows))

    def _number(self, path: Path, *, follow: bool = True) -> int:
        return self.manifest.resolve(os.fsencode(path), self.read_row, follow=follow)

    def _is_file(self, path: Path) -> bool:
        try:
            return self.stat(path).mode != DIRECTORY
        except OSError as error:
            if error.errno not in LEADS_NOWHERE:
                raise
            return False

    def _file_number(self, path: Path) -> int:
        number = self._number(path)
        if self.manifest.row(number).mode == DIRECTORY:
            raise error_of(errno.EISDIR, os.fspath(path))
        return number


class Files(Sequence[str]):
    """Paths of a version, which FileDataset and file_dataset take instead of a list. ``names`` are their entries,
    ``numbers`` those to which symlinks lead."""

    def __init__(self, version: Version, names: array[int], numbers: array[int]) -> None:
        self.version = version
        self._names = names
        self._numbers = numbers

    def __len__(self) -> int:
        return len(self._names)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> Files: ...
    def __getitem__(self, index: int | slice) -> str | Files:
        if isinstance(index, slice):
            return Files(self.version, self._names[index], self._numbers[index])
        return os.fsdecode(self.version.manifest.path(self._names[index]))

    def row(self, index: int) -> Row:
        return self.version.manifest.row(self._numbers[index])

    def read(self, indices: Sequence[int]) -> list[bytes | OSError]:
        """The bytes of each of these files, or its error."""
        found = zip(indices, self.version.read_rows([self.row(index) for index in indices]), strict=True)
        return [OSError(one.errno, one.strerror, self[at]) if isinstance(one, OSError) else one for at, one in found]

    @cached_property
    def groups(self) -> Groups:
        return Groups(map(self.version.manifest.row, self._numbers))

    @cached_property
    def selection_hash(self) -> str:
        return hashlib.blake2b(self._names, digest_size=8).hexdigest()


class _File(RawFile):
    def __init__(self, version: Version, row: Row) -> None:
        self._version = version
        self._row = row
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._row.size_bytes}.get(whence)
        if base is None or base + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = base + offset
        return self._position

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")[: self.fill_bytes(start := self._position)]
        data = self._take(start + len(view))
        self.filled(start, len(data))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._take(self._row.size_bytes)

    def _take(self, end: int) -> bytes:
        data = self._version.read_row(self._row, self._position, end)
        self._position += len(data)
        return data
