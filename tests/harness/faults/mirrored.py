"""Random calls on a few names, each made in a mount and in a local directory. Both must give the same results.

A round has its own odds for calls, flags, sizes and mounts. It ends by comparing all files, and mostly leaves some of
them open for the next."""

import fcntl
import itertools
import mmap
import os
import random
import shutil
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from harness.posix import libc

ROUND_CALLS = 100
OPEN_FILES_MAX = 5
FLAGS = (0, os.O_TRUNC, os.O_APPEND, os.O_EXCL)
SIZES = (1, 30, 900, 5_000, 30_000, 110_000)
SET_NS_MAX = 10**9  # a later mtime is that of a clock

Call = tuple  # the name of a method of Side, and its arguments


def _bytes(size: int, key: int) -> bytes:
    return random.Random(key).randbytes(size)


def _status(found: os.stat_result) -> tuple:
    return found.st_mode, found.st_nlink, found.st_size, min(found.st_mtime_ns, SET_NS_MAX)


def _digest(data: bytes) -> tuple[int, int]:
    return len(data), zlib.crc32(data)


class Side:
    """Makes the calls. A file is the number of its open, and ``mount`` chooses one of ``roots``."""

    def __init__(self, *roots: Path) -> None:
        self._roots = roots
        self.fds: dict[int, int] = {}

    def result_of(self, name: str, *arguments) -> object:
        try:
            return getattr(self, name)(*arguments)
        except OSError as error:
            return error.strerror

    def close_all(self) -> None:
        for file in [*self.fds]:
            self.result_of("close", file)

    def open(self, file, mount, name, flags):
        self.fds[file] = os.open(self._roots[mount] / name, flags, 0o644)

    def close(self, file):
        os.close(self.fds.pop(file))

    def close_a_copy(self, file):
        os.close(os.dup(self.fds[file]))

    def write(self, file, offsets, size, key):
        return [os.pwrite(self.fds[file], _bytes(size, key + offset), offset) for offset in offsets]

    def store(self, file, size, key):
        """Through a mapping, at the end of the file."""
        fd = self.fds[file]
        if (end := self.end(file)) and not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND:
            with mmap.mmap(fd, end) as view:
                view[-size:] = _bytes(min(size, end), key)
        os.utime(fd)

    def copy(self, file, source, offset, size):
        fds, done = (self.fds[source], self.fds[file]), 0
        os.fstat(fds[0])  # Linux copies only up to the size that it knows (docs/reference/posix.md)
        while done < size and (count := os.copy_file_range(*fds, size - done, done, offset + done)):
            done += count
        os.utime(self.fds[file])
        return done

    def allocate(self, file, mode, offset, size):
        libc.fallocate(self.fds[file], mode, offset, size)
        os.utime(self.fds[file])

    def truncate(self, file, size):
        os.ftruncate(self.fds[file], size)

    def read(self, file):
        return _digest(os.pread(self.fds[file], 1 << 22, 0))

    def end(self, file):
        return os.lseek(self.fds[file], 0, os.SEEK_END)

    def stat(self, file):
        return _status(os.fstat(self.fds[file]))

    def touch(self, file):
        os.utime(self.fds[file])

    def futime(self, file, key):
        os.utime(self.fds[file], ns=(1, key))

    def chmod(self, file, key):
        os.chmod(self.fds[file], 0o600 | key % 0o100)

    def xattr(self, file, key):
        os.setxattr(self.fds[file], "user.x", b"%d" % key)

    def lock(self, file):
        fcntl.flock(self.fds[file], fcntl.LOCK_SH | fcntl.LOCK_NB)

    def sync(self, file):
        os.fsync(self.fds[file])

    def give_name(self, file, mount, name):
        libc.give_name(self.fds[file], self._roots[mount] / name)

    def look(self, mount, name):
        path = self._roots[mount] / name
        status, content = _status(path.stat()), _digest(path.read_bytes())
        return status, content, [os.getxattr(path, key) for key in os.listxattr(path) if key.startswith("user.")]

    def utime(self, mount, name, key):
        os.utime(self._roots[mount] / name, ns=(1, key))

    def rename(self, mount, name, other, flags):
        libc.renameat2(self._roots[mount] / name, self._roots[mount] / other, flags)

    def link(self, mount, name, other):
        os.link(self._roots[mount] / name, self._roots[mount] / other)

    def unlink(self, mount, name):
        os.unlink(self._roots[mount] / name)

    def mkdir(self, mount, name):
        os.makedirs(self._roots[mount] / name)

    def rmdir(self, mount, name):
        os.rmdir(self._roots[mount] / name)

    def remove_tree(self, mount, name):
        shutil.rmtree(self._roots[mount] / name)

    def list(self, mount, name):
        return sorted(os.listdir(self._roots[mount] / name))

    def pause(self, milliseconds):
        time.sleep(milliseconds / 1000 * (self._roots[0] != self._roots[1]))


