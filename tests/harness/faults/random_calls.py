"""Chooses the calls of the model test. It looks only at the local side, so a seed always gives the same ones.

A round has its own odds for calls, flags, sizes and mounts. It consists of stories, which keep to one or two files for
a while. It ends by comparing all files, and mostly leaves some of them open for the next."""

import fcntl
import itertools
import os
import random
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence

from harness.faults.sides import SET_NS_MAX, Local, Stage
from harness.posix import libc

ROUND_CALLS = 160
OPEN_FILES_MAX = 5
FLAGS = (0, os.O_TRUNC, os.O_APPEND, os.O_EXCL)
SIZES = (1, 30, 900, 5_000, 30_000, 110_000)
TABLE_SIZES = (24_000, 70_000, 200_000)  # too large for an inode
PAUSES_MS = (1, 5, 20, 70, 200)
REST_MS = 600  # compaction may begin
READS_NOTED_MS = 1_200  # a mount has asked its extension which files it has opened for reading
PUNCH = libc.FALLOC_FL_PUNCH_HOLE | libc.FALLOC_FL_KEEP_SIZE

Call = tuple  # the name of a method of Side, and its arguments


class Chance(random.Random):
    """Leaves out most choices for a while: otherwise calls that commit would keep the list of steps short."""

    def begin(self, seed: str) -> None:
        """What follows does not depend on earlier draws, so a new kind of call leaves most rounds as they were."""
        self.seed(seed)
        self._odds = defaultdict(lambda: self.choice((0.01, 1)))

    def pick(self, choices: Sequence):
        return self.choices(choices, [self._odds[choice] for choice in choices])[0]

    def recent(self, choices: Sequence):
        return choices[-1 - int(self.expovariate(1)) % len(choices)]


