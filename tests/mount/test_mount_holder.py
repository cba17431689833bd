"""A mount outlives its server: programs see a pause, and nothing else. `test_mount_streams.py` has the exception."""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from harness.cluster import Cluster, shoal
from harness.faults.held import OLD_KERNEL, Held, kill_during_work, needs_resend
from harness.faults.mirrored import mirrored
from harness.posix import libc
from harness.waits import wait_until, waits_for_a_mount
from harness.written_files import WAYS, just_written, moved_times
from shoalfs.host import processes
from shoalfs.version import __version__

MIB = 1 << 20
DYING = Path(__file__).parents[1] / "harness/faults/dying_mount.py"

pytestmark = needs_resend
with_holder = pytest.mark.parametrize("held", ["ordered,holder"], indirect=True, ids=["holder"])


@pytest.fixture
def switch(tmp_path: Path) -> Path:
    """See tests/harness/faults/dying_mount.py."""
    (tmp_path / "switch").touch()
    return tmp_path / "switch"


@pytest.fixture
def held(cluster: Cluster, mnt: Path, switch: Path, request: pytest.FixtureRequest) -> Iterator[Held]:
    """Its root is ``mnt``, which another mount shows. A parameter is its setting of `close`, and further options."""
    close = getattr(request, "param", "ordered")
    with Held(cluster, options=f"subdir=/{mnt.name},close={close}", program=(DYING, switch)) as mount:
        yield mount


