"""Races of one writer against many readers, by system calls alone.

The writer takes a directory through numbered states. It announces each state before its calls and confirms it after
them. A reader must find a state between the one confirmed before its calls and the one announced after them.

    python races.py WRITER_DIRECTORY READER_DIRECTORY SECONDS [starved] [exact] [RACE...]

The two are one empty directory on two mounts. `exact`: their kernel caches no attributes, so no stat is torn.
Prints what was wrong, and then exits with 1.
"""

import mmap
import multiprocessing
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

READERS = 6
RECORD_BYTES = 24  # so records cross pages
CHANGES_MIN = 3
HANG_S = 60
# Linux marks attributes as valid before it stores them, and stat(2) takes no lock (docs/reference/posix.md).
# On some processors a poller hits that once in 2,000 changes. The next stat is right unless an interrupt holds up the
# store, whereas a reply that was installed late stays.
TORN_STATS_FREE = 2
CHANGES_PER_TORN_STAT = 2_000
TORN_PAUSES_S = (0, 0.005)


def record(state: int) -> bytes:
    return b"%*d\n" % (RECORD_BYTES - 1, state)


@cache
def held(path: Path, flags: int = os.O_RDONLY) -> int:
    return os.open(path, flags, 0o600)


class Log:
    """Readers follow a growing file through open descriptors, while others stat and list it."""

    is_local = False  # the readers use the writer's mount
    stat_readers = (0,)
    flags = os.O_APPEND

    def change(self, top, state):
        os.pwrite(held(top / "f", os.O_CREAT | os.O_WRONLY | self.flags), record(state), state * RECORD_BYTES)

    def observe(self, top, confirmed, reader):
        if reader == 0:
            return [entry.stat() for entry in os.scandir(top)].pop().st_size // RECORD_BYTES - 1
        data = self.read(top / "f", confirmed * RECORD_BYTES, reader)
        count = len(data) // RECORD_BYTES
        assert b"".join(map(record, range(confirmed, confirmed + count + 1))).startswith(data), data[-100:]
        return confirmed + count - 1

    def read(self, path, offset, reader):
        return os.pread(held(path), 8192, offset)


class LocalLog(Log):
    is_local = True


class ReopenedLog(Log):
    """Each reader opens the file anew, and reads, maps or sends it."""

    flags = 0

    def read(self, path, offset, reader):
        with path.open("rb", buffering=0) as file:
            if reader % 3 == 0:
                return os.pread(file.fileno(), 8192, offset)
            if reader % 3 == 1:
                with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
                    return mapped[offset : offset + 8192]
            with tempfile.TemporaryFile() as sent:
                size = os.fstat(file.fileno()).st_size
                assert os.sendfile(sent.fileno(), file.fileno(), size - 1, 1), (
                    "the kernel's size is below that of fstat"
                )
                return os.pread(sent.fileno(), os.sendfile(sent.fileno(), file.fileno(), offset, 8192), 1)


class Overwrite:
    """Neither size nor mtime show the change."""

    is_local = False

    def change(self, top, state):
        os.pwrite(held(top / "f", os.O_CREAT | os.O_WRONLY), record(state), 50_000)
        os.utime(top / "f", (time.time(), 1))

    def observe(self, top, confirmed, reader):
        return int(os.pread(held(top / "f"), RECORD_BYTES, 50_000))


class Checkpoint:
    """All readers open a large cached file at the same moment, after it was changed and closed."""

    is_local = False
    in_lockstep = True
    size_bytes = 24 << 20

    def change(self, top, state):
        with (top / "f").open("r+b" if state else "wb") as file:
            os.pwrite(file.fileno(), record(state), self.size_bytes)

    def observe(self, top, confirmed, reader):
        with (top / "f").open("rb", buffering=0) as file:
            found = int(os.pread(file.fileno(), RECORD_BYTES, self.size_bytes))
            while reader == 0 and file.read(1 << 20):
                pass
        return found


class Replace:
    """New inodes take one name, and get another owner at once. Readers meet them by lookups and listings."""

    is_local = False
    stat_readers = range(READERS)

    def change(self, top, state):
        if state % 2:
            os.chown(top / "f", -1, state)
        else:
            (top / "new").touch()
            os.chown(top / "new", -1, state)
            (top / "new").rename(top / "f")

    def observe(self, top, confirmed, reader):
        if reader % 2:
            os.listdir(top)
        with ThreadPoolExecutor(1) as thread:
            return thread.submit((top / "f").stat).result().st_gid


class Directory:
    """The size of a directory is its number of entries."""

    is_local = True
    stat_readers = range(READERS)

    def change(self, top, state):
        (os.mkdir, Path.touch, Path.touch, Path.touch)[state % 4](top / str(state))

    def observe(self, top, confirmed, reader):
        return top.stat().st_size - 1


class Names:
    """Readers keep looking up a name that gets a new inode. Each state is another directory's first change."""

    is_local = False

    def directory(self, top, state):
        return top / str(state)

    def change(self, top, state):
        (following := self.directory(top, state + 1)).mkdir(exist_ok=True)
        (following / f"{top.name}-{state + 1}").symlink_to(str(state))
        (top / "new").symlink_to(str(state))
        time.sleep(0.05)
        (top / "new").rename(self.directory(top, state) / f"{top.name}-{state}" if state else top / "first")

    def observe(self, top, confirmed, reader):
        if reader % 3 == 0:
            os.listdir(self.directory(top, confirmed + 1))
        ahead = int(os.readlink(self.directory(top, confirmed + 1) / f"{top.name}-{confirmed + 1}"))
        if not confirmed or ahead > confirmed:
            return ahead
        return int(os.readlink(self.directory(top, confirmed) / f"{top.name}-{confirmed}"))