class Program:
    def __init__(self, local: Local, stage: Stage, mounts: int, seed: int) -> None:
        self._local = local
        self._stage = stage
        self._mounts = range(mounts)
        self._seeds = (f"{seed} {number}" for number in itertools.count())
        self._chance = Chance()
        self._numbers = itertools.count()
        self._directories: dict[str, tuple[int, float]] = {}  # each with its owner, and the others' share of its calls
        self._names: list[str] = []
        self._mount = 0  # that was chosen last
        self._keeps_mount = False  # for the rest of the story

    def round(self) -> Iterator[Call]:
        chance = self._chance
        chance.begin(next(self._seeds))
        self._keeps_mount = False
        for directory in [one for one in self._directories if chance.random() < 0.7]:
            yield "remove_tree", self._mount_for(directory), directory
            del self._directories[directory]
        self._names = [name for name in self._names if os.path.dirname(name) in self._directories]
        for _ in range(chance.randint(1, 2)):
            yield from self._new_directory()
        chance.begin(next(self._seeds))
        if (lot := chance.random()) < 0.35:
            yield from Tables(self, self._local, self._stage, chance, self._mounts).story(f"t{next(self._numbers)}")
        elif lot < 0.5:
            yield from Passes(self, chance, self._mounts).story(f"p{next(self._numbers)}")
        else:
            yield from self._stories()
        for file in [file for file in self._local.fds if chance.random() < 0.7]:
            yield from self._close(file)
        for mount in chance.sample(self._mounts, chance.choice((1, 1, 1, 2))):
            yield from self._compare(mount)

    def _stories(self) -> Iterator[Call]:
        chance, count = self._chance, 0
        many, replaces = chance.choice((0.03, 0.06, 0.3)), chance.choice((0.05, 0.3, 1))
        crashes = chance.choice((0, 0.05, 0.15))
        while count < ROUND_CALLS:
            self._keeps_mount = False
            self._mount_for(chance.recent([*self._directories]))
            self._keeps_mount = chance.random() < 0.4
            for call in chance.choices((self._save_many, self._replace, self._story), (many, replaces, 1))[0]():
                count += 1
                yield call
            if chance.random() < crashes:
                yield from self.crash(self._mount)

    def _compare(self, mount: int) -> Iterator[Call]:
        for directory in self._directories:
            yield "list", mount, directory
            yield from [("look", mount, f"{directory}/{name}") for name in self._local.list(0, directory)[::-1]]

    def crash(self, victim: int, last_writes: Sequence[Call] = ()) -> Iterator[Call]:
        """Make all of a mount's changes durable, in one of the ways that the manual names, and kill it. So nothing may
        be lost. ``last_writes``: only the fsync of their file covers them."""
        if victim not in self._stage.mortal:
            return
        chance, fds = self._chance, self._local.fds
        for file in [file for file in fds if self._local.mounts[file] == victim and not last_writes]:
            if chance.random() < 0.4:
                yield "close", file
        if last_writes or chance.random() < 0.3:
            yield from self._commit_closes(victim)
            yield from last_writes
            yield from self._sync_open_files(victim)
        else:
            yield from self._sync_open_files(victim)
            for _ in range(chance.randrange(3)):
                yield from self._save(victim)
            yield from self._commit_closes(victim)
        yield "crash", victim
        yield from [("read", file) for file in fds]
        yield from self._compare(chance.choice(self._mounts))

    def _save(self, mount: int) -> Iterator[Call]:
        """Change a file and close it. A reader may keep it open."""
        chance = self._chance
        name = chance.recent(self._names) if self._names and chance.random() < 0.5 else self._new_name()
        yield (opening := self.open(mount, name, os.O_RDWR | os.O_CREAT))
        if opening[1] not in self._local.fds:  # the name is that of a directory
            return
        yield "write", opening[1], (0,), chance.pick(SIZES), self.key()
        yield from [self.open(mount, name, os.O_RDONLY)] * chance.randrange(2)
        yield from self._close(opening[1], unmaps=0.5)

    def _commit_closes(self, mount: int) -> Iterator[Call]:
        """And the changes of names. They are committed in order, so a marker that is seen elsewhere covers them too."""
        chance = self._chance
        if chance.random() < 0.4:
            yield "sync_names", mount, chance.choice([*self._directories])
        else:
            yield (opening := self.open(mount, self._new_name(), os.O_WRONLY | os.O_CREAT))
            yield "close", opening[1]
            yield "look", chance.choice([other for other in self._mounts if other != mount]), self._names[-1]

    def _sync_open_files(self, mount: int) -> Iterator[Call]:
        """Each through one of its descriptors, on any mount."""
        chance, fds, mounts = self._chance, self._local.fds, self._local.mounts
        unsynced = [file for file in fds if mounts[file] == mount and self._flags(file) & os.O_ACCMODE != os.O_RDONLY]
        while unsynced:
            same = [file for file in fds if os.path.sameopenfile(fds[file], fds[unsynced[0]])]
            elsewhere = [file for file in same if mounts[file] != mount]
            yield "sync", chance.choice(elsewhere if elsewhere and chance.random() < 0.8 else same)
            unsynced = [file for file in unsynced if file not in same]

    def _story(self) -> Iterator[Call]:
        """Calls on one file, its other descriptors and its names. Spread over many files, they would seldom meet."""
        chance, fds = self._chance, self._local.fds
        begin, before = chance.choice(("new", chance.pick(("new", "older", "unnamed", "removed", "open")))), {*fds}
        if begin == "unnamed":
            yield self._open(chance.choice([*self._directories]), os.O_RDWR | os.O_TMPFILE)
        elif fds and (begin == "open" or len(fds) >= OPEN_FILES_MAX):
            before.remove(chance.choice([*fds]))
        else:
            name = chance.recent(self._names) if begin == "older" and self._names else self._new_name()
            self._names.append(name)
            yield self._open(name, chance.choice((os.O_RDWR, os.O_WRONLY)) | os.O_CREAT | chance.pick(FLAGS))
            if chance.pick(("program", "shell")) == "shell":  # it closes a duplicate before it writes
                yield from [("close_a_copy", file) for file in fds.keys() - before]
            if begin == "removed":
                yield self.open(chance.choice(self._mounts), name, os.O_RDONLY)
                yield "unlink", self._mount_for(name), name
        for _ in range(chance.choice((1, 2, 4, 8)) if fds.keys() - before else 0):
            kind = chance.pick(("file", "file", "name", "descriptor", "event")) if chance.random() < 0.6 else "file"
            if kind == "file" or not self._names:
                yield from self._on_file(chance.choice([file for file in fds if file not in before]))
            elif kind == "name":
                yield from self._on_name(self._names[-1])
            elif kind == "descriptor":
                yield self.open(chance.choice(self._mounts), self._names[-1], chance.choice((os.O_RDONLY, os.O_RDWR)))
            else:
                yield (kind,)
        for file in [file for file in fds if file not in before and chance.random() < 0.9]:
            yield from self._close(file)
        if self._names and chance.random() < 0.2:
            yield "look", self._mount_for(self._names[-1]), self._names[-1]
        for _ in range(chance.randrange(3) if self._names else 0):
            yield from self._on_name(self._names[-1])

    def _close(self, file: int, unmaps: float = 0) -> Iterator[Call]:
        """Without a name, only its other descriptors can show what a close has left."""
        chance, fds = self._chance, self._local.fds
        others = [one for one in fds if one != file and os.path.sameopenfile(fds[one], fds[file])]
        for _ in range(chance.randrange(3)):
            yield from self._on_file(file)
        if chance.random() < (unmaps or chance.pick((0, 0.3))):
            yield from self.mapped(file, closes=chance.random() < 0.7)
        if file in fds:
            yield "close", file
        yield from [("read", one) for one in others if chance.random() < 0.7]

    def mapped(self, file: int, *, closes: bool = False) -> Iterator[Call]:
        """Stores through a mapping, which outlives its descriptor if that ``closes``. No mount writes meanwhile."""
        chance, end = self._chance, self._local.end(file)
        if not end or self._flags(file) & (os.O_ACCMODE | os.O_APPEND) != os.O_RDWR:
            return
        yield "map", file
        yield from [("close", file)] * closes
        for _ in range(chance.randint(1, 2)):
            size = min(end, chance.pick(SIZES))
            yield "store_mapped", file, chance.choice((0, end - size, chance.randint(0, end - size))), size, self.key()
            yield from [("event",)] * (chance.random() < 0.6)
        yield "unmap", file

    def _replace(self) -> Iterator[Call]:
        """Write a new file, give it attributes, and rename it over an older one."""
        chance, directory = self._chance, self._chance.recent([*self._directories])
        older = [f"{directory}/{name}" for name in self._local.list(0, directory)]
        mount, name = self._mount_for(directory), self._new_name(directory)
        yield (opening := self.open(mount, name, os.O_RDWR | os.O_CREAT))
        yield from [("close_a_copy", file := opening[1])] * chance.randrange(2)
        for _ in range(chance.randint(1, 3)):
            yield from self._on_file(file, chance.choice(("write", "scatter", "resize")))
        if chance.random() < 0.4:
            yield from self._on_file(file, chance.choice(("chmod", "futime", "xattr", "capability", "stat")))
        yield "close", file
        self._names.append(chance.choice(older) if older else self._new_name(directory))
        yield "rename", mount, name, self._names[-1], 0
        yield chance.choice(("look", "status")), chance.choice((mount, self._mount_for(name))), self._names[-1]

    def _save_many(self) -> Iterator[Call]:
        """As a downloader does, which has a few files open at a time."""
        chance, files = self._chance, deque[int]()
        if chance.random() < 0.3:
            yield from self._new_directory()
        directories, overlap = [*self._directories][-chance.randint(1, 3) :], chance.randrange(3)
        for left in reversed(range(chance.randint(2, 12))):
            yield (opening := self._open(self._new_name(chance.recent(directories)), os.O_WRONLY | os.O_CREAT))
            yield "write", opening[1], (0,), chance.pick(SIZES), opening[1]
            files.append(opening[1])
            while len(files) > min(overlap, left):
                yield "close", files.popleft()

    def _on_file(self, file: int, kind: str = "") -> Iterator[Call]:
        chance, end, fds, mounts = self._chance, self._local.end(file), self._local.fds, self._local.mounts
        size, key = chance.pick(SIZES), self.key()
        offset = chance.choice((0, 0, end, end, end // 2, end + size))
        others = [one for one in fds if mounts[one] == mounts[file] and not os.path.sameopenfile(fds[one], fds[file])]
        calls = {
            "write": ("write", (offset,), size, key),
            "scatter": ("write", range(offset, offset + 12 * size, 2 * size + 1), min(size, 100), key),
            "resize": ("truncate", chance.choice((size, end + size))),
            "cut": ("truncate", offset),
            "allocate": ("allocate", 0, offset, size),
            "punch": ("allocate", PUNCH, offset, size),
            "store": ("store", size, key),
            "copy": ("copy", chance.choice(others), offset, size) if others else ("read",),
            **{name: (name, key) for name in ("futime", "chmod", "xattr")},
            **{name: (name,) for name in ("close_a_copy", "read", "end", "stat", "touch", "lock", "sync")},
            "capability": ("give_capability",),
        }
        if size == SIZES[-1] and key % 3 == 0:  # long enough for tiny chunks to grow
            calls["write"] = ("write", range(offset, offset + 5 * size, size), size, key)
        if chance.random() < (0.02 if os.fstat(fds[file]).st_nlink else 0.3):
            yield "give_name", file, mounts[file], self._new_name()
            return
        name, *arguments = calls[kind or chance.choices(("write", "resize", chance.pick([*calls])), (4, 1.5, 4))[0]]
        yield name, file, *arguments
        if name == "give_capability" or (name in ("futime", "chmod", "stat") and chance.random() < 0.5):
            yield from self.later_stat(file)
        if name == "give_capability":  # the sides differ in which later calls would remove it
            yield "take_capability", file

    def later_stat(self, file: int) -> Iterator[Call]:
        """Attributes have to outlast the commit of earlier writes, and time."""
        calls = ("sync", file), ("close_a_copy", file), ("pause", self._chance.choice(PAUSES_MS[2:]))
        yield from [call for call in calls[::-1] if self._chance.random() < 0.5]
        yield "stat", file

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
            yield kind, mount, name, self.key()
        elif kind == "mkdir":
            yield "rmdir" if chance.random() < 0.5 else kind, mount, f"{name}.d"
        elif kind == "pause":
            yield kind, chance.choice(PAUSES_MS)
        else:
            yield kind, mount, os.path.dirname(name) if kind == "list" else name
        if chance.random() < 0.5:
            yield chance.choice(("look", "status")), mount, self._names[-1]

    def key(self) -> int:
        return self._chance.randrange(SET_NS_MAX)

    def open(self, mount: int, name: str, flags: int) -> Call:
        return "open", next(self._numbers), mount, name, flags

    def _open(self, name: str, flags: int) -> Call:
        return self.open(self._mount_for(name), name, flags)

    def _flags(self, file: int) -> int:
        return fcntl.fcntl(self._local.fds[file], fcntl.F_GETFL)

    def _mount_for(self, name: str) -> int:
        owner, share = self._directories[name.partition("/")[0]]
        if not self._keeps_mount:
            others = [mount for mount in self._mounts if mount != owner]
            self._mount = self._chance.choice(others) if self._chance.random() < share else owner
        return self._mount

    def _new_name(self, directory: str = "") -> str:
        self._names.append(f"{directory or self._chance.recent([*self._directories])}/f{next(self._numbers)}")
        return self._names[-1]

    def _new_directory(self) -> Iterator[Call]:
        name, writers = f"d{next(self._numbers)}", self._stage.writers
        shares = (0, 0, 0, 0.1, 0.4) if writers == 1 else (0, 0.1, 1 - 1 / writers, 1 - 1 / writers)
        self._directories[name] = self._chance.randrange(writers), self._chance.choice(shares)
        yield "mkdir", self._directories[name][0], name


class Tables:
    """Two files that are updated in place until they have many extents. Neither grows beyond a size, so a quota of
    little more than twice that must refuse nothing."""

    _KINDS = ("update", "write", "append", "cut", "rewrite", "hole", "allocate", "clone", "map", "mode", "sync")
    _SELDOM = ("close", "look", "rest", "snapshot", "share", "event")

    def __init__(self, program: Program, local: Local, stage: Stage, chance: Chance, mounts: range) -> None:
        self._program, self._local, self._stage, self._chance, self._mounts = program, local, stage, chance, mounts
        self._size = chance.choice(TABLE_SIZES)
        self._files: dict[tuple[int, str, int], int] = {}  # by mount, name and flags
        self._labels: list[str] = []  # of snapshots

    def story(self, top: str) -> Iterator[Call]:
        chance, names = self._chance, [f"{top}/a", f"{top}/b"]
        mount, moves = chance.randrange(self._stage.writers), chance.choice((0.03, 0.15, 0.4))
        yield "mkdir", mount, top
        if self._stage.has_quotas and chance.random() < 0.7:
            yield "quota", top, 2 * self._size + 1_000
        for name in names:
            yield from self._change("write", mount, name, name, (0, self._size))
        for _ in range(50):
            mount = chance.choice(self._mounts) if chance.random() < moves else mount
            names = names[::-1] if chance.random() < 0.2 else names
            kind = chance.choices((chance.pick(self._KINDS), chance.pick(self._SELDOM), "update", "cut"), (5, 2, 3, 1))[
                0
            ]
            if kind in self._KINDS:
                yield from self._change(kind, mount, *names, self._range())
            else:
                yield from self._between(kind, mount, names[0], top)
            if chance.random() < 0.15:
                yield "look", chance.choice(self._mounts), names[0]
        yield from self._close_all()
        for directory in (top, *(f"{top}/.snapshots/{label}" for label in self._labels)):
            yield from [("look", mount, f"{directory}/{name}") for mount in self._mounts for name in "ab"]
        yield from [("remove_snapshot", top, label) for label in self._labels]
        yield "remove_tree", mount, top

    def _range(self) -> tuple[int, int]:
        chance, size = self._chance, self._size
        first = chance.choice((0, chance.randrange(size // 20), chance.randrange(size)))
        return first, chance.choice((size, size, chance.randint(first + 1, size), min(size, first + 100)))

    def _change(self, kind: str, mount: int, name: str, other: str, where: tuple[int, int]) -> Iterator[Call]:
        chance, (first, end), key = self._chance, where, self._program.key()
        file = yield from self._open(mount, name, os.O_RDWR | os.O_CREAT)
        if kind in ("cut", "rewrite"):
            yield "truncate", file, (first or key % 2_000) * (kind == "cut")
            yield from [("event",)] * (key % 3 == 0)
            kind = chance.choice(("append", "append", "write", "allocate", "clone", "sync"))
        if kind == "update":
            step = max(2, (end - first) // chance.choices((4, 15, 50, 500), (3, 4, 3, 0.2))[0])
            yield "write", file, range(first, end - step // 2, step), min(step // 2, chance.choice((4, 300))), key
            yield from [("sync", file)] * (chance.random() < 0.6)
        elif kind == "write":
            yield "write", file, (first,), end - first, key
        elif kind == "append" and (room := end - self._local.end(file)) > 0:
            yield "write", (yield from self._open(mount, name, os.O_WRONLY | os.O_APPEND)), (0,), room, key
        elif kind in ("hole", "allocate"):
            mode = chance.choice((PUNCH, PUNCH, libc.FALLOC_FL_ZERO_RANGE)) if kind == "hole" else 0
            yield "allocate", file, mode, first, end - first
        elif kind == "clone":
            source = yield from self._open(mount, other, os.O_RDONLY)
            yield "copy", file, source, first, end - first, chance.choice((0, first))
        elif kind == "map":
            yield from self._program.mapped(file)
        elif kind == "mode":
            yield chance.choice(("chmod", "futime")), file, key
            yield "stat", file
            yield from self._program.later_stat(file) if chance.random() < 0.3 else ()
        elif kind == "sync":
            yield "sync", file

    def _between(self, kind: str, mount: int, name: str, top: str) -> Iterator[Call]:
        chance = self._chance
        if kind in ("close", "rest"):
            yield from self._close_all()
        if kind in ("look", "rest"):
            yield "look", chance.choice(self._mounts), name
        if kind == "rest":
            yield "pause", chance.choice((*PAUSES_MS, REST_MS))
        elif kind == "snapshot" and self._stage.has_snapshots and len(self._labels) < 2:
            self._labels.append(f"{top}-{len(self._labels)}")
            yield "snapshot", top, self._labels[-1]
        elif kind == "share":
            yield from self._share(mount, name)
        elif kind == "event":
            yield (kind,)

    def _share(self, victim: int, name: str) -> Iterator[Call]:
        """All mounts write their own parts of a file in turns, as the ranks of a job do. Then one of them may die."""
        chance, files = self._chance, []
        for mount in self._mounts:
            files.append((yield from self._open(mount, name, os.O_RDWR)))
        part = self._size // len(files)
        piece = part // (turns := chance.choice((3, 10, 20)))
        writes = [
            ("write", file, (rank * part + turn * piece,), piece, self._program.key())
            for turn in range(turns)
            for rank, file in enumerate(files)
        ]
        if victim in self._stage.mortal and chance.random() < 0.5:
            yield from self._program.crash(victim, writes)
            yield "look", chance.choice(self._mounts), name
        else:
            yield from writes

    def _open(self, mount: int, name: str, flags: int):
        """Returns the file, which it opens unless that is open already."""
        key = mount, name, flags & ~os.O_CREAT
        if self._files.get(key) not in self._local.fds:
            yield (opening := self._program.open(mount, name, flags))
            self._files[key] = opening[1]
        return self._files[key]

    def _close_all(self) -> Iterator[Call]:
        yield from [("close", file) for file in self._files.values() if file in self._local.fds]


class Passes:
    """Each program goes through all files of a directory, as `chmod -R` does. Mounts take leases for such a pace."""

    _SIZES = (900, 24_000, 300_000, 300_000)
    _WAYS = ({"sync"}, {"sync"}, set(), {"whole"}, {"replace"}, {"replace", "whole"})  # the first ones update in place

    def __init__(self, program: Program, chance: Chance, mounts: range) -> None:
        self._program, self._chance, self._mounts = program, chance, mounts

    def story(self, top: str) -> Iterator[Call]:
        chance = self._chance
        names, size = [f"{top}/{number}" for number in range(chance.choice((3, 16, 16)))], chance.choice(self._SIZES)
        writer, user = chance.sample(self._mounts, 2)
        yield "mkdir", writer, top
        yield from self._save_alone(writer, f"{top}/state")
        for name in names:
            yield from self._write({"whole"}, writer, name, size, None)
        yield "list", user, top
        for turn in range(3):
            writer, user = (chance.choice(self._mounts), chance.choice(self._mounts)) if turn else (writer, user)
            way = chance.choice(self._WAYS if turn else self._WAYS[:3]) | {chance.choice(("program", "shell"))}
            follows, watched = not turn or chance.random() < 0.5, chance.choice((None, names[-1]))
            flags = chance.choice((os.O_RDONLY, os.O_RDWR, os.O_RDWR))
            for name in names:
                yield from self._write(way, writer, name, size, user if name == watched else None)
                yield from self._use(user, [name], flags, reads=True) if follows and "replace" not in way else ()
            yield "list", user, top
            for _ in range(chance.randint(1, 2)):
                yield "pause", chance.choice((1, REST_MS)) if turn else REST_MS
                yield from self._use(user, names, flags, reads=chance.random() < 0.5)
            change, changer = chance.choice(("set_mode", "utime")), chance.choice((user, writer)) if turn else user
            yield from [(change, changer, name, self._program.key()) for name in names[::-1]]
            later_ms = chance.choice(PAUSES_MS[-2:])
            for pause_ms in (0, READS_NOTED_MS if (change, flags) == ("utime", os.O_RDONLY) else later_ms):
                yield "pause", pause_ms
                yield from [("status", user, name) for name in names]
        yield from [("look", chance.choice(self._mounts), name) for name in names]
        yield from self._watch_sparse(writer, f"{top}/sparse")
        yield "remove_tree", chance.choice(self._mounts), top

    def _watch_sparse(self, mount: int, directory: str) -> Iterator[Call]:
        """Another mount looks at a new file with holes while it is open: its creation cannot carry its bytes."""
        yield "mkdir", mount, directory
        yield (opening := self._program.open(mount, name := f"{directory}/file", os.O_RDWR | os.O_CREAT))
        yield "write", (file := opening[1]), (0, 5_000, 10_000), 900, file
        yield from (("stat", file), ("look", (mount + 1) % len(self._mounts), name), ("close", file))

    def _save_alone(self, mount: int, name: str) -> Iterator[Call]:
        """One file is saved again and again, before any other mount knows its directory."""
        for _ in range(24):
            way = {"replace", self._chance.choice(("program", "shell")), self._chance.choice(("whole", "pieces"))}
            yield from self._write(way, mount, name, self._chance.choice((900, 900, 24_000, 60_000)), None)

    def _write(self, way: set[str], mount: int, name: str, size: int, watcher: int | None) -> Iterator[Call]:
        """``watcher``: a mount that looks at the file while it is open."""
        first = f"{name}.new" if "replace" in way else name
        yield (opening := self._program.open(mount, first, os.O_RDWR | os.O_CREAT))
        yield from [("close_a_copy", file := opening[1])] * ("shell" in way)
        offsets, length = ((0,), size) if "whole" in way else (range(0, size, size // 10), 3)
        yield "write", file, offsets, length, self._program.key()
        if watcher is not None:
            yield from (("stat", file), ("pause", PAUSES_MS[-1]), ("look", watcher, first))
        yield from [("sync", file)] * ("sync" in way)
        yield "close", file
        if "replace" in way:
            yield "rename", mount, first, name, 0
            yield self._chance.choice(("look", "status")), mount, name

    def _use(self, mount: int, names: list[str], flags: int, *, reads: bool) -> Iterator[Call]:
        for name in names:
            yield (opening := self._program.open(mount, name, flags))
            yield from [("read", opening[1])] * reads
            yield "close", opening[1]