@pytest.fixture
def opened() -> Iterator:
    """os.open, until the end of the test. Request it after the mount."""
    with ExitStack() as stack:

        def open_(path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> int:
            fd = os.open(path, flags)
            stack.callback(close_anyhow, fd)
            return fd

        yield open_


def close_anyhow(fd: int) -> None:
    try:
        os.close(fd)
    except OSError as error:
        assert error.errno in (errno.EIO, errno.ESTALE, errno.ENOTCONN)


def uncached(fd: int) -> bytes:
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(fd, 64 * MIB, 0)


def is_locked(path: Path, call) -> bool:
    with open(path, "r+b") as file:
        try:
            call(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def opens_of(held: Held) -> int:
    """How many files the leader counts as open there."""
    (session,) = (one for one in held.cluster.status()["sessions"] if one["client"].endswith(str(held.point)))
    return session["held_inodes"]


def test_fifty_kills_are_only_pauses(cluster: Cluster, mnt: Path, tmp_path: Path):
    with Held(cluster, options="holder") as held:
        kill_during_work(held, held.point / mnt.name, tmp_path, kills=50)
        assert held.status.takeovers == 50


@pytest.mark.release
@with_holder
def test_kills_between_records_change_no_result_of_several_programs(held: Held, mnt: Path, switch: Path):
    def work(seed: int) -> None:
        for is_round in mirrored([held.point / str(seed), mnt / str(seed)], Path(local, str(seed)), seed):
            if is_round and held.status.takeovers >= 30:
                switch.write_text("")
                return

    switch.write_text("records")
    with TemporaryDirectory(dir="/var/tmp") as local, ThreadPoolExecutor(4) as pool:  # /tmp may have no xattrs
        list(pool.map(work, range(4)))


@pytest.mark.in_ci("commit-command", "ordered-reply")
@pytest.mark.parametrize(
    ("held", "moment"), [("commit", "reply"), ("commit", "command"), ("ordered", "reply")], indirect=["held"]
)
def test_a_request_that_comes_again_is_applied_once(held: Held, mnt: Path, switch: Path, moment: str):
    here, sync = held.point, os.O_DSYNC * (moment == "command")  # or the appends would send none
    switch.write_text(moment)
    os.mkdir(here / "d")
    fd = os.open(here / "d/a", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | sync)
    for part in (b"one", bytes(100_000), b"two"):  # inline, leaving the inode, with extents
        os.write(fd, part)
    os.close(fd)
    os.link(here / "d/a", here / "d/b")
    os.symlink("a", here / "d/s")
    os.mkfifo(here / "d/p")
    os.rename(here / "d/b", here / "c")
    os.setxattr(here / "c", "user.gone", b"1", os.XATTR_CREATE)
    os.removexattr(here / "c", "user.gone")
    os.chmod(here / "c", 0o640)
    os.close(os.open(here / "c", os.O_RDONLY | os.O_NOATIME))
    os.close(os.open(here, os.O_TMPFILE | os.O_WRONLY))
    for name in "asp":
        os.unlink(here / "d" / name)
    os.rmdir(here / "d")
    switch.write_text("")
    held.wait_serving(takeovers=17)
    assert os.listdir(mnt) == ["c"]
    assert (mnt / "c").read_bytes() == b"one" + bytes(100_000) + b"two"
    assert ((mnt / "c").stat().st_nlink, (mnt / "c").stat().st_mode & 0o777) == (1, 0o640)
    wait_until(lambda: opens_of(held) == 0, "handles that the kernel never got are released")


@pytest.mark.in_ci("reply")
@pytest.mark.parametrize("moment", ["reply", "command"])
def test_a_write_that_comes_again_has_its_own_flags(held: Held, mnt: Path, switch: Path, opened, moment: str):
    flags = libc.RWF_DSYNC * (moment == "command")  # or the writes would send none
    later, cleared = opened(held.point / "f"), opened(held.point / "f", os.O_WRONLY | os.O_APPEND)
    fcntl.fcntl(later, fcntl.F_SETFL, os.O_APPEND)
    fcntl.fcntl(cleared, fcntl.F_SETFL, 0)
    with open(mnt / "f", "ab", buffering=0) as other:
        other.write(b"....other")
    switch.write_text(moment)
    libc.write_with_flags(later, b" one", 0, flags)
    libc.write_with_flags(cleared, b"HEAD", 0, flags)
    libc.write_with_flags(later, b" two", 0, flags)
    switch.write_text("")
    held.wait_serving(takeovers=2)  # at least after each append
    assert os.pread(later, 99, 0) == (mnt / "f").read_bytes() == b"HEADother one two"


@pytest.mark.essential
@with_holder
def test_uncommitted_bytes_survive_and_other_mounts_get_them(held: Held, mnt: Path, opened):
    small, large, data = opened(held.point / "small"), opened(held.point / "large"), os.urandom(40 * MIB)
    os.write(large, data)  # more than the recorder holds
    os.write(small, b"old old")
    os.pwrite(small, b"new", 0)
    held.kill()
    held.kill()
    assert held.log.count("took over 2 open files") == 2
    assert "and 0 written bytes" not in held.log
    assert (uncached(small), uncached(large) == data) == (b"new old", True)
    assert ((mnt / "small").read_bytes(), (mnt / "large").read_bytes() == data) == (b"new old", True)


def test_files_that_only_the_extension_knows_survive(held: Held, mnt: Path, opened):
    contents = {"closed": b"small", "large": os.urandom(200_000), "open": b"first"}
    for number in range(20):  # until the extension has the directory, and inode numbers
        (held.point / f"before-{number}").touch()
        time.sleep(0.005)
    server = held.status.server
    locked = opened(held.point / "locked")
    fcntl.flock(locked, fcntl.LOCK_EX)
    fd = opened(held.point / "open")
    os.write(fd, contents["open"])
    for name in ("large", "closed"):
        with open(held.point / name, "xb") as file:
            file.write(contents[name])
            file.flush()
            os.fchmod(file.fileno(), 0o600)
            os.utime(file.fileno(), ns=(1, 2))
    os.kill(server, signal.SIGKILL)
    held.wait_serving(takeovers=1)
    held.kill()
    contents["open"] += b" and second"
    os.write(fd, b" and second")
    assert {name: (mnt / name).read_bytes() for name in contents} == contents
    assert {((mnt / name).stat().st_mtime_ns, (mnt / name).stat().st_mode) for name in ("closed", "large")} == {
        (2, 0o100600)
    }
    assert is_locked(mnt / "locked", fcntl.flock)


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_a_call_on_a_buffered_file_is_applied_once_whichever_reply_is_missing(held: Held, mnt: Path):
    def save(name: str) -> None:
        for flags, part in ((os.O_CREAT | os.O_EXCL, b"one"), (0, b"two")):
            fd = os.open(top / "stage" / name, os.O_WRONLY | os.O_APPEND | flags)
            os.write(fd, part)
            os.close(fd)
        os.rename(top / "stage" / name, top / name)

    for reply in range(1, 21):
        ((top := held.point / str(reply)) / "stage").mkdir(parents=True)
        for number in range(5):  # until the extension has both directories, and inode numbers
            save(str(number))
            time.sleep(0.02)
        killer = f"strace -o /dev/null -e inject=writev:error=EIO:signal=KILL:when={reply} -p {held.status.server}"
        with subprocess.Popen(killer.split(), stderr=subprocess.PIPE) as tracer:
            assert b"attached" in tracer.stderr.readline()
            try:
                for number in range(5, 8):
                    save(str(number))
            finally:
                tracer.kill()
        held.wait_serving(takeovers=reply)
        assert [(mnt / top.name / str(number)).read_bytes() for number in range(8)] == [b"onetwo"] * 8
        assert os.listdir(mnt / top.name / "stage") == []
    wait_until(lambda: opens_of(held) == 0, "handles that the kernel never got are released")


@pytest.mark.parametrize("data", [b"", b"data"])
def test_times_that_were_set_on_an_open_new_file_survive(held: Held, mnt: Path, opened, data: bytes):
    (held.point / "d").mkdir()
    server, fds = held.status.server, [opened(held.point / f"d/{number}") for number in range(3)]
    for fd in fds:
        os.write(fd, data)
        os.utime(fd, ns=(1, 2))
    os.kill(server, signal.SIGKILL)
    held.wait_serving(takeovers=1)
    assert {(one.st_atime_ns, one.st_mtime_ns) for one in map(os.stat, (mnt / "d").iterdir())} == {(1, 2)}


@pytest.mark.in_ci("close")
@pytest.mark.parametrize("end", ["fsync", "close", "closed before"])
def test_times_that_a_program_has_seen_outlast_a_takeover(held: Held, mnt: Path, end: str):
    moved = {}
    for takeovers, way in enumerate(WAYS, 1):
        server = held.status.server
        with ExitStack() as stack:
            fd = stack.enter_context(just_written(held.point / way, way))
            shown = os.fstat(fd)
            if end == "closed before":
                stack.close()
            os.kill(server, signal.SIGKILL)
            if end == "fsync":
                os.fsync(fd)
        moved[way] = moved_times(shown, os.stat(mnt / way))
        held.wait_serving(takeovers)
    assert {way: times for way, times in moved.items() if times} == {}


def test_closed_files_with_chunks_survive_and_are_not_written_again_once_committed(held: Held, mnt: Path):
    chance, contents = random.Random(1), {}
    for takeovers in (1, 2):
        server = held.status.server
        for number in range(200):
            contents[name := f"{takeovers}-{number}"] = chance.randbytes(chance.randrange(20_000, 200_000))
            with open(held.point / name, "xb", buffering=0) as file:
                file.write(contents[name])
                os.utime(file.fileno(), ns=(1, 2))
        if takeovers == 2:
            for name in [*contents][-20:]:
                contents[name] = b"newer"
                (mnt / name).write_bytes(b"newer")
                os.utime(mnt / name, ns=(1, 2))
        os.kill(server, signal.SIGKILL)
        held.wait_serving(takeovers)
    assert [name for name, data in contents.items() if (mnt / name).read_bytes() != data] == []
    assert {(mnt / name).stat().st_mtime_ns for name in contents} == {2}


@with_holder
def test_write_that_only_the_extension_has_seen_ends_the_mtime_of_a_new_file(held: Held, mnt: Path, opened):
    server, fds = held.status.server, [opened(held.point / name) for name in ("set", "shown", "kept")]
    for fd in fds:
        os.write(fd, bytes(2 * MIB))
    os.utime(fds[0], ns=(1, 2))
    shown_ns, kept_ns = (os.fstat(fd).st_mtime_ns for fd in fds[1:])
    for fd in fds[:2]:
        os.write(fd, b"later")
    os.kill(server, signal.SIGKILL)
    held.wait_serving(takeovers=1)
    assert min((mnt / name).stat().st_mtime_ns for name in ("set", "shown")) > shown_ns
    assert (mnt / "kept").stat().st_mtime_ns == kept_ns
    assert (mnt / "set").read_bytes() == bytes(2 * MIB) + b"later"


def test_claimed_files_survive(held: Held, mnt: Path):
    names = []
    for number in range(120):
        for directory in (held.point, mnt):
            with open(path := directory / f"{os.urandom(8).hex()}.tmp", "xb") as file:
                file.write(path.stem.encode())
            names.append(path.rename(path.with_suffix("")).name)
            if number % 30 == 29 and directory == held.point:
                held.kill()
    assert {path.name: path.read_text() for path in mnt.iterdir()} == {name: name for name in names}


def test_claimed_files_survive_open_and_closed(held: Held, mnt: Path, opened):
    for number in range(40):
        ((held.point, mnt)[number % 2] / str(number)).write_bytes(b"shared")
    fd = opened(held.point / "open")
    os.write(fd, b"before, ")
    (held.point / "closed").write_bytes(data := os.urandom(200_000))
    held.kill()
    os.write(fd, b"after")
    assert (mnt / "closed").read_bytes() == data
    assert (mnt / "open").read_bytes() == b"before, after"
    assert len(os.listdir(mnt)) == 42


def test_committed_bytes_are_not_written_again_over_those_of_another_mount(held: Held, mnt: Path, opened):
    fd = opened(held.point / "f")
    os.write(fd, b"first")
    (mnt / "f").write_bytes(b"later")
    held.kill()
    os.fsync(fd)
    assert (mnt / "f").read_bytes() == uncached(fd) == b"later"


def test_a_mapping_reads_what_was_committed_since_the_open(held: Held, opened):
    """A page fault asks for no attributes, so the successor must not believe the size that was recorded."""
    fd, data = opened(held.point / "f"), os.urandom(100_000)
    os.write(fd, data)
    os.fsync(fd)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    with mmap.mmap(fd, len(data)) as mapped:
        held.kill()
        time.sleep(0.2)  # the fault has shown once the successor had reported the file
        assert mapped[:] == data


def test_stores_from_before_a_kill_spare_those_of_another_mount_in_their_page(held: Held, mnt: Path, opened):
    (mnt / "f").write_bytes(b"." * 100_000)
    with mmap.mmap(opened(held.point / "f"), 100_000) as mapped:
        mapped[:4] = b"ours"
        held.kill()
        os.pwrite(theirs := opened(mnt / "f"), b"theirs", 4)
        os.fsync(theirs)
        mapped.flush()
    assert (mnt / "f").read_bytes() == b"ourstheirs".ljust(100_000, b".")


@pytest.mark.release
@pytest.mark.parametrize("is_changed", [True, False])
def test_stores_to_a_page_without_a_lease_are_refused_only_if_it_may_be_stale(held: Held, mnt: Path, is_changed):
    (mnt / "f").write_bytes(dots := b"." * 100_000)
    with open(mnt / "f", "r+b", 0) as theirs:
        with open(held.point / "f", "r+b", 0) as ours:
            mapped = mmap.mmap(ours.fileno(), 0, trackfd=False)
            for file in (ours, theirs) * 3:  # so the file is contended
                if is_changed or file is ours:
                    os.pwrite(file.fileno(), b".", 50_000)
                os.fchmod(file.fileno(), 0o600)
                os.fsync(file)

        def write() -> None:
            os.pwrite(theirs.fileno(), b"theirs", 4)
            os.fsync(theirs)

        with mapped:
            mapped[:4] = b"ours"
            held.has_lost = is_changed
            held.kill(meanwhile=write if is_changed else None)
            try:
                mapped.flush()
            except OSError as error:
                assert (error.errno, is_changed) == (errno.EIO, True)
                expected = b"....theirs"
            else:
                expected = b"ourstheirs" if is_changed else b"ours"
    assert (mnt / "f").read_bytes() == expected.ljust(len(dots), b".")


def test_the_status_names_a_mount_whose_server_has_died(held: Held):
    held.kill()
    line = f"{held.point}: its server was ended by signal 9, and a successor has taken over"
    wait_until(lambda: line in shoal("status", "--state", held.cluster.state).stdout, "the status names it")


def test_bytes_that_were_cut_off_do_not_return(held: Held, opened):
    fd = opened(held.point / "f")
    os.write(fd, b"0123456789")
    os.ftruncate(fd, 4)
    held.kill()
    assert uncached(fd) == b"0123"


def test_open_files_without_names_and_listings_go_on(held: Held, mnt: Path, opened):
    data = os.urandom(100_000)
    for number in range(700):
        (mnt / f"{number:0100}").touch()
    (mnt / "read").write_bytes(data)
    for _ in range(20):  # the native extension opens it in the end
        (held.point / "read").read_bytes()
    read, written = opened(held.point / "read", os.O_RDONLY), opened(held.point / "written")
    os.write(written, data)
    os.unlink(held.point / "written")
    with os.scandir(held.point) as listing:
        names = [next(listing).name]
        held.kill()
        names += [entry.name for entry in listing]
    assert sorted(names) == sorted(os.listdir(mnt))
    os.unlink(mnt / "read")
    held.kill()
    assert uncached(read) == uncached(written) == data
    wait_until(lambda: opens_of(held) == 2, "the leader counts both as open")


def test_locks_are_kept_and_end_with_their_files(held: Held, mnt: Path):
    def lock_description(file, _):
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))

    calls = {"flock": fcntl.flock, "lockf": fcntl.lockf, "description": lock_description}
    with ExitStack() as stack:
        for name, call in calls.items():
            call(stack.enter_context(open(held.point / name, "wb")), fcntl.LOCK_EX)
        held.kill()
        held.kill()
        assert all(is_locked(mnt / name, call) for name, call in calls.items())
    wait_until(lambda: not any(is_locked(mnt / name, call) for name, call in calls.items()), "the locks end")


