"""Load by job and limits, with real mounts and programs in cgroups. A slow machine only lowers a rate, so these tests
bound rates from above; `python -m bench teams` measures them."""

import json
import os
import re
import select
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import Cluster, require_fuse, shoal
from harness.daemons.scraping import own_host, value
from harness.faults.held import needs_resend
from harness.machine import cgroup
from harness.waits import wait_until
from shoalfs.base.limits import MIB

PAGE = Path(__file__).parents[2] / "docs/operations/teams.md"
LEADER_METRICS = f"{own_host()}:19840"
POD = "0a1b2c3d-1111-4222-8333-444455556666"
CREATES = "for n in range(10**5): open(f'{top}/{os.getpid()}-{n}', 'x').close(); time.sleep(0.002)"
WRITES = """with open(top, 'wb', 0) as file:
    for n in range(1_000):
        file.write(bytes([n % 256]) * 500_000)
        time.sleep(0.05)
        if os.path.exists(top + '.stop'): break
print(n + 1)"""


@pytest.fixture(scope="module")
def teams():
    require_fuse()
    with Cluster("--metrics", LEADER_METRICS) as cluster:
        cluster.up()
        cluster.mount("other")
        yield cluster


@pytest.fixture
def tops(teams, tmp_path):
    """One directory on both mounts."""
    (teams.point / tmp_path.name).mkdir()
    with teams.unhung():
        yield teams.point / tmp_path.name, teams.root / "other" / tmp_path.name


@contextmanager
def job(path):
    """Yields a function that starts Python code in this cgroup."""
    with cgroup.named(path) as prefix, ExitStack() as stack:
        if prefix is None:
            pytest.skip("this user may make no cgroup")

        def start(code, top, *before):
            command = [*prefix, *before, sys.executable, "-c", f"import os, time; top = {str(top)!r}\n{code}"]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            process = stack.enter_context(subprocess.Popen(command, **pipes))
            stack.callback(process.kill)
            return process

        yield start


def operate(cluster, *arguments):
    return cluster.run(*arguments, "--state", cluster.state)


def row_of(cluster, name):
    return next(
        (row for row in json.loads(operate(cluster, "top", "--jobs", "--json"))["jobs"] if row["job"] == name), {}
    )


def wait_held(cluster, name):
    wait_until(lambda: row_of(cluster, name).get("held_back"), f"{name} is held back")


def turns_of(capped, calls):
    """Make the calls. Returns during how many of them the program has printed, as it does after each of its own.

    If they wait for each other, that is most of them. A pause of the machine adds one, however long it lasts.
    """

    def has_printed():
        return bool(select.select([capped.stdout], [], [], 0)[0] and os.read(capped.stdout.fileno(), MIB))

    wait_until(has_printed, "the capped program prints")
    turns = 0
    for call in calls:
        call()
        turns += has_printed()
    assert capped.poll() is None, capped.stdout.read()
    return turns


def test_counts_equal_the_load_of_mounts_and_a_python_client(teams, tops):
    end = "\nprint(flush=True); os.read(0, 1)"
    write = "for n in range(100): open(f'{top}/{n}', 'xb').write(bytes(1000 if n else 3 << 20))"
    read = "for n in range(100): open(f'{top}/{n}', 'rb').read()"
    direct = "import shoalfs; fs = shoalfs.connect(top); fs.write('/new', fs.read('/1'))"
    with job(f"kubepods/pod{POD}/container") as start:
        for code, top in ((write + end, tops[0]), (read + end, tops[1]), (direct + end + "; fs.close()", tops[0])):
            last = start(code, top)
            assert last.stdout.readline() == b"\n"
        expected = {"changes": 101, "read_bytes": 3 * MIB + 100_000, "written_bytes": 3 * MIB + 100_000}
        wait_until(lambda: all(row_of(teams, f"pod:{POD}").get(key, 0) >= expected[key] for key in expected), "all")
        last.communicate(timeout=60)  # the next test would wait for the session of a killed client
    row = row_of(teams, f"pod:{POD}")
    assert row["read_bytes"] < 2 * expected.pop("read_bytes"), "the kernel may drop some pages, and read them again"
    assert row["changes"] <= expected.pop("changes") + 3, "a mount without a reserve yet commits each of its writes"
    assert {key: row[key] for key in expected} == expected
    assert row["calls"] >= 600
    assert row["waited_ms"] > 0
    names = {key: key for key in ("calls", "changes", "read_bytes", "written_bytes")} | {"waited_ms": "wait_seconds"}
    scraped = {key: value(LEADER_METRICS, f"shoal_job_{name}_total", name=row["job"]) for key, name in names.items()}
    later = row_of(teams, row["job"])
    assert row["waited_ms"] - 1 <= 1000 * scraped.pop("waited_ms") <= later["waited_ms"] + 1
    assert all(row[key] <= count <= later[key] for key, count in scraped.items()), (row, scraped)


