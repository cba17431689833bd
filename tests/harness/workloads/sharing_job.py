"""A job whose two mounts take turns in one directory. What one has written is compared at once through the other."""

import fcntl
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

from harness.waits import wait_until

_SIZES = (0, 3_000, 20_457, 200_000, 1_500_000)
_NAMES = 20
_TABLE_BYTES = 5 << 20
_PAUSE_S = 0.2
_PATIENCE_S = 90.0


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


class SharingJob:
    """It begins at once, in a thread. ``views``: a new directory, as each mount shows it."""

    def __init__(self, *views: Path) -> None:
        self._views, self._random = views, Random(1)
        self._turns, self._is_stopped = 0, threading.Event()
        self._files = {"log": b"", "table": self._random.randbytes(_TABLE_BYTES)}
        views[0].mkdir()
        (views[0] / "table").write_bytes(self._files["table"])
        threads = ThreadPoolExecutor(1)
        self._running = threads.submit(self._run)
        threads.shutdown(wait=False)

    def wait_progress(self) -> None:
        """Until each mount has had a whole turn. Raises what the job has met."""
        goal = self._turns + 3
        wait_until(lambda: self._turns >= goal or self._running.done(), f"{goal} turns", _PATIENCE_S)
        if self._running.done():
            self._running.result()

    def stop(self) -> dict[str, bytes]:
        """Returns the files that the directory must have."""
        self._is_stopped.set()
        self._running.result(_PATIENCE_S)
        return self._files

    def _run(self) -> None:
        """The table stays open on both mounts."""
        with open(self._views[0] / "table", "r+b") as first, open(self._views[1] / "table", "r+b") as second:
            while not self._is_stopped.wait(_PAUSE_S):
                order = 1 if self._turns % 2 else -1
                self._save_and_log(*self._views[::order])
                self._update(*(first.fileno(), second.fileno())[::order])
                self._turns += 1

    def _save_and_log(self, here: Path, there: Path) -> None:
        name = f"part-{self._random.randrange(_NAMES)}"
        self._files[name] = self._random.randbytes(self._random.choice(_SIZES))
        (here / "new").write_bytes(self._files[name])
        (here / "new").rename(here / name)
        with open(here / "log", "ab") as log:
            log.write(line := f"{self._turns} {name}\n".encode())
        self._files["log"] += line
        for one in (name, "log"):
            assert (there / one).read_bytes() == self._files[one], f"turn {self._turns}: {there / one} differs"
        assert set(os.listdir(there)) == self._files.keys(), f"turn {self._turns}: {there} has other names"

    def _update(self, writer: int, reader: int) -> None:
        data, table = self._random.randbytes(50_000), self._files["table"]
        offset = self._random.randrange(_TABLE_BYTES - len(data))
        fcntl.flock(writer, fcntl.LOCK_EX)
        os.pwrite(writer, data, offset)
        fcntl.flock(writer, fcntl.LOCK_UN)
        self._files["table"] = table[:offset] + data + table[offset + len(data) :]
        assert os.pread(reader, len(data), offset) == data, f"turn {self._turns}: the table differs at {offset}"