def has_open(pid: int, path: Path) -> bool:
    with suppress(FileNotFoundError):  # it has closed a descriptor meanwhile
        return str(path) in map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())
    return False


def test_a_program_that_waits_for_a_lock_goes_on_waiting(held: Held, mnt: Path):
    with open(mnt / "f", "wb") as first:
        fcntl.flock(first, fcntl.LOCK_EX)
        waiter = subprocess.Popen(["flock", held.point / "f", "true"])
        wait_until(lambda: has_open(waiter.pid, held.point / "f") and waits_for_a_mount(waiter.pid), "it waits")
        held.kill()
        assert waiter.poll() is None
    assert waiter.wait(30) == 0


def test_a_new_leader_during_the_takeover_is_told_of_locks_and_bytes(fresh: Cluster):
    fresh.up()
    # Another process has the file: a child of this one would close its copy, and wait for the mount.
    script = "import fcntl, sys; f = open(sys.argv[1], 'wb', 0); fcntl.flock(f, 2); f.write(b'bytes'); print(); input()"
    with Held(fresh) as held:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-u", "-c", script, held.point / "f"], **pipes) as program:
            program.stdout.readline()
            fresh.kill("mds")
            os.kill(held.status.server, signal.SIGKILL)
            fresh.up()
            held.wait_serving(1)
            assert (fresh.point / "f").read_bytes() == b"bytes"
            assert is_locked(fresh.point / "f", fcntl.flock)
            program.communicate(b"\n")
        assert program.returncode == 0


