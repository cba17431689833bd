"""The Python client lives in its user's process: that is killed, exits, forks and stands still."""

import gc
import gzip
import os
import signal
import subprocess
import sys

import pytest

import shoalfs
from harness.daemons.parts import configuration, running
from harness.users import run_as
from harness.waits import wait_until

PRELUDE = "import os, sys, shoalfs\nclient = shoalfs.connect(sys.argv[1])\n"


def run(program, mnt, first=""):
    arguments = [sys.executable, "-c", first + PRELUDE + program, mnt]
    return subprocess.run(arguments, capture_output=True, text=True, timeout=120, check=False)


KILLED = """
client.mkdir("/d")
for n in range(40):  # enough to get the directory's lease
    with client.open(f"/d/{n}", "wb") as file:
        file.write(bytes([n]) * 1000 * n)
log = client.open("/d/log", "w")
print("flushed", file=log, flush=True)
client.rename("/d/0", "/d/renamed")
claim = client.open("/d/claim", "x")
client.write("/d/last", b"last")
os.kill(os.getpid(), 9)
"""


@pytest.mark.essential
def test_returned_calls_survive_sigkill(mnt):
    with shoalfs.connect(mnt):  # ends the session of the killed client
        done = run(KILLED, mnt)
        assert (done.returncode, done.stderr) == (-signal.SIGKILL, "")
        expected = {str(n): bytes([n]) * 1000 * n for n in range(1, 40)}
        expected |= {"log": b"flushed\n", "renamed": b"", "claim": b"", "last": b"last"}
        assert {path.name: path.read_bytes() for path in (mnt / "d").iterdir()} == expected


LEFT_OPEN = """
import gzip, io, multiprocessing
late = client.open("/late", "w")
text = client.open("/text", "w")
text.write("text")
wrapped = io.TextIOWrapper(gzip.GzipFile(fileobj=client.open("/wrapped", "wb"), mode="wb"))
wrapped.write("wrapped")

def work():
    global kept
    kept = client.open("/worker", "w")
    kept.write("worker")

worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
"""


@pytest.mark.essential
def test_files_left_open_are_flushed_at_exit(mnt):
    first = "import atexit, warnings\nwarnings.simplefilter('ignore')\natexit.register(lambda: late.write('late'))\n"
    done = run(LEFT_OPEN, mnt, first)
    assert (done.returncode, done.stderr) == (0, "")
    for name in ("late", "text", "worker"):
        assert (mnt / name).read_text() == name
    assert gzip.decompress((mnt / "wrapped").read_bytes()) == b"wrapped"


def test_closing_a_client_flushes_its_files(mnt):
    with shoalfs.connect(mnt) as client:
        file, reader = client.open("/f", "w"), client.open("/f")
        file.write("text")
    assert file.closed
    assert (mnt / "f").read_text() == "text"
    reader.close()


def test_file_collected_in_the_clients_thread_is_flushed(mnt):
    async def collect():
        gc.collect()

    with shoalfs.connect(mnt) as client:
        cycle = [client.open("/f", "wb")]
        cycle[0].write(b"bytes")
        cycle.append(cycle)
        del cycle
        client._running().call(collect)
    assert (mnt / "f").read_bytes() == b"bytes"


FORKED = """
import signal, warnings
warnings.simplefilter("ignore")
data = os.urandom(3_000_000)
client.write("/shard", data)
shard, unused = client.open("/shard", "rb"), client.open("/shard", "rb")
log, output = client.open("/log", "ab", 0), client.open("/output", "wb")
assert shard.read(10) == data[:10]
output.write(b"parent")
client.write("/new", b"another file")
client.rename("/new", "/shard")
if not (child := os.fork()):
    signal.alarm(100)
    assert shard.read() == data[10:]
    log.write(b"child ")
    unused.close()
    try:
        output.flush()
    except OSError as error:
        print(error)
    sys.exit(0)
assert os.waitpid(child, 0)[1] == 0
assert shard.read() == data[10:]
log.write(b"parent")
"""


