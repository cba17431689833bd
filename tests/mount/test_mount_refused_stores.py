"""A mapping that exceeds a quota fails its own program, and nobody else. The cluster is of this file alone."""

import ctypes
import errno
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.faults.held import Held, needs_resend
from harness.refusals import failing
from harness.users import run_as
from harness.waits import sync, wait_until
from shoalfs.base.limits import MIB
from shoalfs.host import lost_changes

pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")]

ALICE, BOB = 1000, 1001
SIZE = 6 * MIB
MS_SYNC = 4

libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p


@pytest.fixture(scope="module")
def limited() -> Iterator[Cluster]:
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        yield cluster
        cluster.down()


def prepared(cluster: Cluster, top: Path) -> Path:
    for directory in (top, top / "limited", top / "limited/run", top / "other"):
        directory.mkdir()
        directory.chmod(0o777)
    sync(top)
    cluster.run("quota", "set", top / "limited", "--size", "1MiB", "--state", cluster.state)
    return top


@pytest.fixture
def top(limited: Cluster, tmp_path: Path) -> Iterator[Path]:
    """A directory on a mount of its own. Its `limited` has a quota."""
    with limited.unhung():
        yield prepared(limited, limited.mount("mapping") / tmp_path.name)
        limited.umount("mapping", may_have_lost=True)


def filled(path: Path) -> mmap.mmap:
    """As numpy.memmap does it. The mapping keeps a duplicate of the descriptor."""
    with path.open("w+b") as file:
        file.truncate(SIZE)
        mapped = mmap.mmap(file.fileno(), 0)
    mapped[:] = b"x" * SIZE
    return mapped


def fill_in_python(path: Path, *, syncs: bool) -> int | None:
    with filled(path) as mapped:
        return failing(mapped.flush) if syncs else None


def fill_in_c(path: Path, *, syncs: bool) -> int | None:
    """The mapping has no descriptor."""
    size = ctypes.c_size_t(SIZE)
    with path.open("w+b") as file:
        file.truncate(SIZE)
        address = ctypes.c_void_p(libc.mmap(None, size, 3, mmap.MAP_SHARED, file.fileno(), ctypes.c_long(0)))
    ctypes.memset(address, 7, SIZE)
    code = ctypes.get_errno() if syncs and libc.msync(address, size, MS_SYNC) else None
    assert libc.munmap(address, size) == 0
    return code


@contextmanager
def others_go_on(top: Path) -> Iterator[None]:
    """Bob, and another job of Alice, have a file open during the block."""
    with (top / "other/log").open("ab", 0) as log:
        log.write(b"step 1\n")
        yield
        run_as(partial(log.write, b"step 2\n"), ALICE)
        run_as(partial(os.fsync, log), BOB)
    run_as(partial((top / "other/checkpoint.tmp").write_bytes, b"weights"), ALICE)
    run_as(partial(os.rename, top / "other/checkpoint.tmp", top / "checkpoint"), ALICE)
    run_as((top / "limited/run/of bob").touch, BOB)
    sync(top / "limited/run")


def fails_to_name(path: Path) -> bool:
    """Whether a new name beside this file is refused."""
    try:
        path.with_name("probe").touch()
    except OSError as error:
        return error.errno == errno.EIO
    path.with_name("probe").unlink()
    return False


def losses(top: Path) -> list[bytes]:
    return [path for change in lost_changes.read(str(top.parent)).changes for path in change.paths]


@pytest.mark.parametrize("fill", [fill_in_python, fill_in_c])
def test_mapping_beyond_a_quota_with_msync_gets_the_error_and_nothing_else_follows(top, fill):
    path = top / "limited/run/array"
    with others_go_on(top):
        assert run_as(partial(fill, path, syncs=True), ALICE) == errno.EDQUOT
    run_as(path.with_name("failed").touch, ALICE)
    run_as(path.unlink, ALICE)
    assert losses(top) == []


