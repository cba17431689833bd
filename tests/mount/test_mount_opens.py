"""Files that are opened and closed without a word to Python: programs see nothing of it."""

import errno
import fcntl
import itertools
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.daemons.scraping import MOUNT_METRICS, native_answers, value
from harness.refusals import failing
from harness.waits import wait_until

SETTLED_S = 0.2  # a close is reported after 50 ms, and then the file is offered


@pytest.fixture
def here(cluster: Cluster, mnt: Path) -> Iterator[Path]:
    """The directory of ``mnt``, on a second mount."""
    yield cluster.mount("opens", f"metrics={MOUNT_METRICS}") / mnt.name
    cluster.umount("opens")


def until_native(read: Callable[[], object], opens: int) -> None:
    """Call ``read`` until the extension answers all of its ``opens``."""

    def is_native() -> bool:
        before = native_answers("open")
        read()
        if native_answers("open") - before == opens:
            return True
        time.sleep(SETTLED_S)
        return False

    wait_until(is_native, "the extension answers the opens")


def warm(path: Path) -> None:
    """Read it until an open is one without a word."""
    until_native(path.read_bytes, 1)


def test_opens_of_a_later_epoch(mnt: Path, here: Path):
    for n in range(50):
        (mnt / f"f{n}").write_bytes(b"%d" % n * 1000)

    def epoch() -> None:
        for n in range(50):
            with open(here / f"f{n}", "rb") as file:
                assert file.read() == b"%d" % n * 1000
                assert not file.isatty()

    until_native(epoch, 50)


def test_status_counts_the_files_that_programs_have_open(cluster: Cluster, mnt: Path, here: Path):
    """Not the closed ones that the leader still keeps for the mount, and also those that it has not heard of."""

    def shown() -> int:
        (session,) = (one for one in cluster.status()["sessions"] if one["client"].endswith(f":{here.parent}"))
        return session["opens"]

    (mnt / "read").write_bytes(b"x")
    warm(here / "read")
    with open(here / "read"), open(here / "read"), open(here / "log", "w"):
        counts, names = [], itertools.count()

        def saves_and_has_three() -> bool:
            for name in itertools.islice(names, 100):
                (here / str(name)).write_bytes(bytes(20_000))
            counts.append(shown())
            return counts[-1] == 3

        wait_until(saves_and_has_three, "a renewal reports them", 90)
    assert max(counts) < 20, "the kernel's releases may be a few behind"


def test_change_elsewhere_is_read_by_new_and_old_handles(mnt: Path, here: Path):
    (mnt / "f").write_bytes(b"0")
    warm(here / "f")
    for n in range(1, 12):
        with open(here / "f", "rb", buffering=0) as file:
            (mnt / "f").write_bytes(b"%d" % n)
            assert file.read() == b"%d" % n
        assert (here / "f").read_bytes() == b"%d" % n
        if n % 5 == 0:
            warm(here / "f")


def test_an_open_file_outlives_its_name(mnt: Path, here: Path):
    for name, size in (("small", 100), ("large", 300_000)):
        for remover in (mnt, here):
            data = os.urandom(size)
            (mnt / name).write_bytes(data)
            warm(here / name)
            with open(here / name, "rb", buffering=0) as file:
                (remover / name).unlink()
                time.sleep(SETTLED_S)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                assert file.read() == data


def test_pages_that_the_kernel_dropped_are_read_again(mnt: Path, here: Path):
    data = os.urandom(200_000)
    (mnt / "f").write_bytes(data)
    warm(here / "f")
    with open(here / "f", "rb", buffering=0) as first, open(here / "f", "rb", buffering=0) as second:
        os.posix_fadvise(first.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert first.read() == data
        os.fsync(second.fileno())
        assert os.lseek(second.fileno(), 0, os.SEEK_HOLE) == len(data)
    assert (here / "f").read_bytes() == data


def test_locks_through_such_a_handle(mnt: Path, here: Path):
    (mnt / "f").write_bytes(b"bytes")
    warm(here / "f")
    with open(mnt / "f", "r+b") as other:
        with open(here / "f", "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            assert failing(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
        fcntl.flock(other, fcntl.LOCK_EX)  # it is gone soon
        fcntl.flock(other, fcntl.LOCK_UN)
        warm(here / "f")
        with open(here / "f", "rb") as file, open(here / "f", "rb") as duplicate:
            fcntl.lockf(file, fcntl.LOCK_SH)
            assert failing(fcntl.lockf, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
            duplicate.close()  # fcntl(2): any close of the process ends its locks
            fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_written_and_read_in_turn(mnt: Path, here: Path):
    (mnt / "f").write_bytes(b"")
    for n in range(5):
        warm(here / "f")
        with open(here / "f", "rb", buffering=0) as reader, open(here / "f", "ab", buffering=0) as writer:
            writer.write(b"%d" % n)
            assert reader.read()[-1:] == b"%d" % n
    assert (mnt / "f").read_bytes() == b"01234"


def test_a_scan_that_others_disturb_finds_what_is_there(mnt: Path, here: Path):
    """Names, attributes and bytes that were fetched ahead and are answered without a word, while another mount renames,
    replaces, removes and changes."""
    known = {f"f{n:03d}": b"%03d" % n * (40_000 if n % 5 == 0 else 300) for n in range(300)}
    for name, data in known.items():
        (mnt / name).write_bytes(data)
    names, removed = list(known), []
    for turn, name in enumerate(names[::7] + names[3::7] + names[5::7]):
        if name in known:
            assert (here / name).read_bytes() == known[name]
        other = names[(turn * 2 + 150) % len(names)]
        if turn % 5 == 0:
            (mnt / other).unlink()
            del known[other]
            removed.append(other)
        elif turn % 5 == 1:
            (mnt / "new").write_bytes(known[other] + b"replaced")
            os.rename(mnt / "new", mnt / other)
            known[other] += b"replaced"
        elif turn % 5 == 2:
            os.rename(mnt / other, mnt / f"{other}-moved")
            known[f"{other}-moved"] = known.pop(other)
            removed.append(other)
        elif turn % 5 == 3:
            with open(mnt / other, "ab") as file:
                file.write(b"more")
            known[other] += b"more"
        else:
            os.chmod(mnt / other, 0o640)
            assert (here / other).stat().st_mode & 0o777 == 0o640
        if other in known:
            assert (here / other).stat().st_size == len(known[other])
        names = [name for name in names if name in known]
    for name in removed:
        assert failing(lambda name=name: (here / name).stat()) == errno.ENOENT
    assert {name: (here / name).read_bytes() for name in known} == known
    assert sorted(os.listdir(here)) == sorted(known)


def test_most_names_of_a_first_epoch_are_answered_so(cluster: Cluster, mnt: Path, here: Path):
    writer = cluster.mount("writer") / mnt.name
    for n in range(400):
        (writer / f"f{n}").write_bytes(b"%d" % n * 100)
    cluster.umount("writer")  # files under a write lease are recalled one by one
    loaded = partial(value, MOUNT_METRICS, "shoal_mount_events_total", event="scanned_files")
    for n in range(400):
        assert (here / f"f{n}").read_bytes() == b"%d" % n * 100
        if n == 20:
            wait_until(lambda: (loaded() or 0) >= 400 - 21, "the first misses have had the directory loaded")
    assert native_answers("lookup") >= 200
