"""The ways in which libraries save one new file. Each is a list of calls between its creation and its close."""

import fcntl
import mmap
import os
import random
from itertools import count

from shoalfs.cli.bench.workloads import BLOB, Sample, sync_directory

SIZES = {"small": 3_000, "large": 200_000}
WAYS = {
    "plain": ("create, write, close", "write"),
    "safetensors": ("ftruncate, write, rename, as safetensors does", "size write rename"),
    "allocated": ("fallocate first", "allocate write"),
    "header": ("header written last", "write header"),
    "appended": ("opened again to append", "header append"),
    "mapped": ("through a mapping", "size store"),
    "staged": ("moved in from another directory", "write move"),
    "locked": ("under flock", "lock write"),
    "linked": ("linked to its name", "write link"),
}
HEADER_BYTES = 64


def _save(directory: str, name: str, calls: list[str], data: bytes) -> None:
    path = f"{directory}/{name}"
    first = {"move": f"{directory}/stage/{name}", "rename": f"{path}.tmp", "link": f"{path}.tmp"}.get(calls[-1], path)
    fd = os.open(first, os.O_CREAT | os.O_EXCL | (os.O_RDWR if "size" in calls else os.O_WRONLY), 0o666)
    for call in calls:
        match call:
            case "write" | "header":
                os.pwrite(fd, data if call == "write" else data[:HEADER_BYTES], 0)
            case "size":
                os.ftruncate(fd, len(data))
            case "allocate":
                os.posix_fallocate(fd, 0, len(data))
            case "append":
                os.close(fd)
                os.write(fd := os.open(first, os.O_WRONLY | os.O_APPEND), data[HEADER_BYTES:])
            case "store":
                with mmap.mmap(fd, len(data)) as view:
                    view[:] = data
            case "lock":
                fcntl.flock(fd, fcntl.LOCK_EX)
            case "link":
                os.link(first, path)
                os.unlink(first)
            case _:
                os.rename(first, path)
    os.close(fd)


def save_files(me, way, size_bytes):
    """A workload. It ends with a sync, and another mount then checks some of the files."""
    directory, calls, data = f"{way}-{size_bytes}", WAYS[way][1].split(), bytes(BLOB[:size_bytes])
    chance, names = random.Random(directory), []
    os.makedirs(f"{directory}/stage")
    yield
    for _ in me.within(count()):
        names.append(chance.randbytes(16).hex())
        _save(directory, names[-1], calls, data)
    sync_directory(directory)
    yield len(names)
    for name in names[::50]:
        Sample(f"{os.environ['OTHER']}/{directory}/{name}", 0, size_bytes).verify()