def test_sync_counts_directories_and_their_attributes(teams, tops, tmp_path):
    for number in range(20):
        (tmp_path / str(number)).mkdir()
    words = ["sync", str(tmp_path), f"shoal:///{tops[0].name}", "--state", str(teams.state)]
    patient = "from shoalfs.fs.vfs import meters; meters._LAST_REPORT_S = 30\n"
    with job("slurm/uid_0/job_7") as start:
        assert start(f"{patient}from shoalfs.__main__ import main; exit(main({words}))", "").wait(90) == 0
    assert 2 * 20 <= row_of(teams, "slurm:7")["changes"] <= 3 * 21


def test_page_of_the_manual_is_true(teams, tops):
    def pattern(line):
        if line.startswith("slurm:4711  alice"):
            return r"slurm:4711 +\S+( +\d+){3}( +[\d.]+ \w*B){2} +[\d.]+ +no"
        return re.sub(r"\d+", r"\\d+", line) if "jobs:" in line else " +".join(map(re.escape, line.split()))

    def prints(command, lines):
        done = shoal(*command.split(), "--state", teams.state)
        return all(re.search(pattern(line), done.stdout + done.stderr) for line in lines if "bob" not in line)

    steps = re.findall(r"^\$ shoal (.*)\n((?:[^$`].*\n)*)", PAGE.read_text(), re.MULTILINE)
    assert len(steps) == 5
    with job("slurmstepd.scope/job_4711/step_0") as start:
        flood = start(CREATES, tops[0])
        for command, text in steps:
            wait_until(lambda: prints(command, text.splitlines()), f"shoal {command} prints:\n{text}")  # noqa: B023 - called at once
        wait_until(lambda: not row_of(teams, "slurm:4711")["held_back"], "it is free")
        assert flood.poll() is None


