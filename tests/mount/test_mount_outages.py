"""A mount waits for servers that are away: it says so, its programs can be killed, and a limit ends their calls."""

import errno
import mmap
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from harness.cluster import shoal
from harness.refusals import failing
from harness.waits import wait_until

DATA = bytes(range(256)) * 400

PROGRAM = """
import os, signal, sys
os.chdir(sys.argv[1])
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup(1)
signal.signal(signal.SIGUSR1, lambda *_: None)
log = os.open("log", os.O_WRONLY | os.O_APPEND)
{}
print(flush=True)
sys.stdin.readline()
"""


@contextmanager
def frozen(cluster, prefix):
    pids = [record.process.pid for record in cluster.records() if record.name.startswith(prefix)]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def prepared(directory, code, before=""):
    """A program that runs the code once it gets a line."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    program = subprocess.Popen([sys.executable, "-c", PROGRAM.format(before) + code, directory], bufsize=0, **pipes)
    assert program.stdout.readline() == b"\n"
    return program


def waits_in_fuse(program):
    with open(f"/proc/{program.pid}/wchan") as wchan:
        return wchan.read() == "request_wait_answer"


@pytest.mark.release
def test_programs_that_wait_for_the_leader_can_be_killed_and_cost_others_nothing(fresh):
    fresh.up()
    other, point = fresh.point, fresh.mount("waiting", "names=durable")
    (other / "log").touch()
    for name in "abc":
        (other / name).mkdir()
    (other / "a/old").touch()
    assert [name for name in ("a/old", "a/new", "b/made", "c/late") if (point / name).exists()] == ["a/old"]
    calls = ("os.write(log, b'killed\\n'); os.fsync(log)", "os.rename('a/old', 'a/new')", "open('b/made', 'x')")
    *killed, survivor = programs = [prepared(point, code) for code in (*calls, "os.mkdir('c/late')")]
    with fresh.unhung(), open(point / "log", "ab", buffering=0) as log:
        log.write(b"accepted\n")
        with frozen(fresh, "mds"):
            for program in programs:
                program.stdin.write(b"\n")
                wait_until(lambda program=program: waits_in_fuse(program), "it waits for the mount")
            survivor.send_signal(signal.SIGUSR1)
            for program, number in zip(killed, (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP), strict=True):
                program.send_signal(number)
            assert [program.wait(30) for program in killed] == [-signal.SIGKILL, -signal.SIGTERM, -signal.SIGHUP]
            assert survivor.poll() is None
            said = f"the mount at {point} is waiting for the metadata service"
            wait_until(lambda: said in shoal("status", "--state", fresh.state).stderr, "the status says so")
        assert survivor.wait(30) == 0
        log.write(b"later\n")
        os.fsync(log.fileno())
    for program in programs:
        program.communicate()
    assert (other / "log").read_bytes().replace(b"killed\n", b"", 1) == b"accepted\nlater\n"
    for directory in "abc":
        assert os.listdir(point / directory) == os.listdir(other / directory)
    assert len(os.listdir(other / "a")) == 1
    (other / "b/made").unlink(missing_ok=True)
    wait_until(lambda: not fresh.status()["orphans"], "the file that no program has got is closed")
    fresh.umount("waiting")
    logged = (fresh.state / "log/waiting.log").read_text()
    assert "has been waiting for the metadata service" in logged
    assert "ERROR" not in logged, logged


def test_an_exit_with_success_waits_for_the_files_that_it_closes(fresh):
    """`convert input && rm input` relies on that."""
    fresh.up()
    point = fresh.mount("waiting", "close=commit")
    (point / "log").touch()
    write = "os.write(os.open(str(os.getpid()), os.O_CREAT | os.O_WRONLY), bytes(200_000)); print(flush=True); input()"
    threads = "import _thread, time; [_thread.start_new_thread(time.sleep, (99,)) for _ in range(4)]"
    ends = ("os._exit(0)", f"{threads}; os._exit(0)", "os._exit(3)")
    *succeeding, failed = programs = [prepared(point, f"{write}; {end}") for end in ends]
    with fresh.unhung():
        with frozen(fresh, "chunkserver"):
            for program in programs:
                program.stdin.write(b"\n")
                program.stdout.readline()
            for program in programs:
                program.stdin.write(b"\n")
            assert failed.wait(60) == 3
            time.sleep(1)
            assert [program.poll() for program in succeeding] == [None, None]
        for program in programs:
            program.communicate(timeout=60)
    assert [(fresh.point / str(program.pid)).stat().st_size for program in succeeding] == [200_000] * 2
    fresh.umount("waiting")


def test_calls_wait_for_chunkservers_or_end_at_the_limit_and_keep_their_bytes(fresh):
    fresh.up()
    (fresh.point / "old").write_bytes(DATA)
    hard, soft = fresh.mount("hard"), fresh.mount("soft", "outage_limit_ms=1000")
    with fresh.unhung(), ThreadPoolExecutor() as threads, open(soft / "new", "wb", buffering=0) as file:
        servers = [record.name for record in fresh.records() if record.name.startswith("chunkserver")]
        for name in servers:
            fresh.kill(name)
        reading = threads.submit((hard / "old").read_bytes)
        file.write(DATA)
        assert failing(os.fsync, file.fileno()) == errno.EIO
        wait_until(lambda: "clients are waiting for chunkserver" in str(fresh.status()["notes"]), "the status says so")
        assert not reading.done()
        fresh.up()
        assert reading.result(60) == DATA
        wait_until(lambda: "is waiting" not in str(fresh.status()["notes"]), "no mount waits")
    assert (hard / "new").read_bytes() == DATA
    fresh.umount("hard")
    fresh.umount("soft")


@pytest.mark.long
def test_killed_worker_costs_its_parent_no_store_to_a_mapping(fresh):
    """Its exit writes the parent's page back, and from Linux 7.3 on that WRITE names it."""
    fresh.up()
    point = fresh.mount("waiting")
    (fresh.point / "log").write_bytes(DATA)
    with fresh.unhung(), open(point / "log", "r+b") as file, mmap.mmap(file.fileno(), 0) as view:
        worker = prepared(point, "", before="import mmap; view = mmap.mmap(os.open('log', os.O_RDWR), 0)")
        assert view[:5] == DATA[:5]
        with frozen(fresh, "mds"):  # the page needs a lease
            view[:5] = b"first"
            worker.terminate()
            with suppress(subprocess.TimeoutExpired):
                worker.wait(2)  # the mount looks for killed programs twice in a second
        worker.communicate()
        view.flush()
    assert (fresh.point / "log").read_bytes() == b"first" + DATA[5:]
    fresh.umount("waiting")


@pytest.mark.release
def test_page_that_the_limit_has_abandoned_is_not_read_without_its_stores(fresh):
    fresh.up()
    point = fresh.mount("soft", "outage_limit_ms=1000")
    (fresh.point / "log").write_bytes(DATA)
    with fresh.unhung(), open(point / "log", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as view:
        assert view[:] == DATA
        with frozen(fresh, "mds"):
            view[:5] = b"first"
            assert failing(view.flush) == errno.EIO
            view.madvise(mmap.MADV_DONTNEED)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            with suppress(OSError):
                assert os.pread(file.fileno(), 5, 0) == b"first"
        wait_until(lambda: (fresh.point / "log").read_bytes() == b"first" + DATA[5:], "the page has arrived")
        assert view[:5] == b"first"
    fresh.umount("soft")
