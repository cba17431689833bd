"""`shoal profile -- COMMAND`: each cause of waiting is made on purpose, and gets its verdict."""

import ctypes
import fcntl
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest
import trio

from harness.cluster import Cluster, require_fuse, shoal
from harness.frozen import require_erofs
from harness.users import run_as
from harness.waits import sync, until_leased, wait_until
from shoalfs.base.limits import MIB
from shoalfs.cli.profile import job, threads
from shoalfs.fs.base.profile import ATTRIBUTE, END, JOB, LAST, Profile
from shoalfs.host import mountinfo, processes

READ = "dd of=/dev/null iflag=direct status=none"
PR_SET_DUMPABLE = 4
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.fixture(scope="module")
def own() -> Iterator[Cluster]:
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        for name, files, size_bytes in (("large", 4, 12 * MIB), ("small", 300, 30_000), ("cold", 2, 8 * MIB)):
            (cluster.point / name).mkdir()
            for number in range(files):
                (cluster.point / name / str(number)).write_bytes(os.urandom(size_bytes))
            sync(cluster.point / name)
        yield cluster


@contextmanager
def slow_mount(cluster: Cluster, options: str = "") -> Iterator[Path]:
    """It has no data cached. It knows the large files, so that a late lookup does not outweigh their reads."""
    point = cluster.mount("slow", options)
    try:
        for path in (*point.glob("large/*"), *point.glob("cold/*")):
            path.stat()
        with cluster.unhung(), braked(cluster.process_at(point).pid):
            yield point
    finally:
        assert cluster.terminate("slow") == 0


@contextmanager
def braked(pid: int) -> Iterator[None]:
    """The process stands still most of the time, so jobs wait for it on any machine."""
    is_over = threading.Event()

    def brake():
        while not is_over.wait(0.005):
            os.kill(pid, signal.SIGSTOP)
            is_over.wait(0.015)
            os.kill(pid, signal.SIGCONT)

    braking = threading.Thread(target=brake)
    braking.start()
    try:
        yield
    finally:
        is_over.set()
        braking.join()


def profiled(point: Path, script: str) -> dict:
    done = shoal("profile", point, "--json", "--", "sh", "-ec", f"cd {point}; {script}")
    assert (done.returncode, done.stderr) == (0, "")
    print(done.stdout)
    return json.loads(done.stdout)


@pytest.mark.release
def test_one_reader_is_advised_more_workers(own):
    with slow_mount(own) as point:
        found = profiled(point, f"{READ} bs=16k if=large/0")
    assert (found["cause"], found["files"][0]["path"]) == ("one-reader", f"{point}/large/0")
    assert "more workers" in found["advice"]
    assert found["files"][0]["requests"] >= 12 * MIB // 16_384, "those answered natively count, too"
    assert found["source_bytes"]["chunkservers"] > 11 * MIB


def test_many_readers_are_advised_a_cache(own):
    with slow_mount(own) as point:
        found = profiled(point, f"for n in 0 1 2 3; do {READ} bs=32k count=200 if=large/$n & done; wait")
    assert (found["cause"], "cache=" in found["command"]) == ("chunkservers", True)


def test_epochs_beyond_memory_are_advised_a_cache(own):
    with slow_mount(own, "cache_bytes=16MiB") as point:
        found = profiled(point, f"for n in 0 1 2 3 0 1 2 3; do {READ} bs=256k if=large/$n; done")
    assert (found["cause"], "cache=" in found["command"]) == ("rereads", True)


@pytest.mark.release
def test_cold_files_are_advised_a_warmup_that_works(own):
    own.run("target", "add", "--object", f"file://{own.root}/bucket", "--pool", "cold", "--state", own.state)
    own.run("tier", "move", "-r", own.point / "cold", "cold")
    script = f"for n in 0 1; do {READ} bs=64k if=cold/$n; done"
    with slow_mount(own) as point:
        found = profiled(point, script)
        assert (found["cause"], found["source_bytes"]["cold_tier"] > 15 * MIB) == ("cold", True)
        assert found["command"] == f"shoal warmup {point}/cold"
        own.run(*found["command"].split()[1:])
    own.run("warmup", "--check", own.point / "cold")