def test_a_fault_of_the_server_is_logged_and_only_a_pause(held: Held, switch: Path, opened):
    fd = opened(held.point / "f")
    os.write(fd, b"bytes")
    switch.write_text("fault")
    held.wait_serving(1)
    assert uncached(fd) == b"bytes"
    assert "ZeroDivisionError: made for the test" in held.log


def test_a_loss_is_reported_also_by_the_next_successor(held: Held, mnt: Path, opened):
    fd = opened(held.point / "f")
    os.fsync(fd)
    os.write(fd, b"bytes")
    held.kill(meanwhile=held.end_session)
    for _ in range(2):
        with pytest.raises(OSError, match=r"Input/output|Stale"):
            os.fsync(fd)
        held.kill()
    assert (mnt / "f").read_bytes() == b""
    processes.send(held.holder, signal.SIGTERM)
    assert held.cluster._mounts[held.name].wait(60) == 1
    assert "changes were lost earlier" in held.log.splitlines()[-1]


def test_successors_that_keep_dying_end_in_an_error_and_a_dead_mount(held: Held, switch: Path, opened):
    fd = opened(held.point / "f")
    switch.write_text("start")
    os.kill(held.status.server, signal.SIGKILL)
    with pytest.raises(OSError, match=r"not connected|connection abort"):
        os.fsync(fd)
    assert processes.wait_end(held.holder, 30)
    assert "10 processes in a row ended before they served it" in held.log.splitlines()[-1]
    assert held.log.count("a successor takes over") == 19, "ten were to serve, and ten to commit"
    assert held.cluster.clients(held.point), "its session stays, and the status names it once it is silent"
    held.end_session()


