"""What the ranks of a distributed job do together, each on a mount of its own. Workloads as in programs.py."""

import fcntl
import os
import shutil
from contextlib import suppress

from shoalfs.cli.bench import workloads as w

LINE_BYTES = 100


def barrier(me):
    """A token goes twice round the ring of pipes that measuring.py has made."""
    before, after = map(int, os.environ["RING"].split())
    for _ in range(2):
        if me.number == 0:
            os.write(after, b".")
        if not os.read(before, 1):
            raise SystemExit("another rank has failed")
        if me.number:
            os.write(after, b".")


def _open(path, mode):
    with suppress(FileExistsError):  # MooseFS reports that even without O_EXCL, if another rank is creating the file
        return open(path, mode, buffering=0)
    return open(path, mode, buffering=0)


def _write_synced(sample):
    with open(sample.path, "wb") as file:
        file.write(w.BLOB[sample.start : sample.start + sample.size])
        file.flush()
        os.fsync(file)


def small_checkpoints(me, count):
    """Save small checkpoints as torch.distributed.checkpoint does.

    Rank 0 completes each with an index, and keeps the last two.
    """
    yield
    for step in range(count):
        os.makedirs(directory := f"steps/{step}", exist_ok=True)
        index = w.Sample(f"{directory}/index", step, 5_000)
        _write_synced(w.Sample(f"{directory}/shard-{me.number}", me.number, 200_000))
        barrier(me)
        if me.number == 0:
            _write_synced(index._replace(path=f"{index.path}.new"))
            os.rename(f"{index.path}.new", index.path)
            if step >= 2:
                shutil.rmtree(f"steps/{step - 2}")
        barrier(me)
        index.verify()
        assert len(os.listdir(directory)) == me.total + 1
    yield count


def compile_cache(me, count):
    """The first rank that holds an entry's lock makes it."""
    yield
    for number in range(count):
        os.makedirs(directory := f"compiled/{w.hashed_name(str(number))}", exist_ok=True)
        entry = w.Sample(f"{directory}/code", number, 30_000)
        with _open(f"{directory}/lock", "wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not os.path.exists(entry.path):
                entry._replace(path=f"{entry.path}.{me.number}").write()
                os.rename(f"{entry.path}.{me.number}", entry.path)
        entry.verify()
    yield count


def common_log(me, count):
    yield
    for _ in range(count):
        with _open("common.log", "ab") as log:
            log.write(bytes([me.number]) * LINE_BYTES)
    yield count
    with open("common.log", "rb") as log:
        assert log.read().count(me.number) == count * LINE_BYTES


def part_of_epoch(me, kib, count, share):
    """Read a part of an epoch.

    These ranks read one file in ``share``; the rest is for the other nodes of a large job.
    """
    files = [w.sample(kib, number) for number in w.shuffled(range(count), 2)[me.number :: me.total * share]]
    yield
    for file in files:
        file.verify()
    yield len(files)