@pytest.mark.release
def test_frozen_files_come_from_the_nodes_cache_the_second_time(own):
    require_erofs()
    own.run("dataset", "create", "small:v1", own.point / "small", "--state", own.state)
    for source in ("chunkservers", "node_cache"):
        point, cache = own.root / source, f"cache={own.root}/cache,cache_size=1GiB"
        own.run("dataset", "mount", "small:v1", point, "--mkdir", "-o", cache, "--state", own.state)
        process = own.process_at(point)
        try:
            with braked(process.pid):
                found = profiled(point, "cat * >/dev/null")
        finally:
            own.run("umount", point)
            processes.stop(process, 60)
        assert (found["cause"], found["troubles"]) == ("one-reader", [])
        assert found["files"][0]["path"].startswith(f"{point}/")
        assert found["source_bytes"][source] > 0
    assert found["source_bytes"]["chunkservers"] < found["source_bytes"]["node_cache"]


def test_synced_writes_are_the_limit(own):
    with slow_mount(own) as point:
        (point / "logs").mkdir()  # the other mount has cached names of the root, which a writer there waits out
        found = profiled(point, "dd if=/dev/zero of=logs/log bs=64k count=30 oflag=sync status=none")
    assert found["cause"] == "writes"


def test_loader_that_reads_ahead_of_its_consumer_is_no_limit(own):
    program = """
import os
if worker := os.fork():
    while not os.waitpid(worker, os.WNOHANG)[0]: pass
else:
    for name in os.listdir("small"): open("small/" + name, "rb").read()
"""
    with slow_mount(own) as point:
        found = profiled(point, f"{sys.executable} -IS -c '{program}'")
    assert (found["cause"], found["command"], found["mounts"]) == ("none", "", [str(point)])


@as_root
def test_ordinary_user_is_advised_to_freeze_small_files(own):
    """Without a listing, most names are known only to the native extension."""
    shuffled = " ".join(str(number * 77 % 300) for number in range(300))

    def run():
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)  # as after a login
        mount = mountinfo.mounted_at(str(point), mountinfo.mounts())
        return trio.run(job.run, ["/bin/sh", "-c", f"cd {point}/small; /bin/cat {shuffled} >/dev/null"], [mount])

    with slow_mount(own) as point:
        found = run_as(run)
    assert (found["cause"], found["command"]) == ("small-files", f"shoal dataset create NAME:v1 {point}/small")
    assert sum(bool(row["path"]) for row in found["files"]) >= 8


@as_root
def test_user_sees_no_files_of_others_and_cannot_block_root(own):
    def read(name: bytes) -> str:
        return run_as(lambda: os.getxattr(own.point, JOB + name).decode())

    read(b"0")
    (own.point / "private").write_text("of root")
    assert msgspec.json.decode(read(b"0" + LAST), type=Profile).files == []
    with pytest.raises(OSError, match="busy"):
        run_as(lambda: [len(os.getxattr(own.point, JOB + b"%d" % number)) for number in range(17)], uid=4321)
    assert os.getxattr(own.point, ATTRIBUTE + b"0")
    os.getxattr(own.point, ATTRIBUTE + b"0" + END)


@as_root
def test_user_does_not_learn_where_another_has_moved_a_file(own):
    top, job_name = own.point / "moves", JOB + b"moves"
    (top / "alice/rejected").mkdir(parents=True)
    (top / "alice").chmod(0o700)
    for name in "paper", "stays":
        (top / name).write_bytes(bytes(MIB))
    moved = (top / "paper").stat().st_ino

    def job():
        os.getxattr(own.point, job_name)
        for name in "paper", "stays":
            subprocess.run([*READ.split(), f"if={top / name}"], check=True)

    run_as(job)
    (top / "paper").rename(top / "alice/rejected/plagiarism")
    (top / "alice/rejected/plagiarism").stat()
    profile = run_as(lambda: os.getxattr(own.point, job_name + LAST).decode())
    run_as(lambda: len(os.getxattr(own.point, job_name + END)))
    paths = {one.ino: one.path for one in msgspec.json.decode(profile, type=Profile).files}
    assert (paths[moved], paths[(top / "stays").stat().st_ino]) == (None, b"moves/stays")


@pytest.mark.essential
def test_job_keeps_its_streams_umask_signals_and_exit_code(cluster, mnt):
    command = [sys.executable, "-m", "shoalfs", "profile", mnt, "--", "sh", "-c", "umask; exec cat"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, umask=0o002, **pipes) as process:
        assert process.stdout.readline() == "0002\n"
        (mnt / "of another process").write_text("not of the job")
        process.terminate()
        assert (process.wait(60), process.stdout.read()) == (128 + signal.SIGTERM, "")
        assert "Storage was not the limit" in process.stderr.read()


def test_missing_program_is_one_line(own):
    done = shoal("profile", own.point, "--", "/no/such/program")
    assert (done.returncode, done.stderr.count("\n"), "/no/such/program" in done.stderr) == (2, 1, True)