@pytest.mark.parametrize("fill", [fill_in_python, fill_in_c])
def test_mapping_beyond_a_quota_without_msync_is_listed_and_cannot_be_published(top, fill):
    path, marker = top / "limited/run/array", top / "limited/run/_SUCCESS"

    def fill_and_mark() -> int:
        fill(path, syncs=False)
        return failing(marker.touch)

    with others_go_on(top):
        assert run_as(fill_and_mark, ALICE) == errno.EIO
    moves = ((path, top / "other/array"), (path.parent, top / "limited/done"), (top / "limited", top / "done"))
    for call in (marker.mkdir, partial(os.link, path, top / "limited/link"), *(partial(os.rename, *m) for m in moves)):
        assert failing(run_as, call, ALICE) == errno.EIO
    wait_until(lambda: losses(top) == [b"/" + bytes(path.relative_to(top.parent))], "the loss has its path")
    run_as(path.unlink, ALICE)
    run_as(marker.touch, ALICE)


@pytest.mark.parametrize("way", ["rewritten", "synced", "acknowledged"])
def test_incomplete_file_holds_nothing_back_once_its_loss_is_settled(top, way):
    path, marker = top / "limited/run/array", top / "limited/run/_SUCCESS"
    run_as(partial(fill_in_python, path, syncs=False), ALICE)
    assert failing(run_as, marker.touch, ALICE) == errno.EIO
    if way == "rewritten":
        run_as(partial(path.write_bytes, b"smaller"), ALICE)
    elif way == "synced":
        assert failing(sync, path) == errno.EIO
    else:
        assert shoal("acknowledge", top.parent).returncode == 0
    run_as(marker.touch, ALICE)
    if way != "acknowledged":  # which leaves the file as it is
        sync(path)


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR])
def test_refused_stores_of_a_live_mapping_fail_a_rename_and_the_fsync_of_a_later_descriptor(top, flags):
    path = top / "limited/run/array.tmp"
    with filled(path) as mapped:
        os.close(os.open(path, os.O_RDONLY))  # Linux writes the pages back
        wait_until(lambda: fails_to_name(path), "the pages are refused")
        assert failing(path.rename, path.with_suffix("")) == errno.EIO
        fd = os.open(path, flags)
        try:
            assert failing(os.fsync, fd) == errno.EDQUOT
        finally:
            with suppress(OSError):
                os.close(fd)
        assert failing(mapped.flush) == errno.EDQUOT
    path.with_name("failed").touch()
    assert losses(top) == []


def test_fsync_of_another_descriptor_gets_the_error_of_pages_that_it_writes_back(top):
    with filled(path := top / "limited/run/array.tmp"):
        assert failing(sync, path) == errno.EDQUOT


def test_file_that_is_rewritten_beside_its_refused_mapping_holds_nothing_back(top):
    with filled(path := top / "limited/run/array"):
        os.close(os.open(path, os.O_RDONLY))
        wait_until(lambda: fails_to_name(path), "the pages are refused")
        path.write_bytes(b"smaller")
        path.with_name("_SUCCESS").touch()
        sync(path)


@needs_resend
def test_refusal_of_pages_outlasts_a_takeover(limited, tmp_path):
    with Held(limited) as held:
        run = prepared(limited, held.point / tmp_path.name) / "limited/run"
        with filled(run / "array") as mapped:
            os.close(os.open(run / "array", os.O_RDONLY))  # Linux writes the pages back
            wait_until(lambda: "write-back failed" in held.log, "the pages are refused")
            held.kill()
            assert failing(mapped.flush) == errno.EDQUOT
        fill_in_python(run / "second", syncs=False)
        assert failing((run / "_SUCCESS").touch) == errno.EIO
        held.kill()
        assert failing((run / "_SUCCESS").touch) == errno.EIO
        limited.umount(held.name, may_have_lost=True)


@pytest.mark.release
def test_mount_that_ends_beside_a_refused_mapping_fails(limited, tmp_path):
    top = prepared(limited, limited.mount("ending") / tmp_path.name)
    with filled(top / "limited/run/array"):
        assert limited.terminate("ending") == 1
    assert "stores to mapped inode" in (limited.state / "log/ending.log").read_text()
