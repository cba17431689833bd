"""A program tells a mount which files it reads next."""

import os
import random

import pytest

from harness.users import run_as
from shoalfs.adapters.mounted_files import fetch_in_mount, read_into_kernel

SIZES = (0, 100, 5_000, 100_000, 2_000_000)


@pytest.mark.parametrize("options", ["", "ro", "entry_timeout_ms=0"])
def test_files_that_were_named_are_read_as_they_are_now(cluster, mnt, options):
    chance = random.Random(1)
    data = {f"{number % 3}/é {number}": chance.randbytes(SIZES[number % len(SIZES)]) for number in range(30)}
    for name, content in data.items():
        (mnt / name).parent.mkdir(exist_ok=True)
        (mnt / name).write_bytes(content)
    other = cluster.mount("named", options) / mnt.relative_to(cluster.point)
    try:
        paths = [other / name for name in data]
        assert fetch_in_mount([*paths, other / "none", other / "0"])
        assert read_into_kernel([*paths, other / "none"]) == sum(map(len, data.values()))
        for name in list(data)[::4]:
            data[name] = chance.randbytes(7_000)
            (mnt / name).write_bytes(data[name])
        assert {name: (other / name).stat().st_size for name in data} == {n: len(d) for n, d in data.items()}
        assert {name: (other / name).read_bytes() for name in data} == data
    finally:
        cluster.umount("named")


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT TESTED: needs root")
def test_naming_a_file_gives_no_right_to_read_it(mnt):
    mnt.chmod(0o755)
    (mnt / "secret").write_bytes(b"x")
    (mnt / "secret").chmod(0o600)

    def read():
        assert fetch_in_mount([mnt / "secret"])
        assert read_into_kernel([mnt / "secret"]) == 0

    run_as(read)


def test_files_of_another_filesystem_are_read_without_telling(tmp_path):
    (tmp_path / "f").write_bytes(b"123")
    assert not fetch_in_mount([tmp_path / "f"])
    assert read_into_kernel([tmp_path / "f", tmp_path / "none"]) == 3
