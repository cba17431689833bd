"""A program that changes names of its own, in directories that the others change too, and through any mount."""

import os
import stat
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from os.path import dirname
from pathlib import Path

from harness.crowd.program import DEATHS, Program, expect
from harness.posix.libc import RENAME_EXCHANGE, RENAME_NOREPLACE, renameat2

SIZES = ((0, 9, 900, 15_000, 30_000), (1, 6, 4, 1, 4))  # the last needs a chunk
ACTS_PER_PLACE = 40


@dataclass(eq=False)
class Node:
    mode: int
    content: bytes = b""
    ino: int = 0  # once it was seen


class Names(Program):
    """Nobody else touches its names, so each call must give what a local filesystem would.

    It works in bursts, on one mount and in a few *places*. Most are those of all programs, and are left for new ones
    as it goes on. One it begins alone, so that its mount has leases there when the others come.
    """

    acts = 120
    odds = (
        *(("create", 4), ("rewrite", 3), ("finish", 3), ("replace", 2), ("make_directory", 2), ("make_symlink", 0.5)),
        *(("rename", 3), ("move_directory", 2), ("exchange", 0.3), ("link", 1), ("remove", 2.5), ("chmod", 1)),
        *(("look", 2), ("enter_removed", 0.7)),
    )

    def begin(self) -> None:
        self.tree: dict[str, Node] = {}
        self.prefix, self.numbers = f"p{self.part.number}-", count()
        self.first_names: dict[str, Node] = {}
        self.known_places: list[str] = []
        self.recent: deque[str] = deque(maxlen=6)
        self.removed: deque[tuple[int, int]] = deque()  # a mount and a descriptor, for some directories
        self.burst, self.age, self.changed = 0, -1, []

    def step(self) -> None:
        if not self.burst:
            self._begin_burst()
        self.burst, self.changed = self.burst - 1, []
        self.act()
        self.unseen += bool(self.changed)
        if self.changed and self.unseen > 2 and self.disturb():  # when there is most to lose
            self._check_after_fault()
        elif self.changed and self.chance.random() < (self.checks if self.burst else 0.6):
            self._check_changed(self.watcher)

    def before_fault(self) -> None:
        if self.part.fault == "lost machine":
            # The first close of a thread is in no burst. So it waits for its commit, which follows all earlier ones.
            with ThreadPoolExecutor(1) as thread:
                thread.submit(self.create).result()
        elif self.part.fault == "takeover in an outage":
            # Changes stay uncommitted only behind a file that needs the chunkservers. A look at that would wait.
            self._enter(["all", str(self.age)])
            self.recent.clear()
            self.save(self.free(), os.O_EXCL, (SIZES[0][-1],))
            self.changed = []
            for _ in range(2):
                self.make_symlink()

    def end(self) -> None:
        self._check_first_names()
        for place in self.known_places:
            self.check_listing(place, self.chance.choice(self.part.mounts))
        for path in self.tree:
            self.check(path, self.chance.choice(self.part.mounts))

    def _begin_burst(self) -> None:
        chance, mounts = self.chance, self.part.mounts
        age = self.done // ACTS_PER_PLACE
        own = f"{age}-{self.part.number}/first"  # writers that meet in its siblings would make it shared from the start
        if age > self.age:
            self.age = age
            self._begin_place(own)
        self.unseen = 0  # changes since the last look
        self.burst, self.checks = chance.choice((2, 4, 10)), chance.choice((0, 0.2, 0.7))
        self.mount = mounts[0] if chance.random() < 0.6 else chance.choice(mounts)
        self.watcher = chance.choice(mounts if chance.random() < 0.2 else [one for one in mounts if one != self.mount])
        self._enter(chance.sample(["all", str(age), own, own, f"{age}-{chance.randrange(3)}/first"], 2))
        if chance.random() < 0.5 and (older := [path for path in self.first_names if path in self.tree]):
            self.recent.clear()
            self.recent += chance.sample(older, min(3, len(older)))
            for path in self.recent:
                self.check(path, self.watcher)

    def _begin_place(self, place: str) -> None:
        """Fill it through one mount, and read it through some: they all keep these names when it becomes shared."""
        self._check_first_names()
        self.mount = self.part.mounts[0]
        self._enter([place])
        self.recent.clear()
        for _ in range(10):
            self.create()
        self.first_names = {path: self.tree[path] for path in self.below(place)}
        for mount in [one for one in self.part.mounts[::-1] if self.chance.random() < 0.8]:
            self.check_listing(place, mount)
            for path in self.first_names:
                self.check(path, mount)

    def _check_first_names(self) -> None:
        """Those that the mounts have kept for longest: where their files are now, and where they were."""
        now = [path for path, node in self.tree.items() if node in self.first_names.values()]
        for mount in self.part.mounts[::-1]:
            for path in (*now, *(one for one in self.first_names if one not in now)):
                self.check(path, mount)

    def _enter(self, places: list[str]) -> None:
        self.places = places
        for place in places:
            if place not in self.known_places:
                self.known_places.append(place)
                self.note("mkdir", place)
                self.at(place).mkdir(parents=True, exist_ok=True)

    # --- the model ----------------------------------------------------------------------------------------------------

    def at(self, path: str, mount: int | None = None) -> Path:
        return self.part.roots[self.mount if mount is None else mount] / path

    def below(self, path: str) -> list[str]:
        return [one for one in self.tree if one.startswith(f"{path}/")]

    def existing(self, *kinds: int) -> str | None:
        """Mostly one that was used lately."""
        for paths in (self.recent if self.chance.random() < 0.7 else (), self.tree):
            if some := [one for one in paths if one in self.tree and stat.S_IFMT(self.tree[one].mode) in kinds]:
                return self.chance.choice(some)
        return None

    def free(self, outside: str = "") -> str:
        """A new name, or one that has been removed."""

        def fits(directory: str) -> bool:
            is_directory = directory in self.known_places or stat.S_ISDIR(self.tree.get(directory, Node(0)).mode)
            return is_directory and directory.count("/") < 4 and not f"{directory}/".startswith(f"{outside}/")

        lot = self.chance.random()
        if lot < 0.2 and (gone := [one for one in self.recent if one not in self.tree and fits(dirname(one))]):
            return self.chance.choice(gone)
        own = [*filter(fits, self.recent)] if lot > 0.8 else []
        return f"{self.chance.choice(own or self.places)}/{self.prefix}{next(self.numbers)}"

    def did(self, *words: object, paths: tuple[str, ...]) -> None:
        """Precedes a change of ``paths``."""
        self.note(*words, *paths)
        self.changed += paths
        self.recent += paths

    def take(self, path: str) -> dict[str, Node]:
        return {one.removeprefix(path): self.tree.pop(one) for one in (path, *self.below(path))}

    def put(self, path: str, nodes: dict[str, Node]) -> None:
        self.tree |= {path + rest: node for rest, node in nodes.items()}

    # --- checks -------------------------------------------------------------------------------------------------------

    def check(self, path: str, mount: int) -> None:
        self.note("look at", path, mount=mount)
        node, there = self.tree.get(path), self.at(path, mount)
        try:
            found = there.lstat()
        except FileNotFoundError, NotADirectoryError:
            expect("no name", "a name" if node else "no name")
            return
        expect("a name", "a name" if node else "no name")
        node.ino = node.ino or found.st_ino
        expect((found.st_ino, oct(found.st_mode)), (node.ino, oct(node.mode)))
        if stat.S_ISDIR(node.mode):
            self.check_listing(path, mount)
            return
        expect(os.fsencode(there.readlink()) if stat.S_ISLNK(node.mode) else there.read_bytes(), node.content)
        expect((found.st_size, found.st_nlink), (len(node.content), [*self.tree.values()].count(node)))

    def check_listing(self, directory: str, mount: int) -> None:
        self.note("list", directory, mount=mount)
        found = [f"{directory}/{one}" for one in os.listdir(self.at(directory, mount)) if one.startswith(self.prefix)]
        expect({*found}, {path for path in self.tree if dirname(path) == directory})
        expect(len(found), len({*found}))

    def _check_changed(self, mount: int) -> None:
        """Only the first look makes the mount commit, so their order is drawn."""
        paths = self.chance.sample(sorted({*self.changed}), min(2, len({*self.changed})))
        directory, self.unseen = dirname(paths[0]), 0
        if self.chance.random() < 0.3 and (directory in self.known_places or directory in self.tree):
            self.check_listing(directory, mount)
        for path in (*paths, *paths[:-1]):  # a look may bring an outdated name back
            self.check(path, mount)

    def _check_after_fault(self) -> None:
        """No file is open, so nothing may be missing."""
        others = [mount for mount in self.part.mounts if mount != self.mount]
        self._check_changed(self.chance.choice(others))
        for path in self.recent:
            self.check(path, self.chance.choice(others))
        if self.part.fault in DEATHS:
            while self.removed:
                with suppress(OSError):
                    os.close(self.removed.pop()[1])
            self.wait_for_repair()

    # --- acts ---------------------------------------------------------------------------------------------------------

    def save(self, path: str, flags: int, sizes: tuple[int, ...] = ()) -> None:
        parts = [self.noise(size) for size in sizes or self.chance.choices(*SIZES, k=self.chance.choice((1, 1, 2)))]
        self.did("save", oct(flags), [*map(len, parts)], paths=(path,))
        fd = os.open(self.at(path), os.O_CREAT | flags | self.chance.choice((os.O_WRONLY, os.O_RDWR)), 0o644)
        for part in parts:
            expect(os.write(fd, part), len(part))
        os.close(fd)
        node, written = self.tree.setdefault(path, Node(stat.S_IFREG | 0o644)), b"".join(parts)
        kept = b"" if flags & os.O_TRUNC else node.content
        node.content = kept + written if flags & os.O_APPEND else written + kept[len(written) :]

    def move(self, old: str, new: str, flags: int = 0) -> None:
        self.did("rename", flags, paths=(old, new))
        renameat2(self.at(old), self.at(new), flags)
        moved = self.take(old)
        if flags == RENAME_EXCHANGE:
            self.put(old, self.take(new))
        self.put(new, moved)

    def create(self) -> None:
        self.save(self.free(), self.chance.choice((os.O_EXCL, os.O_TRUNC)))

    def rewrite(self) -> None:
        self.save(self.existing(stat.S_IFREG) or self.free(), self.chance.choice((os.O_TRUNC, os.O_APPEND, 0)))

    def finish(self) -> None:
        """Write to a file for the last time."""
        if path := self.existing(stat.S_IFREG):
            self.save(path, self.chance.choice((os.O_TRUNC, os.O_APPEND)))
            if self.chance.random() < 0.5:
                self.move(path, self.free())
            else:
                self.remove_tree(path)

    def replace(self) -> None:
        if path := self.existing(stat.S_IFREG):
            self.save(temporary := self.free(), os.O_EXCL)
            self.move(temporary, path)

    def make_directory(self) -> None:
        self.did("mkdir", paths=(path := self.free(),))
        self.at(path).mkdir(0o755)
        self.tree[path] = Node(stat.S_IFDIR | 0o755)
        for _ in range(self.chance.randrange(3)):
            self.save(f"{path}/{self.prefix}{next(self.numbers)}", os.O_EXCL)

    def make_symlink(self) -> None:
        self.did("symlink", paths=(path := self.free(),))
        self.at(path).symlink_to(target := f"nowhere-{next(self.numbers)}")
        self.tree[path] = Node(stat.S_IFLNK | 0o777, target.encode())

    def rename(self) -> None:
        if path := self.existing(stat.S_IFREG, stat.S_IFLNK):
            self.move(path, self.free(), self.chance.choice((0, 0, 0, RENAME_NOREPLACE)))

    def move_directory(self) -> None:
        if path := self.existing(stat.S_IFDIR):
            beside = f"{dirname(path)}/{self.prefix}{next(self.numbers)}"
            self.move(path, beside if self.part.has_takeovers else self.free(outside=path))

    def exchange(self) -> None:
        kinds = (stat.S_IFREG,) if self.part.has_takeovers else (stat.S_IFREG, stat.S_IFDIR)
        one, other = self.existing(*kinds), self.existing(*kinds)
        if one and other and os.path.commonpath((one, other)) not in (one, other):
            self.move(one, other, RENAME_EXCHANGE)

    def link(self) -> None:
        if path := self.existing(stat.S_IFREG):
            self.did("link", paths=(path, new := self.free()))
            os.link(self.at(path), self.at(new))
            self.tree[new] = self.tree[path]

    def remove(self) -> None:
        if path := self.existing(stat.S_IFREG, stat.S_IFLNK, stat.S_IFDIR):
            self.remove_tree(path)

    def remove_tree(self, top: str) -> None:
        for path in sorted((top, *self.below(top)), reverse=True):
            is_directory = stat.S_ISDIR(self.tree.pop(path).mode)
            if is_directory and dirname(path) in self.known_places:  # a parent that it kept in use might not move
                self.note("enter", path, mount=(mount := self.chance.choice(self.part.mounts)))
                self.removed.append((mount, os.open(self.at(path, mount), os.O_PATH)))
            self.did("remove", paths=(path,))
            (os.rmdir if is_directory else os.unlink)(self.at(path))

    def chmod(self) -> None:
        if path := self.existing(stat.S_IFREG, stat.S_IFDIR):
            self.did("chmod", oct(mode := 0o700 | self.chance.randrange(0o100)), paths=(path,))
            self.at(path).chmod(mode)
            self.tree[path].mode = stat.S_IFMT(self.tree[path].mode) | mode

    def look(self) -> None:
        if self.recent:
            self.check(self.chance.choice(self.recent), self.chance.choice(self.part.mounts))

    def enter_removed(self) -> None:
        """As a program whose working directory it was."""
        if self.removed and not self.part.has_takeovers:
            mount, fd = self.chance.choice(self.removed)
            self.note("mkdir in a removed directory", mount=mount)
            with suppress(FileNotFoundError):
                os.mkdir("new", dir_fd=fd)
                expect("a name", "no name")
