"""Shows how far long work is, how fast it goes and how long it will take.

All goes to stderr: as a bar at a terminal, and else as a line now and then, so that work of a few seconds says nothing.
rich draws the bar. The rate is computed here, because the lines need it too, and loading rich for them would cost each
command 37 ms and 5 MiB.
"""

import io
import os
import stat
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, BinaryIO, Final, Self

from shoalfs.base.printable import printable
from shoalfs.base.units import duration, size
from shoalfs.process import advice

if TYPE_CHECKING:
    from rich.progress import Progress

BYTES: Final = "bytes"
_LINE_S: Final = 10.0
_SAMPLES: Final = 30  # a second or more apart: the rate is that of this time
_FILE_BYTES: Final = 64 * 1024  # for the time left, a file takes as long as this much data, besides its own


def progress() -> Progress:
    """A description and a bar for each task; it shows nothing unless stderr is a terminal."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    columns = TextColumn("{task.description}", markup=False), BarColumn()
    return Progress(*columns, console=Console(stderr=True), disable=not sys.stderr.isatty(), transient=True)


class Meter:
    """One piece of work, shown while this is entered. ``unit``: BYTES, or the plural of what is counted. ``total``
    None: it is not known. Work in bytes may count its files too, which decide the time of small ones."""

    def __init__(
        self, what: str, unit: str, total: int | None = None, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._what = printable(what)
        self._unit = unit
        self._clock_s = clock_s
        self.total = total
        self.done = 0
        self._files = self._total_files = 0
        self._samples = deque([(clock_s(), 0, 0)], maxlen=_SAMPLES)
        self._line_at_s = clock_s() + _LINE_S
        self._bars: Progress | None = None

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            self._bars = progress()
            self._task = self._bars.add_task(self._line(), total=self.total)
            self._bars.start()
        return self

    def __exit__(self, *raised: object) -> None:
        if self._bars is not None:
            self._bars.stop()

    def expect(self, total: int, files: int) -> None:
        self.total, self._total_files = total, files

    def count_files(self, count: int) -> None:
        self._files += count

    def advance(self, count: int) -> None:
        """Count ``count`` more as done. Cheap enough for each row or chunk; 0 shows that the work stands."""
        self.done += count
        now_s = self._clock_s()
        if now_s - self._samples[-1][0] < 1:
            return
        self._samples.append((now_s, self.done, self._files))
        if self._bars is not None:
            self._bars.update(self._task, description=self._line(), total=self.total, completed=self.done)
        elif now_s >= self._line_at_s:
            self._line_at_s = now_s + _LINE_S
            print(self._line(), file=sys.stderr, flush=True)

    def _line(self) -> str:
        amount, unit = (size, "") if self._unit == BYTES else (str, f" {self._unit}")
        total = None if self.total is None else max(self.total, self.done)  # it may have grown meanwhile
        parts = [amount(self.done) + ("" if total is None else f" of {amount(total)}") + unit]
        if self._files or self._total_files:
            parts.append(f"{self._files}{f' of {self._total_files}' if self._total_files else ''} files")
        (since_s, before, files_before), (now_s, done, files) = self._samples[0], self._samples[-1]
        if now_s > since_s:
            rate = max(0, done - before) / (now_s - since_s)
            parts.append(f"{amount(round(rate))}/s")
            if total is not None and (speed := rate + _FILE_BYTES * (files - files_before) / (now_s - since_s)):
                left = total - done + _FILE_BYTES * max(0, self._total_files - files)
                parts.append(f"about {duration(round(1000 * left / speed))} left")
        return f"{self._what}: {', '.join(parts)}"


class _Counted(io.RawIOBase):
    def __init__(self, descriptor: int, meter: Meter) -> None:
        self._descriptor = descriptor
        self._meter = meter

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = os.readv(self._descriptor, [buffer])
        self._meter.advance(count)
        return count


@contextmanager
def metered(what: str, file: BinaryIO) -> Iterator[BinaryIO]:
    """Yield ``file`` wrapped so that reading it shows progress.

    Nothing of it may have been read yet. Of a pipe the end is unknown.
    """
    found = os.fstat(file.fileno())
    with Meter(what, BYTES, found.st_size if stat.S_ISREG(found.st_mode) else None) as meter:
        yield io.BufferedReader(_Counted(file.fileno(), meter))


def say(line: str) -> None:
    """Print a step that was taken, for people: on stderr, so that stdout has only data."""
    print(printable(advice.qualified(line)), file=sys.stderr, flush=True)
