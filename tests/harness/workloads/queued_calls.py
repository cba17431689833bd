"""Random calls that a mount can answer without its leader, so that they fill its queue."""

import os
import random
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path

_DATA = random.Random(1).randbytes(200_000)
_SIZES = (0, 10, 300, 3_000, 20_000, 60_000)  # the last needs a chunk


class QueuedCalls:
    """Makes each call below all ``tops``. Later calls build on earlier ones, so a gap or another order shows.

    A closed file only changes its names: any other change may have to wait for its commit."""

    def __init__(self, tops: Sequence[Path], seed: str) -> None:
        self._tops, self._chance, self._numbers = tops, random.Random(seed), count()
        self._directories, self._files = [], []
        self._odds: dict[Callable[[], object], int] = {
            self._create: 5,
            self._rename: 10,
            self._unlink: 1,
            self._link: 1,
            self._save_over: 1,
            self._chmod: 3,
            self._utime: 3,
            self._mkdir: 1,
            self._mkdir_and_rmdir: 1,
            self.symlink: 3,
        }
        self._each(os.mkdir, "d")
        self._directories.append("d")

    def call(self) -> None:
        """One or two changes."""
        drawn = self._chance.choices([*self._odds], [*self._odds.values()])[0]
        (drawn if self._files else self._create)()

    def symlink(self) -> str:
        """Exactly one change. Returns the new name."""
        self._each(lambda path: path.symlink_to(f"to-{path.name}"), name := self._new_name())
        return name

    def _each(self, call: Callable[..., object], *names: str) -> None:
        for top in self._tops:
            call(*(top / name for name in names))

    def _new_name(self) -> str:
        return f"{self._chance.choice(self._directories)}/{next(self._numbers)}"

    def _take_file(self) -> str:
        return self._files.pop(self._chance.randrange(len(self._files)))

    def _create(self) -> None:
        data = _DATA[self._chance.randrange(100_000) :][: self._chance.choice(_SIZES)]
        at_ns, has_attributes = self._chance.randrange(100), self._chance.random() < 0.3

        def create(path: Path) -> None:
            with path.open("xb", buffering=0) as file:
                file.write(data)
                if has_attributes:
                    os.chmod(file.fileno(), 0o600)
                    os.utime(file.fileno(), ns=(at_ns, at_ns))
                    os.setxattr(file.fileno(), "user.step", b"%d" % at_ns)

        self._files.append(name := self._new_name())
        self._each(create, name)

    def _save_over(self) -> None:
        old = self._chance.choice(self._files)
        self._create()
        self._each(os.rename, self._files.pop(), old)

    def _rename(self) -> None:
        self._each(os.rename, self._take_file(), name := self._new_name())
        self._files.append(name)

    def _unlink(self) -> None:
        self._each(os.unlink, self._take_file())

    def _link(self) -> None:
        self._each(os.link, self._take_file(), self._new_name())

    def _chmod(self) -> None:
        mode = 0o700 | self._chance.randrange(0o100)
        self._each(lambda path: path.chmod(mode), self._chance.choice(self._directories))

    def _utime(self) -> None:
        at_ns = self._chance.randrange(100)
        self._each(lambda path: os.utime(path, ns=(at_ns, at_ns)), self._chance.choice(self._directories))

    def _mkdir(self) -> None:
        self._each(os.mkdir, name := self._new_name())
        self._each(os.rename, name, f"{name}.done")
        self._directories.append(f"{name}.done")

    def _mkdir_and_rmdir(self) -> None:
        self._each(os.mkdir, name := self._new_name())
        self._each(os.rmdir, name)
