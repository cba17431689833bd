"""Random calls on a few names, each made in a mount and in a local directory. Both must give the same results."""

import fcntl
import itertools
import mmap
import os
import random
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

NAMES = [f"{directory}/{name}" for directory in "xy" for name in "abcde"]
FLAGS = (0, os.O_TRUNC, os.O_APPEND, os.O_EXCL)
SIZES = (1, 30, 900, 5_000, 110_000)
SET_NS_MAX = 10**9  # a later mtime is that of a clock


class Chance(random.Random):
    """Leaves out half of all choices for a while: otherwise calls that commit would keep the list of steps short."""

    def new_odds(self) -> None:
        self._odds = defaultdict(lambda: self.choice((0.01, 1)))

    def pick(self, choices: Sequence):
        return self.choices(choices, [self._odds[choice] for choice in choices])[0]


def _status(found: os.stat_result) -> tuple:
    return found.st_mode, found.st_nlink, found.st_size, min(found.st_mtime_ns, SET_NS_MAX)


def _look(path: Path) -> tuple:
    status, content = _status(path.stat()), zlib.crc32(path.read_bytes())
    return status, content, [os.getxattr(path, name) for name in os.listxattr(path) if name.startswith("user.")]


def _tree(root: Path) -> dict[str, tuple]:
    return {f"{path.parent.name}/{path.name}": _look(path) for name in "xy" for path in (root / name).iterdir()}


def _store(fd: int, data: bytes) -> None:
    """Through a mapping, at the end of the file."""
    if (size := os.fstat(fd).st_size) and not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND:
        with mmap.mmap(fd, size) as view:
            view[-len(data) :] = data[:size]


def _session(chance: Chance, path: Path, other: Path) -> Iterator[object]:
    """Opens the file, and yields after each call on it."""
    with open(os.open(path, os.O_RDWR | os.O_CREAT | chance.pick(FLAGS), 0o644), "r+b", buffering=0) as file:
        fd = file.fileno()
        calls: dict[str, Callable[[int], object]] = {
            "write": lambda size: file.write(chance.randbytes(size)),
            "seek": file.seek,
            "read": lambda size: zlib.crc32(os.pread(fd, size, 0)),
            "truncate": file.truncate,
            "cut": lambda _: file.truncate(chance.choice((0, file.tell()))),
            "allocate": lambda size: (os.posix_fallocate(fd, file.tell(), size), os.utime(fd)),
            "store": lambda size: (_store(fd, chance.randbytes(size)), os.utime(fd)),
            "touch": lambda _: os.utime(fd),
            "link": lambda _: os.link(path, other),
            "unlink": lambda _: os.unlink(path),
            "stat": lambda _: _status(os.fstat(fd)),
            "utime": lambda _: os.utime(fd, ns=(1, chance.randrange(SET_NS_MAX))),
            "chmod": lambda _: os.chmod(fd, 0o600 | chance.randrange(0o100)),
            "xattr": lambda _: os.setxattr(fd, "user.x", chance.randbytes(4)),
            "lock": lambda _: fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB),
            "close a copy": lambda _: os.close(os.dup(fd)),
            "sync": lambda _: os.fsync(fd),
            "rename": lambda _: os.rename(path, other),
        }
        for _ in range(chance.randrange(6)):
            name, size = chance.choice(("write", chance.pick([*calls]))), chance.pick(SIZES)
            yield name, size, calls[name](size)


def _save(chance: Chance, root: Path, number: int) -> Iterator[object]:
    """Calls on a file with unused names, which the native extension creates."""
    paths = (root / chance.choice("xy") / f"{number}.{count}" for count in itertools.count())
    path = next(paths)
    for _ in range(chance.randrange(1, 4)):
        other = next(paths)
        with suppress(FileNotFoundError, FileExistsError):
            yield from _session(chance, path, other)
            if chance.random() < 0.3:
                os.rename(path, other)
        if (path := other if other.exists() else path).exists() and chance.random() < 0.5:
            yield _status(path.stat()), zlib.crc32(path.read_bytes())


def _calls(here: Path, there: Path, seed: int) -> Iterator[object]:
    """Yields each call with its result. One file stays open across the others."""
    chance, slow = Chance(seed), iter(())
    calls: dict[str, Callable[[Path, Path], object]] = {
        "open": lambda path, other: list(_session(chance, path, other)),
        "save": lambda path, _: list(_save(chance, path.parents[1], count)),
        "go on": lambda *_: next(slow, None),
        "look": lambda path, _: _look(path),
        "utime": lambda path, _: os.utime(path, ns=(1, chance.randrange(SET_NS_MAX))),
        "rename": os.rename,
        "link": os.link,
        "remove": lambda path, _: os.unlink(path),
        "mkdir": lambda path, _: (os.mkdir(path), os.rmdir(path)),
    }
    for name in "xy":
        (here / name).mkdir(parents=True)
    for count in itertools.count():
        if count % 100 == 0:
            chance.new_odds()
            share_there = chance.choice((0, 0, 0, 0.3))
        if count % 50 == 0:  # they have been compared
            for path in [*here.glob("*/*.*")]:
                path.unlink()
        call = chance.choice(("open", "save", *(chance.pick([*calls, "remove", "remove"]) for _ in range(2))))
        names = chance.sample(NAMES, 2)
        root = there if chance.random() < share_there else here
        paths = [root / name for name in names]
        try:
            result = calls[call](*paths)
        except OSError as error:
            result = error.strerror
        if call == "go on" and result is None:
            slow = _session(chance, *paths)
        yield call, names, result


def mirrored(here: Path, there: Path, local: Path, seed: int) -> Iterator[bool]:
    """``there`` is ``here`` in another mount. Yields after each call; True when it has compared all files."""
    last: deque[object] = deque(maxlen=100)
    pairs = zip(_calls(here, there, seed), _calls(local, local, seed), strict=True)
    for count, (found, expected) in enumerate(pairs, 1):
        last.append(expected)
        assert found == expected, (seed, count, found, last)
        if is_round := count % 50 == 0:
            found, expected = _tree(here if count % 200 else there), _tree(local)
            assert found == expected, (seed, count, found, expected, last)
        yield is_round