def test_a_successor_closes_the_session_of_a_mount_that_was_unmounted_meanwhile(held: Held):
    os.kill(held.holder.pid, signal.SIGSTOP)
    os.kill(held.status.server, signal.SIGKILL)
    assert ctypes.CDLL(None).umount2(bytes(held.point), 2) == 0  # MNT_DETACH; umount(8) might look at the mount
    os.kill(held.holder.pid, signal.SIGCONT)
    assert processes.wait_end(held.holder, 60)
    assert held.log.count("a successor takes over") == 1
    assert not [one for one in held.cluster.status()["sessions"] if one["client"].endswith(str(held.point))]


def test_the_mount_goes_on_without_its_holder(held: Held):
    server = processes.identity(held.status.server)
    os.kill(held.holder.pid, signal.SIGKILL)
    wait_until(lambda: "the supervisor has ended" in held.log, "the server says so")
    (held.point / "f").write_bytes(b"bytes")
    assert processes.is_running(server)
    held.cluster.run("umount", "-l", held.point)
    assert processes.wait_end(server, 60)


def test_a_handover_replaces_both_programs_and_keeps_all(held: Held, mnt: Path, opened):
    fd, before = opened(held.point / "f"), held.status
    fcntl.flock(fd, fcntl.LOCK_EX)
    os.write(fd, b"bytes")
    held.cluster.run("handover", held.point, "--state", held.cluster.state)
    assert (held.status.holder, held.status.takeovers) == (before.holder, 1)
    assert DYING.name not in Path(f"/proc/{held.status.server}/cmdline").read_text()
    held.kill()
    assert uncached(fd) == b"bytes"
    assert is_locked(mnt / "f", fcntl.flock)


