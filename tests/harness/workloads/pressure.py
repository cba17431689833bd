"""Work that wants much of a mount's memory: many readers, a walk over many names, and a writer, all at once."""

import os
import random
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1 << 20
READERS = 64
_NAMES_PER_DIRECTORY = 5_000
_BLOCK = random.Random(1).randbytes(MIB)


def _block(file: int, number: int) -> bytes:
    return b"%08d%08d" % (file, number) + _BLOCK[16:]


def _write(path: Path, file: int, blocks: int) -> None:
    with open(path, "wb", buffering=0) as out:
        for number in range(blocks):
            out.write(_block(file, number))


def _read(path: Path, file: int, blocks: int) -> None:
    with open(path, "rb", buffering=0) as source:
        for number in range(blocks):
            assert source.read(MIB) == _block(file, number), (path, number)
        assert source.read(1) == b""


def prepare(directory: Path, names: int, file_mib: int) -> None:
    for file in range(READERS):
        _write(directory / f"shard-{file}", file, file_mib)
    for number in range(names):
        below = f"{directory}/tree/{number // _NAMES_PER_DIRECTORY}"
        if not number % _NAMES_PER_DIRECTORY:
            os.makedirs(below)
        os.close(os.open(f"{below}/sample-{number:012}.jpeg", os.O_CREAT | os.O_WRONLY))


def press(directory: Path, names: int, file_mib: int) -> None:
    """Fails at any error or wrong byte."""

    def walk() -> None:
        found = subprocess.run(
            ["find", directory / "tree", "-type", "f", "-size", "0"], check=True, capture_output=True
        )
        assert found.stdout.count(b"\n") == names

    def write() -> None:
        _write(directory / "checkpoint", READERS, 32 * file_mib)

    with ThreadPoolExecutor(READERS + 2) as threads:
        work = [threads.submit(_read, directory / f"shard-{file}", file, file_mib) for file in range(READERS)]
        work += [threads.submit(walk), threads.submit(write)]
    for one in work:
        one.result()
