"""A fault of ours in one request: that request fails with EIO, and everybody else goes on with the same mount."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.faults import faulty_mount
from harness.refusals import failing
from harness.waits import sync, wait_until

LARGE = os.urandom(300_000)


class Faults:
    """Switches of the faults, and the test's directory on the mount that has them."""

    def __init__(self, cluster: Cluster, directory: Path, switches: Path) -> None:
        self.root, self._switches, self._log = directory, switches, cluster.state / "log" / "faulty.log"
        self._earlier_bytes = self._log.stat().st_size

    @contextmanager
    def at(self, place: str) -> Iterator[None]:
        """While the block runs there is a fault at the place; afterwards it has been met, and the log says so."""
        assert place in faulty_mount.PLACES
        (self._switches / place).touch()
        try:
            yield
            wait_until(lambda: self.was_met(place), f"a fault while {place}")
        finally:
            (self._switches / place).unlink()

    def was_met(self, place: str) -> bool:
        return f"switched on: {place}".encode() in self._log.read_bytes()[self._earlier_bytes :]


@pytest.fixture(scope="module")
def faulty_root(
    session_cluster: Cluster | None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Path, Path]]:
    if session_cluster is None:
        pytest.skip("this is about shoalfs itself")
    switches = tmp_path_factory.mktemp("switches")
    yield session_cluster.mount("faulty", "after_loss=continue", program=(faulty_mount.__file__, switches)), switches
    session_cluster.umount("faulty", may_have_lost=True)  # in order, after all that has happened


@pytest.fixture
def faults(cluster: Cluster, mnt: Path, faulty_root: tuple[Path, Path]) -> Faults:
    root, switches = faulty_root
    return Faults(cluster, root / mnt.name, switches)


def test_in_a_handler(faults: Faults, mnt: Path):
    (mnt / "d").mkdir()
    (mnt / "d" / "f").write_bytes(b"data")
    sync(mnt)
    calls: dict[str, Callable[[], object]] = {
        "lookup": lambda: os.stat(faults.root / "d"),
        "packing": lambda: os.mkdir(faults.root / "new"),
        "listing": lambda: os.listdir(faults.root),
        "page": lambda: os.listdir(faults.root / "d"),
        "taking": lambda: os.setxattr(faults.root, "user.a", b""),
    }
    for place, call in calls.items():
        with faults.at(place):
            assert failing(call) == errno.EIO, place
        with suppress(FileExistsError):  # the mkdir was done all the same, unless a GETATTR before it met the fault
            call()
    with faults.at("burst"):
        assert sorted(os.listdir(faults.root)) == ["d", "new"]
    assert (faults.root / "d" / "f").read_bytes() == b"data"


def test_while_a_file_is_read(faults: Faults, mnt: Path):
    (mnt / "f").write_bytes(LARGE)
    with open(faults.root / "f", "rb", buffering=0) as file:
        with faults.at("extents"):
            assert failing(file.read, 100) == errno.EIO
        assert file.read(100) == LARGE[:100]


def test_while_a_file_is_committed_it_keeps_what_was_written(faults: Faults, mnt: Path):
    with open(faults.root / "f", "xb", buffering=0) as file:
        file.write(LARGE)
        with faults.at("committing"):
            assert failing(os.fsync, file.fileno()) == errno.EIO
            assert failing(os.fsync, file.fileno()) == errno.EIO, "each time, as long as it is not committed"
        os.fsync(file.fileno())
    assert (mnt / "f").read_bytes() == LARGE


@pytest.mark.parametrize("is_gathered", [False, True])
def test_half_way_through_a_write_the_file_is_lost_and_no_other(faults: Faults, mnt: Path, is_gathered: bool):
    """A write that the native extension has accepted meets the fault with the next call."""
    other = open(faults.root / "other", "xb", buffering=0)  # noqa: SIM115  it outlives the fault
    other.write(b"other")
    broken = os.open(faults.root / "f", os.O_CREAT | os.O_RDWR)
    os.write(broken, b"before")
    os.fsync(broken)
    second = os.open(faults.root / "f", os.O_WRONLY | (0 if is_gathered else os.O_SYNC))
    os.write(broken, b"between")
    os.fstat(broken)  # Python takes these bytes over
    with faults.at("gathered" if is_gathered else "noting"):
        if is_gathered:
            os.write(second, b"half")
            assert failing(os.fsync, second) == errno.EIO
        else:
            assert failing(os.write, second, b"half") == errno.EIO
    assert failing(os.close, second) == errno.EIO
    assert failing(os.write, broken, b"more") == errno.EIO
    assert failing(os.fsync, broken) == errno.EIO
    assert failing(os.close, broken) == errno.EIO
    other.write(b" file")
    os.fsync(other.fileno())
    other.close()
    assert (mnt / "other").read_bytes() == b"other file"
    assert (mnt / "f").read_bytes() == (faults.root / "f").read_bytes() == b"before"


def test_while_closed_files_are_committed_together(faults: Faults, mnt: Path):
    directory, contents = faults.root / "d", {}
    directory.mkdir()

    def fill() -> bool:
        """Closes are committed together once the mount has the directory to itself, which goes by its pace."""
        for number in range(len(contents), len(contents) + 20):
            contents[f"{number}"] = b"%05d" % number * 6_000  # smaller files would be steps
            (directory / f"{number}").write_bytes(contents[f"{number}"])
        return faults.was_met("closing")

    with faults.at("closing"):
        wait_until(fill, "closes are committed together")
    assert {path.name: path.read_bytes() for path in (mnt / "d").iterdir()} == contents
