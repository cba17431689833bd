"""Files mapped into memory."""

import mmap
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from harness.routes import choice

route, session_cluster = choice.route, choice.session_cluster

MIB = 1024 * 1024


@pytest.mark.parametrize("size", [1, 20_456, 21_000, 5 * MIB + 3])
def test_a_map_reads_the_file(mnt: Path, size: int):
    data = Random(size).randbytes(size)
    (mnt / "f").write_bytes(data)
    with open(mnt / "f", "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        assert mapped[:] == data
        assert mapped[size // 2] == data[size // 2]


@pytest.mark.parametrize("size", [100, 4096, 5 * MIB])
def test_what_is_stored_through_a_shared_map_is_in_the_file(mnt: Path, size: int):
    (mnt / "f").write_bytes(bytes(size))
    with open(mnt / "f", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[0:5] = b"first"
        mapped[-4:] = b"last"
        mapped.flush()
    assert (mnt / "f").read_bytes() == b"first" + bytes(size - 9) + b"last"


def test_a_map_outlives_its_descriptor(mnt: Path):
    (mnt / "f").write_bytes(bytes(3 * MIB))
    with open(mnt / "f", "r+b") as file:
        mapped = mmap.mmap(file.fileno(), 0)
    mapped[MIB : MIB + 5] = b"later"
    mapped.close()
    assert (mnt / "f").read_bytes()[MIB - 1 : MIB + 6] == b"\0later\0"


def test_read_and_write_see_what_a_map_stores_and_back(mnt: Path):
    (mnt / "f").write_bytes(bytes(8192))
    with open(mnt / "f", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[10:13] = b"map"
        assert os.pread(file.fileno(), 3, 10) == b"map"
        os.pwrite(file.fileno(), b"write", 100)
        assert mapped[100:105] == b"write"


def test_processes_share_a_map(mnt: Path):
    (mnt / "f").write_bytes(bytes(4096))
    script = (
        "import mmap, sys\n"
        "with open(sys.argv[1], 'r+b') as file, mmap.mmap(file.fileno(), 0) as mapped:\n"
        "    mapped[0:5] = b'child'\n"
    )
    with open(mnt / "f", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        subprocess.run([sys.executable, "-c", script, mnt / "f"], check=True)
        assert mapped[0:5] == b"child"


def test_a_private_map_leaves_the_file_alone(mnt: Path):
    (mnt / "f").write_bytes(b"as it was")
    with open(mnt / "f", "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        mapped[0:2] = b"no"
    assert (mnt / "f").read_bytes() == b"as it was"


def test_a_program_on_the_mount_runs(mnt: Path):
    (mnt / "script").write_text("#!/bin/sh\necho ran\n")
    (mnt / "script").chmod(0o755)
    assert subprocess.run([mnt / "script"], capture_output=True, check=True).stdout == b"ran\n"


def test_a_log_that_is_open_to_be_appended_to_is_mapped(mnt: Path, there: Path):
    """What is stored into the map stays where it is, and what is written goes to the end."""
    log = mnt / "log"
    log.write_bytes(b"first line\n")
    descriptor = os.open(log, os.O_RDWR | os.O_APPEND)
    with open(descriptor, "r+b", buffering=0) as file, mmap.mmap(descriptor, 0) as mapped:
        assert mapped[:] == b"first line\n"
        mapped[0:5] = b"FIRST"
        file.write(b"second line\n")
        mapped[6:10] = b"LINE"
        mapped.flush()
        assert os.pread(descriptor, 99, 0) == b"FIRST LINE\nsecond line\n"
        assert (there / "log").read_bytes() == b"FIRST LINE\nsecond line\n"
        with open(there / "log", "ab", buffering=0) as other:
            other.write(b"third line\n")
        file.write(b"fourth line\n")
    assert log.read_bytes() == (there / "log").read_bytes() == b"FIRST LINE\nsecond line\nthird line\nfourth line\n"


def test_a_log_is_mapped_as_it_grows(mnt: Path):
    with open(mnt / "log", "a+b", buffering=0) as log:
        for number in range(40):
            log.write(b"%03d" % number * 500)
            with mmap.mmap(log.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
                assert mapped[-3:] == b"%03d" % number
                assert len(mapped) == (number + 1) * 1500


@pytest.mark.parametrize("made_by", ["truncate", "write"])
def test_mounts_that_fill_their_own_rows_of_one_array_keep_all_rows(mnt: Path, there: Path, made_by: str):
    """Tokens of two bytes, many of them zeros. Each page has rows of both mounts."""
    header, row, rows = 128, 3072, 200
    tokens = Random(1).randbytes(rows * row).translate(bytes(200) + bytes(range(200, 256)))
    with open(mnt / "array", "w+b", buffering=0) as first, open(there / "array", "r+b") as second:
        first.write(b"h" * header + (b"\7" * len(tokens) if made_by == "write" else b""))
        first.truncate(header + len(tokens))
        with mmap.mmap(first.fileno(), 0) as one, mmap.mmap(second.fileno(), 0) as two:
            for start in range(0, len(tokens), row):
                (one, two)[start // row % 2][header + start : header + start + row] = tokens[start : start + row]
            with ThreadPoolExecutor() as pool:
                list(pool.map(os.fsync, (first.fileno(), second.fileno())))
    assert (mnt / "array").read_bytes() == (there / "array").read_bytes() == b"h" * header + tokens
    assert (mnt / "array").stat().st_blocks * 512 > len(tokens) // 2, "whole pages, not an extent for each token"