@pytest.mark.release
def test_a_handover_brings_in_the_environment_of_its_command(held: Held, tmp_path: Path):
    (tmp_path / "beside/bin").mkdir(parents=True)
    for name in ("pyvenv.cfg", "lib", "bin/python"):
        (tmp_path / "beside" / name).symlink_to(Path(sys.prefix, name))
    command = [tmp_path / "beside/bin/python", "-m", "shoalfs", "handover", held.point, "--state", held.cluster.state]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert (done.returncode, done.stderr.split()[-2:]) == (0, ["release", __version__]), done.stderr
    assert Path(f"/proc/{held.status.server}/cmdline").read_text().startswith(f"{command[0]}\0")


@pytest.mark.release
def test_a_handover_that_keeps_the_old_environment_fails(cluster: Cluster, tmp_path: Path):
    """As a holder of 0.10.0 does."""
    (tmp_path / "old/bin").mkdir(parents=True)
    for name in ("pyvenv.cfg", "lib", "bin/python"):
        (tmp_path / "old" / name).symlink_to(Path(sys.prefix, name))
    older = f"s.take_offer = lambda path: '{tmp_path}/old/bin/python'"
    program = ("-c", f"import sys, shoalfs.__main__ as m, shoalfs.fs.holder.status as s; {older}; sys.exit(m.main())")
    with Held(cluster, program=program) as held:
        done = shoal("handover", held.point, "--state", cluster.state)
        assert (done.returncode, f"still runs {tmp_path}/old/bin/python" in done.stderr) == (1, True), done.stderr