class Chance(random.Random):
    """Leaves out most choices for a while: otherwise calls that commit would keep the list of steps short."""

    def new_odds(self) -> None:
        self._odds = defaultdict(lambda: self.choice((0.01, 1)))

    def pick(self, choices: Sequence):
        return self.choices(choices, [self._odds[choice] for choice in choices])[0]

    def recent(self, choices: Sequence):
        return choices[-1 - int(self.expovariate(1)) % len(choices)]


class Program:
    """Chooses the calls. It looks only at the ``local`` side, so a seed always gives the same ones."""

    def __init__(self, local: Side, seed: int) -> None:
        self._local = local
        self._chance = Chance(seed)
        self._numbers = itertools.count()
        self._directories: dict[str, float] = {}  # each with the share of its calls that the second mount makes
        self._names: list[str] = []
        self._mounts: dict[int, int] = {}  # of the files

    def round(self) -> Iterator[Call]:
        chance = self._chance
        chance.new_odds()
        for directory in [one for one in self._directories if chance.random() < 0.7]:
            yield "remove_tree", self._mount_for(directory), directory
            del self._directories[directory]
        self._names = [name for name in self._names if os.path.dirname(name) in self._directories]
        for _ in range(chance.randint(1, 2)):
            yield from self._new_directory()
        stories = (self._save_many if chance.random() < 0.06 else self._story for _ in itertools.count())
        calls = itertools.chain.from_iterable(story() for story in stories)
        yield from itertools.islice(calls, ROUND_CALLS)
        for file in [file for file in self._local.fds if chance.random() < 0.7]:
            yield from self._close(file)
        for mount in chance.choice(((0,), (1,), (1,), (0, 1))):
            for directory in self._directories:
                yield "list", mount, directory
                yield from [("look", mount, f"{directory}/{name}") for name in self._local.list(0, directory)[::-1]]

    def _story(self) -> Iterator[Call]:
        """Calls on one file, its other descriptors and its names. Spread over many files, they would seldom meet."""
        chance, fds = self._chance, self._local.fds
        begin, before = chance.choice(("new", chance.pick(("new", "older", "unnamed", "open")))), {*fds}
        if begin == "unnamed":
            yield self._open(chance.choice([*self._directories]), os.O_RDWR | os.O_TMPFILE)
        elif fds and (begin == "open" or len(fds) >= OPEN_FILES_MAX):
            before.remove(chance.choice([*fds]))
        else:
            name = chance.recent(self._names) if begin == "older" and self._names else self._new_name()
            self._names.append(name)
            yield self._open(name, chance.choice((os.O_RDWR, os.O_WRONLY)) | os.O_CREAT | chance.pick(FLAGS))
        for _ in range(chance.choice((1, 2, 4, 8)) if fds.keys() - before else 0):
            kind = chance.pick(("file", "file", "name", "descriptor", "event")) if chance.random() < 0.6 else "file"
            if kind == "file" or not self._names:
                yield self._on_file(chance.choice([file for file in fds if file not in before]))
            elif kind == "name":
                yield from self._on_name(self._names[-1])
            elif kind == "descriptor":
                yield self._open(self._names[-1], chance.choice((os.O_RDONLY, os.O_RDWR)), chance.randrange(2))
            else:
                yield (kind,)
        for file in [file for file in fds if file not in before and chance.random() < 0.9]:
            yield from self._close(file)
        if self._names and chance.random() < 0.3:
            yield "look", self._mount_for(self._names[-1]), self._names[-1]
        for _ in range(chance.randrange(3) if self._names else 0):
            yield from self._on_name(self._names[-1])

    def _close(self, file: int) -> Iterator[Call]:
        """Without a name, only its other descriptors can show what a close has left."""
        fds = self._local.fds
        others = [one for one in fds if one != file and os.path.sameopenfile(fds[one], fds[file])]
        for _ in range(self._chance.randrange(3)):
            yield self._on_file(file)
        yield "close", file
        yield from [("read", one) for one in others if self._chance.random() < 0.7]

    def _save_many(self) -> Iterator[Call]:
        """As a downloader does, which has a few files open at a time."""
        chance, files = self._chance, deque[int]()
        if chance.random() < 0.3:
            yield from self._new_directory()
        directory, overlap = chance.recent([*self._directories]), chance.randrange(3)
        for left in reversed(range(chance.randint(2, 12))):
            yield (opening := self._open(self._new_name(directory), os.O_WRONLY | os.O_CREAT))
            yield "write", opening[1], (0,), chance.pick(SIZES), opening[1]
            files.append(opening[1])
            while len(files) > min(overlap, left):
                yield "close", files.popleft()

    def _on_file(self, file: int) -> Call:
        chance, end, fds = self._chance, self._local.end(file), self._local.fds
        size, key, mount = chance.pick(SIZES), chance.randrange(SET_NS_MAX), self._mounts[file]
        offset = chance.choice((0, 0, end, end, end // 2, end + size))
        others = [one for one in fds if self._mounts[one] == mount and not os.path.sameopenfile(fds[one], fds[file])]
        punch = libc.FALLOC_FL_PUNCH_HOLE | libc.FALLOC_FL_KEEP_SIZE
        calls = {
            "write": ("write", (offset,), size, key),
            "scatter": ("write", range(offset, offset + 12 * size, 2 * size + 1), min(size, 100), key),
            "resize": ("truncate", chance.choice((size, end + size))),
            "cut": ("truncate", offset),
            "allocate": ("allocate", 0, offset, size),
            "punch": ("allocate", punch, offset, size),
            "store": ("store", size, key),
            "copy": ("copy", chance.choice(others), offset, size) if others else ("read",),
            **{name: (name, key) for name in ("futime", "chmod", "xattr")},
            **{name: (name,) for name in ("close_a_copy", "read", "end", "stat", "touch", "lock", "sync")},
        }
        if size == SIZES[-1] and key % 3 == 0:  # long enough for tiny chunks to grow
            calls["write"] = ("write", range(offset, offset + 5 * size, size), size, key)
        if chance.random() < (0.02 if os.fstat(fds[file]).st_nlink else 0.3):
            return "give_name", file, mount, self._new_name()
        name, *arguments = calls[chance.choices(("write", "resize", chance.pick([*calls])), (4, 1.5, 4))[0]]
        return name, file, *arguments

    def _on_name(self, name: str) -> Iterator[Call]:
        chance, mount = self._chance, self._mount_for(name)
        kinds = ("look", "utime", "rename", "replace", "exchange", "link", "list", "mkdir", "pause")
        kind = chance.pick(kinds) if chance.random() < 0.5 else chance.choice(("replace", "unlink"))
        if kind in ("rename", "replace", "exchange"):
            self._names.append(self._new_name() if kind == "rename" else chance.choice(self._names))
            yield "rename", mount, name, self._names[-1], libc.RENAME_EXCHANGE * (kind == "exchange")
        elif kind == "link":
            yield kind, mount, name, self._new_name()
        elif kind == "utime":
            yield kind, mount, name, chance.randrange(SET_NS_MAX)
        elif kind == "mkdir":
            yield "rmdir" if chance.random() < 0.5 else kind, mount, f"{name}.d"
        elif kind == "pause":
            yield kind, chance.choice((1, 5, 20, 70))
        else:
            yield kind, mount, os.path.dirname(name) if kind == "list" else name
        if chance.random() < 0.5:
            yield "look", mount, self._names[-1]

    def _open(self, name: str, flags: int, mount: int = 0) -> Call:
        file = next(self._numbers)
        self._mounts[file] = mount or self._mount_for(name)
        return "open", file, self._mounts[file], name, flags

    def _mount_for(self, name: str) -> int:
        return int(self._chance.random() < self._directories[name.partition("/")[0]])

    def _new_name(self, directory: str = "") -> str:
        self._names.append(f"{directory or self._chance.recent([*self._directories])}/f{next(self._numbers)}")
        return self._names[-1]

    def _new_directory(self) -> Iterator[Call]:
        name = f"d{next(self._numbers)}"
        self._directories[name] = self._chance.choice((0, 0, 0, 0.1, 0.4))
        yield "mkdir", 0, name


def mirrored(here: Path, there: Path, local: Path, seed: int, event: Callable[[], object] = int) -> Iterator[bool]:
    """``there`` is ``here`` in another mount. ``event`` is called now and then, and must change no result. Yields after
    each call; True when it has compared all files."""
    mounted, known, last = Side(here, there), Side(local, local), deque[Call](maxlen=3 * ROUND_CALLS)
    program = Program(known, seed)
    with ExitStack() as stack:
        stack.callback(known.close_all)
        stack.callback(mounted.close_all)
        while True:
            for call in program.round():
                last.append(call)
                if call == ("event",):
                    event()
                elif (expected := known.result_of(*call)) != (found := mounted.result_of(*call)):
                    calls = "\n".join(" ".join(map(str, one)) for one in last)
                    raise AssertionError(f"after these calls:\n{calls}\nseed {seed}: {call}: {found}, not {expected}")
                yield False
            yield True
