"""Programs that want the same names and bytes at the same time, each on a mount of its own."""

import errno
import fcntl
import multiprocessing
import os
import random
import time
from contextlib import suppress
from pathlib import Path

from harness.crowd.program import Part, Program, expect
from harness.waits import sync
from shoalfs.mds.leases.late_sessions import KEPT_MS
from sim.broken import Broken

TASKS = 8
PAUSES_S = (0, 0.3, 1.2, 1.2)  # the leader deletes a replaced file after 0.4 s
RECORD_BYTES = 700  # so records cross pages
TAKES = {
    "rename": lambda old, new, _: os.rename(old, new),
    "rename to its own name": lambda old, new, rank: os.rename(old, f"{new}.{rank}"),
    "link": lambda old, new, _: os.link(old, new),
    "unlink": lambda old, *_: os.unlink(old),
    "O_EXCL": lambda _, new, __: new.touch(exist_ok=False),
    "mkdir": lambda _, new, __: new.mkdir(),
}


class Table:
    """What the rivals of a round share, outside the filesystem."""

    def __init__(self, seats: int) -> None:
        forks = multiprocessing.get_context("fork")
        self.seats, self.meet = seats, forks.Barrier(seats).wait
        self.wins, self.version = forks.RawArray("b", seats * TASKS), forks.RawValue("i")


class Rival(Program):
    """All rivals draw the same contests, and begin each together."""

    acts = 14
    odds = (("take_tasks", 6), ("replace_latest", 1), ("append_records", 1), ("count_under_lock", 0.5))

    def __init__(self, part: Part, table: Table, rank: int) -> None:
        super().__init__(part)
        self.chance, self.table, self.rank = random.Random(f"{part.seed} rivals"), table, rank

    def step(self) -> None:
        self.is_host = self.chance.randrange(self.table.seats) == self.rank
        self.act()
        self.table.meet()

    def at(self, name: str) -> Path:
        return self.part.roots[self.mount] / name

    def start(self, *words: object) -> None:
        self.table.meet()
        self.disturb()
        self.note(*words, "in turn", self.done)

    def take_tasks(self) -> None:
        """Each task has one winner."""
        way, target = self.chance.choice([*TAKES, "rename", "rename"]), self.chance.choice(("todo", "doing"))
        way = "rename to its own name" if way == "rename" and self.part.has_takeovers else way
        make = Path.mkdir if way.startswith("rename") and self.chance.random() < 0.3 else Path.touch
        names = [f"{self.done}-{task}" for task in range(TASKS)]
        if self.is_host:
            self.note("make tasks")
            for directory in ("todo", "doing"):
                self.at(directory).mkdir(exist_ok=True)
            for name in names:
                make(self.at(f"todo/{name}"))
        self.start("take tasks by", way)
        for task, name in enumerate(names):
            self.table.wins[place := task * self.table.seats + self.rank] = 0
            self.table.meet()
            with suppress(FileNotFoundError, FileExistsError):
                TAKES[way](self.at(f"todo/{name}"), self.at(f"{target}/{name}.taken"), self.rank)
                self.table.wins[place] = 1
        self.table.meet()
        for task, name in enumerate(names):
            if (winners := sum(self.table.wins[task * self.table.seats : (task + 1) * self.table.seats])) != 1:
                raise Broken(f"task {name} has {winners} winners")

    def replace_latest(self) -> None:
        """A name that always exists can be opened, is whole, and is no older than the last rename that has returned."""
        latest, version = self.at("latest"), self.table.version

        def publish() -> None:
            self.at("latest.new").write_bytes(b"%9d" % (version.value + 1) * 100)
            self.at("latest.new").rename(latest)
            version.value += 1

        if self.is_host:
            self.note("publish")
            publish()
        self.start("replace or read the latest")
        for _ in range(TASKS * (1 if self.is_host else 3)):
            if self.is_host:
                publish()
                continue
            least, found = version.value, latest.read_bytes()
            expect(found, found[:9] * 100)
            if not found or int(found[:9]) < least:
                raise Broken(f"found version {found[:9]!r} after {least}")

    def append_records(self) -> None:
        """Each lands once and whole, in the order of its writer."""
        path, flags = self.at(f"log-{self.done}"), self.chance.choice((os.O_WRONLY, os.O_RDWR))
        ranks = range(self.table.seats)
        records = [[(b"%d%d" % (rank, one)).ljust(RECORD_BYTES, b".") for one in range(TASKS)] for rank in ranks]
        self.start("append")
        fd = os.open(path, flags | os.O_CREAT | os.O_APPEND)
        for record in records[self.rank]:
            expect(os.write(fd, record), len(record))
        os.close(fd)
        self.table.meet()
        content = path.read_bytes()
        found = [content[at : at + RECORD_BYTES] for at in range(0, len(content), RECORD_BYTES)]
        expect(b"".join(sorted(found, key=lambda record: record[0])), b"".join(map(b"".join, records)))

    def count_under_lock(self) -> None:
        """A lock has one owner, who sees what the previous one wrote."""
        path, lock = self.at(f"counter-{self.done}"), self.chance.choice((fcntl.flock, fcntl.lockf))
        self.start("count under", lock.__name__)
        for _ in range(TASKS):
            lock(fd := os.open(path, os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)
            os.pwrite(fd, b"%9d" % (int(os.pread(fd, 9, 0) or 0) + 1), 0)
            os.close(fd)
        self.table.meet()
        expect(int(path.read_bytes()), TASKS * self.table.seats)


class Latecomer(Program):
    """Opens a name that another mount keeps replacing, as a thread that loses its processor after the lookup.

    O_PATH stops it there. Linux repeats an open that gets ESTALE, but only once.
    """

    acts = 4

    def begin(self) -> None:
        self.publish(self.mount)

    def publish(self, mount: int) -> None:
        self.note("publish", mount=mount)
        self.content, path = self.noise(100), self.part.roots[mount] / f"replaced-{self.part.number}"
        path.with_suffix(".new").write_bytes(self.content)
        sync(path.with_suffix(".new").rename(path))

    def step(self) -> None:
        self.mount, other = self.chance.sample(self.part.mounts, 2)
        pause_s, began_s = self.chance.choice(PAUSES_S), time.monotonic()
        if self.opens(other, pause_s) or self.opens(other, pause_s):
            return
        # The leader remembers a late mount only for a while, and its successor does not.
        if time.monotonic() < began_s + KEPT_MS / 1000 and self.part.fault != "failover":
            raise Broken("a name that always exists gives ESTALE twice")

    def opens(self, other: int, pause_s: float) -> bool:
        wanted, fd = self.content, os.open(self.part.roots[self.mount] / f"replaced-{self.part.number}", os.O_PATH)
        try:
            self.publish(other)
            time.sleep(pause_s)
            self.note("open what it has looked up")
            expect(Path(f"/proc/self/fd/{fd}").read_bytes(), wanted)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            self.counts["late opens"] += 1
            return False
        finally:
            os.close(fd)
        return True