class SharedNames(Names):
    """In directories that another race changes too, from the other side."""

    def directory(self, top, state):
        return top.parent / str(state)


def entries_after_the_first(directory, confirmed):
    """With a link count of 1 the size may lag."""
    found = directory.stat()
    return found.st_size - 1 if found.st_nlink != 1 else max(confirmed, found.st_size - 1)


class Ranks:
    """The writer creates files on both mounts in turn, some under another name first."""

    is_local = False
    stat_readers = range(READERS)

    def change(self, top, state):
        path = self.sides[state % 2] / str(state)
        first = path.with_suffix(".new") if state % 3 == 0 else path
        with first.open("xb") as file:
            file.write(record(state))
        first.rename(path)

    def observe(self, top, confirmed, reader):
        top = self.sides[reader % 2]
        if reader < 4:
            time.sleep(0.002)
            return entries_after_the_first(top, confirmed)
        time.sleep(0.05)  # these make the writers commit
        assert (top / str(confirmed)).read_bytes() == record(confirmed)
        return sum(name.isdigit() for name in os.listdir(top)) - 1 if confirmed % 4 == 0 else confirmed


class Stripes:
    """The writer adds records to one file on both mounts in turn, and overwrites the first one.

    No read overlaps a write on its own mount: Linux may then hide what others have written (docs/reference/posix.md).
    """

    is_local = False
    start_bytes = 50_000

    def __init__(self):
        self.turns = [multiprocessing.get_context("fork").Lock() for _ in range(2)]

    def change(self, top, state):
        fd = held(self.sides[state % 2] / "f", os.O_CREAT | os.O_WRONLY)
        with self.turns[state % 2]:
            os.pwrite(fd, record(state), self.start_bytes + state * RECORD_BYTES)
            if state % 5 == 0:
                os.pwrite(fd, record(state), 0)

    def observe(self, top, confirmed, reader):
        time.sleep(0.03)  # each read recalls the ranges
        fd = held(self.sides[reader % 2] / "f")
        with self.turns[reader % 2]:
            assert int(os.pread(fd, RECORD_BYTES, 0)) >= confirmed - confirmed % 5
            return int(os.pread(fd, RECORD_BYTES, self.start_bytes + confirmed * RECORD_BYTES))


RACES = {
    race.__name__: race
    for race in (
        Log,
        LocalLog,
        ReopenedLog,
        Overwrite,
        Checkpoint,
        Replace,
        Directory,
        Names,
        SharedNames,
        Ranks,
        Stripes,
    )
}


def run(race, here: Path, there: Path, seconds: float, *, starved: bool, is_exact: bool) -> bool:
    """Returns whether all was right."""
    forks, race.sides = multiprocessing.get_context("fork"), (here, there)
    announced, confirmed, ended = (forks.RawValue("q", -1) for _ in range(3))
    together = forks.Barrier(READERS + 1, timeout=HANG_S)
    step = together.wait if hasattr(race, "in_lockstep") else lambda: time.sleep(0)

    def write():
        end_s = time.monotonic() + seconds
        while ended.value < 0:
            announced.value += 1
            race.change(here, announced.value)
            confirmed.value = announced.value
            if not confirmed.value:
                together.wait()
            step()
            if time.monotonic() > end_s and confirmed.value >= CHANGES_MIN:
                ended.value = confirmed.value
            step()

    def read(reader):
        if starved and reader % 2:
            os.nice(19)
        together.wait()
        low, torn, may_tear = -1, 0, reader in getattr(race, "stat_readers", ()) and not is_exact
        while not 0 <= ended.value <= low:
            step()
            low = confirmed.value
            found = race.observe(here if race.is_local else there, low, reader)
            if may_tear and found < low and torn < TORN_STATS_FREE + low // CHANGES_PER_TORN_STAT:
                torn += 1
                for pause_s in TORN_PAUSES_S:
                    if found < low:
                        time.sleep(pause_s)
                        found = race.observe(here if race.is_local else there, low, reader)
            assert low <= found <= announced.value, f"reader {reader} found state {found} after {low} was confirmed"
            step()

    def compute():
        while ended.value < 0:
            pass

    processes = [forks.Process(target=read, args=(reader,)) for reader in range(READERS)]
    processes += [forks.Process(target=job) for job in (write, *[compute] * starved)]
    for process in processes:
        process.start()
    limit_s = time.monotonic() + seconds + HANG_S
    while None in (codes := [process.exitcode for process in processes]) and not any(codes):
        if time.monotonic() > limit_s:
            break
        time.sleep(0.02)
    for process in processes:
        process.kill()
        process.join()
    print(f"{type(race).__name__}: {confirmed.value} changes, exit codes {codes}", flush=True)
    return all(code == 0 for code in codes)


def main(here: str, there: str, seconds: str, *words: str) -> bool:
    results, how = [], {"starved": "starved" in words, "is_exact": "exact" in words}
    usual = [name for name in RACES if name not in ("SharedNames", "Ranks", "Stripes")]
    for name in [word for word in words if word not in ("starved", "exact")] or usual:
        top = Path(tempfile.mkdtemp(dir=here))
        results.append(run(RACES[name](), top, Path(there, top.name), float(seconds), **how))
    return all(results)


if __name__ == "__main__":
    sys.exit(not main(*sys.argv[1:]))