def test_capped_creates_hold_up_no_other_program_in_their_directory(teams, tops):
    operate(teams, "limit", "set", "slurm:2", "--changes", 2)
    with job("slurm/uid_0/job_2") as start:
        flood = start(CREATES, tops[0])
        wait_held(teams, "slurm:2")
        wait_until(lambda: value(LEADER_METRICS, "shoal_limit_holding", name="slurm:2") == 1, "the metric says so")
        began_s, before = time.monotonic(), len(os.listdir(tops[1]))
        for number in range(200):
            (tops[number // 190] / f"free{number}").touch()
        made = len(os.listdir(tops[1])) - before - 200
        assert made <= 2 * (time.monotonic() - began_s) + 2
        assert made < 100, "they took turns"
        code = "for n in range(3): os.mkdir(f'{top}/d{n}')"
        output, _ = start(code, tops[0], sys.executable, "-m", "shoalfs", "profile", "--").communicate()
        assert b"slurm:2 was held back" in output
        assert flood.poll() is None


@pytest.mark.parametrize("number", [5, 6], ids=["threads", "processes"])
def test_capped_changes_of_names_wait_without_the_lock_of_their_directory(teams, tops, number):
    in_threads = """def work(a, b):
    while True:
        for call, *paths in (os.mkdir, a), (os.rename, a, b), (os.rmdir, b), (os.symlink, 'x', a), (os.unlink, a):
            call(*paths); os.write(1, b'.')
        time.sleep(0.01)
import threading
for n in range(8): threading.Thread(target=work, args=(f'{top}/a{n}', f'{top}/b{n}')).start()"""
    in_processes = "while True: os.system(f'mkdir -v {top}/a; mv -v {top}/a {top}/b; rmdir -v {top}/b')"

    def make(name):
        (tops[0] / name).mkdir()
        time.sleep(0.002)  # so that the job may take the lock

    operate(teams, "limit", "set", name := f"slurm:{number}", "--changes", 3)
    with job(f"slurm/uid_0/job_{number}") as start:
        flood = start(in_threads if number == 5 else in_processes, tops[0])
        wait_held(teams, name)
        assert turns_of(flood, (partial(make, f"free{free}") for free in range(200))) < 90
        assert flood.poll() is None
        operate(teams, "limit", "remove", name)


def test_capped_reader_sees_what_another_machine_writes(teams, tops):
    """Its readahead has pages locked that the recall must drop."""
    (tops[1] / "f").write_bytes(bytes(96 * MIB))
    operate(teams, "limit", "set", "slurm:3", "--bytes", "1MiB")
    with job("slurm/uid_0/job_3") as start:
        code = "f = open(top + '/f', 'rb', 0)\n"
        code += "while not any(os.pread(f.fileno(), 1, 0)): f.read(1 << 18); time.sleep(0.03)"
        reader = start(code, tops[0])
        wait_held(teams, "slurm:3")
        with open(tops[1] / "f", "r+b") as file:
            file.write(b"x")
        with open(tops[0] / "f", "rb", buffering=0) as file:
            assert file.read(1) == b"x"
        operate(teams, "limit", "remove", "slurm:3")
        assert reader.wait(30) == 0


@pytest.mark.parametrize("options", ["", pytest.param("holder", marks=needs_resend)])
def test_capped_writer_loses_nothing(teams, tops, options, request):
    point = teams.mount("third", options)
    request.addfinalizer(lambda: teams.umount("third"))
    operate(teams, "limit", "set", name := f"slurm:4{len(options)}", "--bytes", "1MiB")
    with job(f"slurm/uid_0/job_4{len(options)}") as start:
        writer = start(WRITES, point / tops[0].name / "f")
        wait_held(teams, name)
        if options:
            operate(teams, "handover", point)

            def is_busy():
                mounts = json.loads(operate(teams, "top", "--json", "--interval", "500ms"))["mounts"]
                return any(one["metadata_requests_per_s"] for one in mounts if one["client"].endswith(str(point)))

            wait_until(is_busy, "`shoal top` shows the requests of the new process")
        operate(teams, "limit", "remove", name)
        (tops[1] / "f.stop").touch()
        count = int(writer.communicate(timeout=60)[0])
    assert (tops[1] / "f").read_bytes() == b"".join(bytes([n % 256]) * 500_000 for n in range(count))


def counted(cluster, number, code, top, key, least):
    """What a job's program has caused, once that is at least so much."""
    with job(f"slurm/uid_0/job_{number}") as start:
        program = start(f"{code}\nprint(flush=True); os.read(0, 1)", top)
        assert program.stdout.readline() == b"\n"
        wait_until(lambda: row_of(cluster, f"slurm:{number}").get(key, 0) >= least, f"{least} {key}")
        program.communicate(timeout=60)
    return row_of(cluster, f"slurm:{number}")[key]


def test_each_commit_of_written_bytes_is_one_change(teams, tops):
    (tops[0] / "log").write_bytes(b"x")
    code = """for n in range(30):
    with open(top + '/log', 'ab', 0) as log:
        log.write(b'x')
        if n % 2: os.fsync(log)"""
    assert counted(teams, 10, code, tops[0], "changes", 30) == 30
    shared = f"""logs = [open(one + '/log', 'ab', 0) for one in (top, {str(tops[1])!r})]
for log in 50 * logs: log.write(b'x')"""
    assert counted(teams, 11, shared, tops[0], "changes", 30) <= 100


def test_mapped_pages_count_for_their_job(teams, tops):
    """Loaded ahead by the mount's helper, or written back by the kernel."""
    for name, size_mib in (("model", 80), ("out", 4)):
        (tops[1] / name).touch()
        os.truncate(tops[1] / name, size_mib * MIB)
    code = """import mmap
model = mmap.mmap(os.open(top + '/model', os.O_RDONLY), 0, prot=mmap.PROT_READ)
for n in range(80): model[n * 37 % 80 << 20]; time.sleep(0.02)
model[:]
out = mmap.mmap(os.open(top + '/out', os.O_RDWR), 0); out[:] = b'x' * len(out); out.flush()"""
    counted(teams, 12, code, tops[0], "written_bytes", 4 * MIB)
    assert row_of(teams, "slurm:12")["read_bytes"] >= 84 * MIB


def test_prefetched_files_count_once(teams, tops):
    # A prefetch skips a file that has a writer, and a mount stays that until the leader has its report of the close.
    with shoalfs.connect(tops[0]) as writer:
        for name, size_bytes in (("/small", 50_000), ("/large", 2 * MIB), ("/unread", 1_000)):
            writer.write(name, bytes(size_bytes))
    code = """import atexit, shoalfs; fs = shoalfs.connect(top); atexit.register(fs.close)
fs.prefetch(['/small', '/large', '/unread']); fs.read_many(['/small', '/large'])"""
    assert counted(teams, 13, code, tops[0], "read_bytes", 2 * MIB + 51_000) == 2 * MIB + 51_000


def test_limit_of_a_user_holds_for_all_jobs_together_despite_signals(teams, tops):
    tops[0].chmod(0o777)
    operate(teams, "limit", "set", "all:41001", "--changes", "4/s")
    code = """import signal; os.setuid(41001)
signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
with open(f'{top}/{os.getpid()}', 'ab', 0) as log:
    for n in range(10**5): log.write(b'x'); os.fsync(log); time.sleep(0.01)"""

    def synced():
        return sum(path.stat().st_size for path in tops[0].iterdir())

    with job("slurm/uid_41001/job_14") as first, job("slurm/uid_41001/job_15") as second:
        tasks = first(code, tops[0]), second(code, tops[0])
        wait_held(teams, "slurm:14")
        wait_held(teams, "slurm:15")
        began_s, before = time.monotonic(), synced()
        wait_until(lambda: synced() >= before + 12, "they go on")
        assert synced() - before <= 4 * (time.monotonic() - began_s) + 6
        assert [task.poll() for task in tasks] == [None, None]


def test_capped_reader_holds_up_no_other_job_in_its_file(teams, tops):
    """A second program of the capped job reads another file, and so shows each turn that the cap gives."""
    for name in "fg":
        (tops[1] / name).touch()
        os.truncate(tops[1] / name, 1 << 40)
    operate(teams, "limit", "set", "slurm:16", "--bytes", "1M/s")
    with job("slurm/uid_0/job_16") as start:
        code = "f = open(top + '/f', 'rb', 0)\nwhile f.tell() < 160 << 20:\n"
        start(code + "    f.read(1 << 18); os.path.exists(top + '/go') or time.sleep(0.05)", tops[0])
        wait_held(teams, "slurm:16")
        second = start("g = os.open(top + '/g', os.O_DIRECT)\nwhile os.read(g, 1 << 20): os.write(1, b'.')", tops[0])
        with open(tops[0] / "f", "rb", buffering=0) as file:
            assert turns_of(second, [(tops[0] / "go").touch, *160 * [partial(file.read, MIB)]]) < 30


@pytest.mark.parametrize("words", ["set slurm:9", "set alice --changes 1", "set user:0 --bytes 5", "remove slurm:9"])
def test_bad_limit_is_refused_in_one_line(teams, words):
    done = shoal("limit", *words.split(), "--state", teams.state)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
