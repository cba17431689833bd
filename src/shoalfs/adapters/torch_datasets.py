"""Datasets of files for PyTorch, which read a batch at once, and fetch ahead what their worker will need next."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from shoalfs.adapters.clients import explained, missing
from shoalfs.adapters.epoch import Batch
from shoalfs.adapters.frozen_batches import FrozenBatches
from shoalfs.adapters.mounted_files import fetch_in_mount, read_into_kernel
from shoalfs.adapters.read_ahead import AHEAD_BYTES_DEFAULT, ReadAhead
from shoalfs.client.connect import Target
from shoalfs.client.mount_paths import client_path
from shoalfs.client.process_clients import shared_client
from shoalfs.datasets.version import Files

try:
    from torch.utils.data import Dataset
except ImportError as error:
    raise missing("torch", "'shoalfs[torch]'") from error


class _ReadAheadDataset(Dataset):
    """The base of datasets that fetch their coming batches in the background.

    ``ahead_bytes`` is the memory for files that were fetched and not read yet, in each worker.
    """

    def __init__(self, ahead_bytes: int) -> None:
        self._ahead_bytes = ahead_bytes
        self._ahead: tuple[int, ReadAhead] | None = None  # of the process with this number

    def _fetch(self, indices: Sequence[int]) -> int:
        """Bring the files into a cache. Returns their total size."""
        raise NotImplementedError

    def _reading(self, indices: Sequence[int]) -> bool:
        """Call this before a batch is read. False: it was not fetched ahead."""
        if not isinstance(indices, Batch):
            return False
        if self._ahead is None or self._ahead[0] != os.getpid():
            self._ahead = os.getpid(), ReadAhead(self._fetch, self._ahead_bytes)
        if indices.is_first:
            self._ahead[1].forget()
        return self._ahead[1].reading(indices)

    def _go_on(self, indices: Sequence[int]) -> None:
        """Call this when the batch was read, so that nothing that is fetched ahead delays it."""
        if isinstance(indices, Batch) and self._ahead is not None:
            self._ahead[1].expect(indices.coming)

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_ahead": None}


class FileDataset(_ReadAheadDataset):
    """A dataset of files that are read without a mount. Item n is ``load(paths[n], data)``, by default the bytes.

    Paths are those of a client, or ``shoal://`` URLs, or the ``files()`` of :func:`shoalfs.open_dataset`. ``target``,
    ``root``, ``config`` and ``state`` are those of :func:`shoalfs.connect`. Each worker has a client of its own.
    Reading raises OSError with the path; an error of ``load`` has a note with the path.

    >>> from shoalfs.torch import FileDataset
    >>> with shoalfs.connect() as client:
    ...     client.write("/cat.txt", b"meow")
    >>> dataset = FileDataset(["/cat.txt"], lambda path, data: (path, data.decode()))
    >>> dataset[0]
    ('/cat.txt', 'meow')
    """

    def __init__(
        self,
        paths: Sequence[str],
        load: Callable[[str, bytes], Any] | None = None,
        *,
        target: Target = None,
        root: str = "",
        config: str | None = None,
        state: str | None = None,
        ahead_bytes: int = AHEAD_BYTES_DEFAULT,
    ) -> None:
        super().__init__(ahead_bytes)
        self.paths = paths
        self.load = load
        self._frozen: FrozenBatches | None = None  # of the current epoch
        self._client = partial(shared_client, target, root=root, config=config, state=state, ahead_bytes=ahead_bytes)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        paths = [self.paths[index] for index in indices]
        self._reading(indices)
        if isinstance(self.paths, Files):
            found = self._read_frozen(self.paths, indices)
        else:
            found = self._client().read_many([client_path(path) for path in paths])
        self._go_on(indices)
        return [self._item(path, data) for path, data in zip(paths, found, strict=True)]

    def _read_frozen(self, files: Files, indices: Sequence[int]) -> list[bytes | OSError]:
        if not isinstance(indices, Batch):
            return files.read(indices)
        if indices.is_first or self._frozen is None:
            self._frozen = FrozenBatches(files, indices.run_files)
        return self._frozen.read(indices)

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_frozen": None}

    def _item(self, path: str, data: bytes | OSError) -> Any:
        if isinstance(data, OSError):
            raise explained(data, path)
        if self.load is None:
            return data
        try:
            return self.load(path, data)
        except Exception as error:
            error.add_note(f"in {path}")
            raise

    def _fetch(self, indices: Sequence[int]) -> int:
        if self._frozen is not None:
            return self._frozen.fetch(indices)
        return self._client().prefetch([client_path(self.paths[index]) for index in indices])


class MountedDataset(_ReadAheadDataset):
    """Wraps a dataset that reads files of a mount, so that its files are fetched ahead, a batch at a time.

    ``paths[n]`` is the file that item n needs. The files are read into the kernel's cache, where the dataset finds
    them.

    >>> from pathlib import Path
    >>> from shoalfs.torch import EpochLoader, MountedDataset
    >>> class Texts(list):
    ...     def __getitem__(self, index):
    ...         return super().__getitem__(index).read_text()
    >>> paths = [Path("/mnt/shoal/cat.txt")]
    >>> _ = paths[0].write_text("meow")
    >>> list(EpochLoader(MountedDataset(Texts(paths), paths), batch_size=1))
    [['meow']]
    """

    def __init__(
        self, dataset: Any, paths: Sequence[str | os.PathLike[str]], *, ahead_bytes: int = AHEAD_BYTES_DEFAULT
    ) -> None:
        super().__init__(ahead_bytes)
        if len(dataset) != len(paths):
            raise ValueError(f"{len(paths)} paths for {len(dataset)} items: expected one path for each item")
        self.dataset = dataset
        self.paths = paths

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[index]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        if not self._reading(indices):
            fetch_in_mount([self.paths[index] for index in indices])
        many = getattr(self.dataset, "__getitems__", None)
        items = list(many(indices)) if callable(many) else [self.dataset[index] for index in indices]
        self._go_on(indices)
        return items

    def _fetch(self, indices: Sequence[int]) -> int:
        return read_into_kernel([self.paths[index] for index in indices])