def test_a_handover_to_what_does_not_start_changes_nothing(cluster: Cluster, tmp_path: Path):
    config = tmp_path / "shoal.toml"
    config.write_text(f'[mount]\nmds = ["{cluster.status()["leader_address"]}"]\n')
    program = ("-c", f"import sys, shoalfs.__main__ as m; sys.exit(m.main([*sys.argv[1:], '--config', '{config}']))")
    with Held(cluster, program=program) as held:
        config.write_text("[mount]\nnonsense = 1\n")
        done = shoal("handover", held.point, "--state", cluster.state)
        assert (done.returncode, done.stderr.count("\n")) == (1, 1)
        assert "the mount continues unchanged" in done.stderr
        assert "nonsense" in done.stderr
        assert held.status.takeovers == 0
        held.kill()


def test_a_handover_is_refused_on_an_older_kernel(cluster: Cluster):
    with Held(cluster, program=(OLD_KERNEL,)) as held:
        done = shoal("handover", held.point, "--state", cluster.state)
    assert done.returncode
    assert "no supervisor keeps it mounted" in done.stderr


@pytest.mark.in_ci("ro")
@pytest.mark.parametrize("options", ["ro", "sync", "close=durable", "names=durable"])
def test_each_kind_of_mount_goes_on(cluster: Cluster, mnt: Path, options: str):
    (mnt / "f").write_bytes(data := os.urandom(3 * MIB))
    with Held(cluster, options=f"subdir=/{mnt.name},{options}") as held, open(held.point / "f", "rb", 0) as file:
        first = file.read(10)
        held.kill()
        assert first + file.read() == data
        if options != "ro":
            with open(held.point / "new", "wb", 0) as new:
                new.write(b"one")
                held.kill()
                new.write(b"two")
            assert (mnt / "new").read_bytes() == b"onetwo"


def test_a_series_of_removals_is_applied_once_whichever_reply_is_missing(held: Held, mnt: Path, switch: Path):
    for number in range(600):
        (held.point / "tree" / str(number // 20)).mkdir(parents=True, exist_ok=True)
        (held.point / "tree" / str(number // 20) / str(number)).touch()
    assert len([*(mnt / "tree").rglob("*")]) == 630
    switch.write_text("series")
    subprocess.run(["rm", "-r", held.point / "tree"], check=True)  # without -f it fails if a name is gone
    switch.write_text("")
    assert held.status.takeovers >= 2
    assert os.listdir(mnt) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may lower its score")
def test_the_kernel_spares_a_mount_of_root_when_memory_is_short(held: Held):
    if subprocess.run(["choom", "-n", "-1", "true"], capture_output=True, check=False).returncode:
        pytest.skip("no CAP_SYS_RESOURCE")
    held.kill()
    scores = [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (held.holder.pid, held.status.server)]
    assert scores == [-1000, -999]


def test_sigterm_to_the_holder_commits_and_unmounts(cluster: Cluster, mnt: Path):
    held = Held(cluster)
    fd = os.open(held.point / mnt.name / "f", os.O_WRONLY | os.O_CREAT)
    os.write(fd, b"bytes")
    held.kill()
    assert cluster.terminate("held") == 0
    close_anyhow(fd)
    assert not os.path.ismount(held.point)
    assert (mnt / "f").read_bytes() == b"bytes"


def test_a_mount_that_cannot_begin_says_why(cluster: Cluster, tmp_path: Path):
    done = shoal("mount", "-d", tmp_path, "--state", cluster.state, "-o", "subdir=/missing")
    assert done.returncode == 1
    assert "subdir=/missing" in done.stderr
