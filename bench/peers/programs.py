"""What runs on the client's host: ``python programs.py NAME ARGUMENTS_AS_JSON``, in the mount.

A program is a generator. It prepares, yields, does the work that is timed, and yields how much it has done. Each byte
that is read is compared. This imports nothing of the benchmark, because the python of another release runs it, too.
"""

import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path

KIB, MIB = 1 << 10, 1 << 20
BLOB = random.Random(1).randbytes(5 * MIB)
FILES_PER_DIRECTORY = 500
BATCH = 256


def data_set(kib, count):
    """Path, place in BLOB and size of each file. Sizes are log-normal, as those of photographs, with that mean."""
    rng = random.Random(kib)
    return [
        (
            f"{kib}k/{number // FILES_PER_DIRECTORY:05}/{number:08}.jpg",
            rng.randrange(2 * MIB),
            min(int(rng.lognormvariate(-0.125, 0.5) * kib * KIB), 2 * MIB),
        )
        for number in range(count)
    ]


def shuffled(kib, count, rank, ranks):
    return random.Random(2).sample(data_set(kib, count), count)[rank::ranks]


def check(data, path, start, size):
    if isinstance(data, Exception):
        raise data
    if len(data) != size or not BLOB.startswith(data, start):
        sys.exit(f"{path}: wrong bytes")
    return 1


def within(seconds, items):
    end_s = time.monotonic() + seconds
    for item in items:
        yield item
        if time.monotonic() > end_s:
            return


def read(path):
    with open(path, "rb") as file:
        return file.read()


def write_files(kib, count, rank, ranks, **_):
    files = data_set(kib, count)
    directories = [files[at : at + FILES_PER_DIRECTORY] for at in range(0, count, FILES_PER_DIRECTORY)][rank::ranks]
    yield
    for directory in directories:
        os.makedirs(os.path.dirname(directory[0][0]))
        for path, start, size in directory:
            with open(path, "wb") as file:
                file.write(memoryview(BLOB)[start : start + size])
    yield sum(map(len, directories))


def epoch(kib, count, rank, ranks, seconds):
    files = shuffled(kib, count, rank, ranks)
    yield
    yield sum(check(read(file[0]), *file) for file in within(seconds, files))


def stat_files(kib, count, rank, ranks, **_):
    files = shuffled(kib, count, rank, ranks)
    yield
    assert all(os.stat(path).st_size == size for path, _, size in files)
    yield len(files)


def tiny_path(number):
    """Such a file contains its path."""
    return f"{number // FILES_PER_DIRECTORY:05}/{number:08}.jpg"


def tiny_epoch(count, rank, ranks, **_):
    numbers = random.Random(2).sample(range(count), count)[rank::ranks]
    yield
    assert all(read(path) == path.encode() for path in map(tiny_path, numbers))
    yield len(numbers)


def read_many(kib, count, rank, ranks, seconds):
    import shoalfs

    files, done = shuffled(kib, count, rank, ranks), 0
    with shoalfs.connect() as client:
        client.stat("/")
        yield
        for at in within(seconds, range(0, len(files), BATCH)):
            batch = files[at : at + BATCH]
            found = client.read_many([f"/{path}" for path, _, _ in batch])
            done += sum(check(data, *file) for data, file in zip(found, batch, strict=True))
        yield done


def epoch_loader(kib, count, seconds, **_):
    from shoalfs.torch import EpochLoader, FileDataset

    files = data_set(kib, count)
    by_content = {(BLOB[start : start + 16], size): (path, start, size) for path, start, size in files}

    def checked(batch):
        return sum(check(data, *by_content[data[:16], len(data)]) for data in batch)

    dataset = FileDataset([f"/{path}" for path, _, _ in files])
    loader = EpochLoader(dataset, 64, num_workers=2, collate_fn=checked, multiprocessing_context="fork")
    yield
    yield sum(within(seconds, loader))


def place_of(offset):
    """Where BLOB has the bytes of a large file from this offset to the end of its MiB."""
    return offset // MIB * 4099 % (4 * MIB) + offset % MIB


def write_large(name, mib, rank, **_):
    yield
    with open(f"{name}-{rank}", "wb") as file:
        for offset in range(0, mib * MIB, MIB):
            file.write(memoryview(BLOB)[place_of(offset) :][:MIB])
        file.flush()
        os.fsync(file)
    yield mib


def read_large(name, mib, rank, **_):
    buffer = memoryview(bytearray(MIB))
    yield
    with open(f"{name}-{rank}", "rb") as file:
        for offset in range(0, mib * MIB, MIB):
            check(buffer[: file.readinto(buffer)], file.name, place_of(offset), MIB)
    yield mib


def read_at_random(name, mib, rank, ranks, seconds):
    """So few reads that they seldom meet what another has fetched."""
    offsets = random.Random(3).sample(range(0, mib * MIB, 4 * KIB), 4 * mib)[rank::ranks]
    yield
    fd = os.open(f"{name}-0", os.O_RDONLY)
    yield sum(check(os.pread(fd, 4 * KIB, at), name, place_of(at), 4 * KIB) for at in within(seconds, offsets))


def create_names(count, **_):
    os.mkdir("names")
    yield
    for number in range(count):
        os.close(os.open(f"names/{number:08}.jpg", os.O_CREAT | os.O_WRONLY))
    yield count


def list_names(count, **_):
    yield
    assert sum(1 for _ in os.scandir("names")) == count
    yield count


def append(count, seconds, **_):
    fd, done = os.open("log", os.O_CREAT | os.O_WRONLY | os.O_APPEND), 0
    yield
    for _ in within(seconds, range(count)):
        os.write(fd, BLOB[: 4 * KIB])
        os.fsync(fd)
        done += 1
    yield done


def stat_written(count, **_):
    os.mkdir("written")
    paths = [Path(f"written/{number}") for number in range(count)]
    for path in paths:
        path.write_bytes(BLOB[: 100 * KIB])
    yield
    assert all(path.stat().st_size == 100 * KIB for path in paths)
    yield count


def command(words, **_):
    yield
    subprocess.run(words, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    yield 1


if __name__ == "__main__":
    began_s = 0.0
    for amount in globals()[sys.argv[1]](**json.loads(sys.argv[2])):
        print(json.dumps([began_s, time.monotonic(), amount]), flush=True)
        if not sys.stdin.readline():  # meanwhile the benchmark reads the clocks of all processes
            break
        began_s = time.monotonic()
