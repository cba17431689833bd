"""FrozenBatches: the files of a frozen data set that one worker has fetched for an epoch, and not read yet."""

import threading
from collections.abc import Sequence

from shoalfs.datasets.order import Groups
from shoalfs.datasets.version import Files


def groups_for(paths: object, window_bytes: int, *, shuffle: bool) -> Groups | None:
    """The groups to shuffle by; None: there is no window. Raises ValueError if there can be none."""
    if not window_bytes:
        return None
    if window_bytes < 0 or not shuffle or not isinstance(paths, Files):
        raise ValueError("window_bytes: needs a size above 0, shuffle=True, and files of shoalfs.open_dataset")
    _ = paths.groups.place_of  # computed before the workers fork, so that they share it
    return paths.groups


class FrozenBatches:
    """Fetches and holds the files of one worker's coming batches.

    With each file its whole run of ``run_files`` is fetched, because the order of the epoch gives it to this worker
    within one window. A file is dropped when it is read. Safe to use from several threads.
    """

    def __init__(self, files: Files, run_files: int) -> None:
        self._files = files
        self._run_files = run_files
        self._held: dict[int, bytes] = {}
        self._is_fetched = bytearray(len(files) // run_files + 1 if run_files > 1 else 0)  # by run
        self._fetching = threading.Lock()

    def fetch(self, indices: Sequence[int]) -> int:
        """Fetch these files, and return their size. One that fails is left to :meth:`read`."""
        if self._run_files == 1:
            self._hold(indices)
        elif not all(index in self._held for index in indices):
            with self._fetching:
                groups, length = self._files.groups, self._run_files
                runs = {run for index in indices if not self._is_fetched[run := groups.place_of[index] // length]}
                self._hold([index for run in runs for index in groups.file_at[run * length : (run + 1) * length]])
                for run in runs:
                    self._is_fetched[run] = True
        return sum(len(self._held.get(index, b"")) for index in indices)

    def _hold(self, indices: Sequence[int]) -> None:
        found = zip(indices, self._files.read(indices), strict=True)
        self._held.update({index: data for index, data in found if isinstance(data, bytes)})

    def read(self, indices: Sequence[int]) -> list[bytes | OSError]:
        if self._run_files > 1:
            self.fetch(indices)
        held = [self._held.pop(index, None) for index in indices]
        missing = [index for index, data in zip(indices, held, strict=True) if data is None]
        rest = iter(self._files.read(missing) if missing else ())
        return [next(rest) if data is None else data for data in held]
