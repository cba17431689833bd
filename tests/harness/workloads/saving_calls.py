"""Random calls of several programs that save files at once, which the native extension can mostly answer itself."""

import os
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path

_DATA = random.Random(1).randbytes(100_000)
_SIZES = (0, 10, 300, 300, 3_000, 3_000, 30_000)  # the last needs a chunk


class SavingCalls:
    """Makes each call below all ``tops``. The programs take turns, so other files are closed before one is renamed."""

    def __init__(self, tops: Sequence[Path], seed: str) -> None:
        self._tops, self._chance, self._numbers = tops, random.Random(seed), count()
        self._saved: list[str] = []
        for directory in ("out", "tmp"):
            self._each(os.mkdir, directory)
        self._programs = [self._program(f"part{number}") for number in range(4)]

    def call(self) -> None:
        next(self._chance.choice(self._programs))

    def _each(self, call: Callable[..., object], *names: str) -> None:
        for top in self._tops:
            call(*(top / name for name in names))

    def _program(self, draft: str) -> Iterator[None]:
        """Each of its files begins under the same name."""
        chance = self._chance
        while True:
            name, final = f"{chance.choice(('out', 'out', 'tmp'))}/{draft}", f"out/{next(self._numbers)}"
            yield from self._write(name, _DATA[chance.randrange(50_000) :][: chance.choice(_SIZES)])
            for change in chance.sample((self._set_times, self._set_mode), chance.randrange(3)):
                yield change(name)
            yield self._each(os.rename, name, final)
            self._saved.append(final)
            if chance.random() < 0.05:
                yield chance.choice((self._link, self._unlink, self._symlink))(chance.choice(self._saved[-20:]))

    def _write(self, name: str, data: bytes) -> Iterator[None]:
        with ExitStack() as opened:
            files = [opened.enter_context((top / name).open("xb", buffering=0)) for top in self._tops]
            for part in data[:100], data[100:]:
                for file in files:
                    file.write(part)
                yield
        yield

    def _set_times(self, name: str) -> None:
        at_ns = self._chance.randrange(100)
        self._each(lambda path: os.utime(path, ns=(at_ns, at_ns)), name)

    def _set_mode(self, name: str) -> None:
        mode = 0o600 | self._chance.randrange(0o100)
        self._each(lambda path: path.chmod(mode), name)

    def _link(self, name: str) -> None:
        self._each(os.link, name, f"out/{next(self._numbers)}")

    def _unlink(self, name: str) -> None:
        self._saved.remove(name)
        self._each(os.unlink, name)

    def _symlink(self, name: str) -> None:
        self._each(lambda path: path.symlink_to(name), f"tmp/{next(self._numbers)}")

    def end(self) -> None:
        with ExitStack() as ends:  # each is closed, also if one fails
            for program in self._programs:
                ends.callback(program.close)