def python(program: str) -> str:
    return f"{sys.executable} -P -c '{program}'"  # imports do not search the mount


@pytest.mark.release
def test_polled_lock_is_the_limit_unless_the_job_works(own):
    """The pauses grow with the calls, so that a slow mount is no limit either."""
    program = """
import contextlib, fcntl, time
for _ in range(10):
    began = time.time()
    with open("lock") as file, contextlib.suppress(BlockingIOError): fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    end = time.time() + max(0.2, 12 * (time.time() - began))
    while time.time() < end: %s
"""
    with open(own.point / "lock", "w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert profiled(own.point, python(program % "time.sleep(0.2)"))["cause"] == "locks"
        assert profiled(own.point, python(program % "pass"))["cause"] == "none"


def in_turn(command: str, *directories: Path) -> str:
    """The job uses the other mount too: a writer beside it could stand still, and leave it uncontended."""
    return f"for n in $(seq 60); do for at in {shlex.join(map(str, directories))}; do {command}; n=x$n; done; done"


@pytest.mark.release
def test_directory_is_shared_only_with_another_mount(own):
    (own.point / "jobs/shared").mkdir(parents=True)
    with slow_mount(own) as point:
        (point / "alone").mkdir()
        for name in ("", "alone", "jobs/shared"):  # or the jobs would wait for recalls of other directories
            until_leased(point / name)
        alone = profiled(point / "alone", "for me in a b c; do for n in $(seq 60); do echo > $me-$n; done & done; wait")
        found = profiled(point, in_turn('echo > "$at/$n"', point / "jobs/shared", own.point / "jobs/shared"))
    assert found["cause"] == "shared-directory" != alone["cause"]
    assert f"{point}/jobs/shared" in found["finding"]


@pytest.mark.release
def test_file_that_another_mount_writes_too_is_named_with_its_counts(own):
    path = Path("both", "a\x1b[31m\nb", "log")
    (own.point / path).parent.mkdir(parents=True)
    (own.point / path).touch()
    with slow_mount(own) as point:
        for directory in reversed(path.parents):
            until_leased(point / directory)
        found = profiled(point, in_turn('echo $n >> "$at/log"', point / path.parent, own.point / path.parent))
    assert (found["cause"], found["files"][0]["path"]) == ("shared-file", str(point / path))
    assert str(point / path) in found["finding"]
    assert found["files"][0]["contended"]["recalls"] > 0 < found["files"][0]["contended"]["waits"]


@pytest.mark.release
def test_blocked_job_with_a_direct_client_is_unknown(own):
    program = f"""
import time; began = time.time()
import shoalfs, threading
with shoalfs.connect(state="{own.state}"), open("job.log", "w"): threading.Event().wait(2 + time.time() - began)
"""
    found = profiled(own.point, python(program))
    assert (found["cause"], "Python client" in found["finding"]) == ("unknown", True)


@pytest.mark.release
def test_kernel_that_hides_waits_gives_unknown(own, monkeypatch):
    read = threads._read
    monkeypatch.setattr(threads, "_read", lambda thread, name: b"0" if name == "wchan" else read(thread, name))
    with slow_mount(own) as point:
        command = ["dd", "if=/dev/zero", f"of={point}/log", "bs=64k", "count=30", "oflag=sync", "status=none"]
        found = trio.run(job.run, command, [mountinfo.mounted_at(str(point), mountinfo.mounts())])
    assert (found["cause"], "Its requests took" in found["advice"]) == ("unknown", True)


def test_job_gets_each_signal_once_however_it_is_addressed(own, tmp_path):
    program = """
import signal
wanted = {signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print(0, flush=True)
while got := signal.sigtimedwait(wanted, 120): print(got.si_signo, flush=True)
"""
    profile = [sys.executable, "-m", "shoalfs", "profile", own.point, "--", sys.executable, "-c", program]
    command, log, sent = ["env", "--default-signal", *profile], tmp_path / "log", [0]

    def expect():
        wait_until(lambda: len(log.read_text().split()) >= len(sent), "the job has got the signal", 60)
        assert list(map(int, log.read_text().split())) == sent

    with log.open("w") as output, subprocess.Popen(command, stdout=output, start_new_session=True) as process:
        try:
            expect()
            for send in (os.kill, os.killpg, os.kill):
                for how, number in ((send, signal.SIGINT), (send, signal.SIGQUIT), (os.kill, signal.SIGUSR1)):
                    how(process.pid, number)
                    sent.append(number)
                    expect()
        finally:
            process.terminate()
    expect()