def test_forked_process_uses_inherited_files(mnt):
    done = run(FORKED, mnt)
    assert done.returncode == 0, done.stderr
    assert "opened for writing by the parent process" in done.stdout
    # When the child ends, Python tries that flush again, and reports it.
    assert (done.stderr.count("Traceback"), done.stderr.endswith(done.stdout)) == (1, True), done.stderr
    assert (mnt / "log").read_bytes() == b"child parent"
    assert (mnt / "output").read_bytes() == b"parent"


STANDS_STILL = """
import ctypes
client.mkdir("/d")
client.write_many((f"/d/{n}", b"%d" % n) for n in range(100))
files = [client.open(f"/d/{mode}", mode) for mode in ("wb", "ab", "xb")]
reader = client.open("/d/7", "rb")
for file in files[:2]:
    file.write(b"1" * 50_000)
    file.flush()
    file.write(b"2")
libc = ctypes.PyDLL(None)  # its calls keep the interpreter's lock
libc.system(b"echo still && read line")
client.rename("/d/0", "/d/renamed")
for file in files:
    file.write(b"3")
    file.close()
assert reader.read() == b"7"
"""


@pytest.mark.release
def test_client_goes_on_after_its_session_expired(fresh):
    fresh.up()
    fresh.kill("mds-1")
    tables = configuration(fresh, "mds-1")
    tables["mds"] |= {"session_ttl_ms": 4000, "session_courtesy_ms": 0}
    arguments = [sys.executable, "-c", PRELUDE + STANDS_STILL, fresh.point]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with running(fresh, "mds-1", tables), subprocess.Popen(arguments, text=True, **pipes) as job:
        assert job.stdout.readline() == "still\n", job.stderr.read()
        wait_until(
            lambda: not any(one["client"].endswith(":python") for one in fresh.status()["sessions"]),
            "the session has expired",
        )
        _, errors = job.communicate("\n", timeout=120)
        assert job.returncode == 0, errors
        assert "lost" not in errors
        for name, content in (("wb", b"1" * 50_000 + b"23"), ("ab", b"1" * 50_000 + b"23"), ("xb", b"3")):
            assert (fresh.point / "d" / name).read_bytes() == content
        assert (fresh.point / "d/renamed").read_bytes() == b"0"


def test_new_files_follow_the_umask_of_the_process(mnt):
    with shoalfs.connect(mnt) as client:
        for mask in (0o077, 0o002):
            os.umask(mask)  # the fixture restores it
            client.makedirs(f"/{mask}")
            client.write(f"/{mask}/one", b"1")
            client.write_many([(f"/{mask}/many", b"1")])
            client.open(f"/{mask}/opened", "w").close()
            directory = mnt / str(mask)
            assert directory.stat().st_mode & 0o777 == 0o777 & ~mask
            assert [path.stat().st_mode & 0o777 for path in directory.iterdir()] == [0o666 & ~mask] * 3


def test_absolute_symlink_into_a_mount_is_followed(cluster, mnt):
    (mnt / "all").mkdir()
    (mnt / "all/x").write_bytes(b"sample")
    (mnt / "link").symlink_to(mnt / "all/x")
    (mnt / "all/out").symlink_to(mnt / "link")
    with shoalfs.connect(mnt) as client:
        assert client.read_many(["/link"]) == [client.read("/link")] == [b"sample"]
    with shoalfs.connect(state=str(cluster.state)) as client:
        assert client.read(f"/{mnt.name}/link") == b"sample"
    if os.geteuid() == 0:  # another user's client works through the mount
        assert run_as(lambda: shoalfs.connect(mnt).read("/link").decode()) == "sample"
    with shoalfs.connect(mnt / "all") as client, pytest.raises(FileNotFoundError):
        client.read("/out")  # no path leaves the client's root
