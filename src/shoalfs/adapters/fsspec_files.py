"""Files as fsspec expects them: readers that know their size, and writers that a transaction commits."""

import io
import os
import secrets
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, cast

from shoalfs.adapters.fsspec_copies import permissions_at, prepare_file
from shoalfs.client.permissions import Permissions
from shoalfs.client.python_file import PythonFile
from shoalfs.client.read_buffer import BufferedFile
from shoalfs.client.sync_client import Client


def open_raw(client: Client, path: str, mode: str) -> PythonFile:
    """The file below Python's buffers."""
    return cast("PythonFile", client.open(path, mode, buffering=0))


class Reader(BufferedFile):
    """A buffered file for reading. ``reopen`` opens the file again in the process that gets this object by pickle."""

    def __init__(self, raw: PythonFile, path: str, buffer_bytes: int, reopen: Callable[[str], io.IOBase]) -> None:
        super().__init__(raw, buffer_bytes)
        self.path = path
        self._reopen = reopen

    @cached_property
    def size(self) -> int:
        """The size when it was first asked for."""
        position = self._file.tell()
        size_bytes = self._file.seek(0, os.SEEK_END)
        self._file.seek(position)  # the buffer above continues from there
        return size_bytes

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _reopened, (self._reopen, self.path, self.tell())


def _reopened(reopen: Callable[[str], io.IOBase], path: str, position: int) -> io.IOBase:
    file = reopen(path)
    file.seek(position)
    return file


class Writer(io.BufferedWriter):
    """A buffered file for writing. If ``durable``, it is on disks when :meth:`close` has returned."""

    def __init__(self, raw: PythonFile, path: str, buffer_bytes: int, *, durable: bool) -> None:
        super().__init__(raw, buffer_bytes)
        self.path = path
        self._file = raw
        self._durable = durable
        raw.keep_until_closed()

    def close(self) -> None:
        try:
            if self._durable and not self.closed:
                self.flush()
                self._file.sync()
        finally:
            super().close()


class TransactionWriter(Writer):
    """A file that gets its name when the transaction is committed. Until then it is a hidden file beside that name.

    It is as private as the file that it replaces, and as its ``sources``.
    """

    def __init__(
        self, client: Client, path: str, mode: str, buffer_bytes: int, sources: Sequence[Permissions], *, durable: bool
    ) -> None:
        directory, name = os.path.split(path)
        self._client = client
        self._hidden = f"{directory.rstrip('/')}/.{name[:50]}.{secrets.token_hex(8)}"
        self._replace = "x" not in mode
        if self._replace and client.exists(path):
            sources = [permissions_at(client, path), *sources]
            if "a" in mode:
                client.copy_file(path, self._hidden)
        prepare_file(client, self._hidden, sources)
        raw = open_raw(client, self._hidden, "ab" if "a" in mode else "wb")
        super().__init__(raw, path, buffer_bytes, durable=durable)

    def commit(self) -> None:
        """Give the file its name, in place of a file that has it. Raises FileExistsError for one opened with x."""
        self.close()
        self._client.rename(self._hidden, self.path, replace=self._replace)

    def discard(self) -> None:
        """Remove the file."""
        self.close()
        self._client.unlink(self._hidden)
