"""The workloads read what they have written, each file once, and notice other bytes."""

import math
from contextlib import suppress
from pathlib import Path

import pytest

from shoalfs.cli.bench import workloads as w


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(workload, ranks, between=lambda: None, seconds=math.inf, **arguments):
    steps = [workload(w.Rank(number, ranks, seconds), **arguments) for number in range(ranks)]
    assert not any([*map(next, steps)])
    amounts = [*map(next, steps)]
    between()
    for step in steps:
        with suppress(StopIteration):
            step.send(amounts)
    return amounts


def flip(path, at=0):
    data = bytearray(Path(path).read_bytes())
    data[at] ^= 1
    Path(path).write_bytes(data)


@pytest.mark.parametrize(("writers", "readers", "per_directory"), [(1, 1, 500), (3, 4, 10), (4, 3, 2)])
def test_epoch_reads_each_written_file_once(writers, readers, per_directory):
    files = {"kib": 1, "per_directory": per_directory}
    written = run(w.write_files, writers, count=101, sync=True, **files)
    for known in (written, [101]):
        shares = [w.share_of_epoch(w.Rank(number, readers, 1), written=known, **files) for number in range(readers)]
        assert sorted(file.path for share in shares for file in share) == sorted(map(str, Path().rglob("*.jpg")))
    assert sum(run(w.epoch, readers, written=written, **files)) == 101


def test_epoch_after_writers_ran_out_of_time_reads_what_is_there():
    written = run(w.write_files, 3, seconds=0, kib=1, count=100, per_directory=10)
    assert sum(run(w.epoch, 2, kib=1, written=written, per_directory=10)) == sum(written) == 3


def test_epoch_with_a_changed_byte_names_the_file():
    run(w.write_files, 1, kib=1, count=5)
    flip(w.sample(1, 3).path, -1)
    with pytest.raises(w.WrongBytes, match="00000003"):
        run(w.epoch, 2, kib=1, written=[5])


@pytest.mark.parametrize("read", [w.read_large, w.load_mapped])
def test_large_file_with_a_changed_byte_or_of_another_rank_is_noticed(read):
    assert run(w.write_large, 2, name="f", mib=3) == run(read, 2, name="f", mib=3, shift=1) == [3, 3]
    flip("f-1", 2 * w.MIB + 5)
    with pytest.raises(w.WrongBytes, match="f-1"):
        run(read, 2, name="f", mib=3)
    Path("f-1").rename("f-0")
    flip("f-0", 2 * w.MIB + 5)
    with pytest.raises(w.WrongBytes, match="f-0"):
        run(read, 1, name="f", mib=3)


@pytest.mark.parametrize("rename", [False, True])
def test_created_files_are_checked_by_another_rank(rename):
    assert run(w.create_files, 3, directory="d", size=10, count=4, rename=rename) == [4] * 3
    assert sorted(int(path.name) for path in Path("d").iterdir()) == [*range(12)]
    with pytest.raises(w.WrongBytes, match="d/7"):
        run(w.create_files, 3, lambda: flip("d/7"), directory="d", size=10, count=4, rename=rename)


@pytest.mark.parametrize("interleaved", [False, True])
def test_records_fill_the_shared_file_and_are_checked(interleaved):
    amounts = run(w.write_records, 3, name="f", mib=1, interleaved=interleaved)
    assert Path("f").stat().st_size == round(sum(amounts) * w.MIB)
    with pytest.raises(w.WrongBytes):
        run(w.write_records, 3, lambda: flip("f", w.MIB), name="f", mib=1, interleaved=interleaved)
