"""The Python client beside a mount: one namespace, and what one side has written the other reads at once."""

import io
import multiprocessing
import os
import pickle  # noqa: TID251 - the client is sent to other processes in this way
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import shoalfs
from harness.sessions import NewSessions


@pytest.fixture
def client(mnt):
    with shoalfs.connect(mnt) as client:
        yield client


def test_each_side_reads_what_the_other_has_written(mnt, client):
    for n in range(50):
        (mnt / "a").write_bytes(b"%d" % n)
        assert client.read("/a") == b"%d" % n
        client.write("/b", b"%d" % n)
        assert (mnt / "b").read_bytes() == b"%d" % n
        client.rename("/b", f"/c{n}")
        assert not (mnt / "b").exists()
        assert (mnt / f"c{n}").exists()
    (mnt / "a").unlink()
    assert not client.exists("/a")
    with open(mnt / "open", "wb", buffering=0) as file:
        file.write(b"not closed")
        assert client.read("/open") == b"not closed"
    assert sorted(entry.name for entry in client.scandir()) == sorted(os.listdir(mnt))


def test_files_behave_as_those_of_open(mnt, client):
    lines = [f"line {n} \u00e9\n" for n in range(5000)]
    with client.open("/text", "w", encoding="utf-8") as file:
        file.writelines(lines)
    with client.open("/text", encoding="utf-8") as file, open(mnt / "text", encoding="utf-8") as other:
        assert list(file) == lines == list(other)
    for mode in ("r+b", "w+b", "a+b", "rb", "ab", "wb"):
        outcomes = []
        for opened in (client.open, lambda path, mode: open(mnt / path.strip("/"), mode)):  # noqa: SIM115
            (mnt / "f").write_bytes(b"0123456789")
            said = []
            with opened("/f", mode) as file:
                for call in (
                    lambda file: file.tell(),
                    lambda file: file.read(3),
                    lambda file: file.write(b"ab"),
                    lambda file: file.seek(-2, os.SEEK_END),
                    lambda file: file.write(b"xyz"),
                    lambda file: file.seek(1),
                    lambda file: file.read(),
                    lambda file: file.truncate(4),
                    lambda file: file.seek(-1),
                ):
                    try:
                        said.append(call(file))
                    except (OSError, ValueError) as error:
                        said.append(type(error))
            outcomes.append((said, (mnt / "f").read_bytes()))
        assert outcomes[0] == outcomes[1], mode
    with client.open("/f", "wb") as file:
        file.write(b"durable")
        client.sync(file)
        assert (mnt / "f").read_bytes() == b"durable"
    with pytest.raises(FileExistsError):
        client.open("/f", "x")
    for mode in ("", "rw", "rbt", "z", "rr"):
        with pytest.raises(ValueError, match="invalid mode"):
            client.open("/f", mode)
    with pytest.raises(ValueError, match="unbuffered"):
        client.open("/f", "w", buffering=0)
    with client.open("/f", "rb") as file, pytest.raises(io.UnsupportedOperation):
        file.write(b"")


def test_threads_share_a_client(mnt, client):
    def work(n: int) -> bytes:
        client.write(f"/{n}", b"%d" % n * 1000)
        return client.read(f"/{n}")

    with ThreadPoolExecutor(16) as pool:
        assert list(pool.map(work, range(200))) == [b"%d" % n * 1000 for n in range(200)]


def _read_and_write(client: shoalfs.Client, name: str) -> bytes:
    client.write(f"/{name}", name.encode())
    return client.read("/shared")


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_client_is_used_by_other_processes(mnt, client, method):
    client.write("/shared", b"to all")
    with client.open("/shared", "rb") as file:
        assert file.read(1) == b"t"
        with multiprocessing.get_context(method).Pool(2) as pool:
            names = [f"{method}{n}" for n in range(6)]
            assert pool.starmap(_read_and_write, [(client, name) for name in names]) == [b"to all"] * 6
            pool.close()
            pool.join()
        assert file.read() == b"o all"
    assert all(client.read(f"/{name}") == name.encode() for name in names)


def test_a_forked_process_ends_without_a_word(mnt, client):
    program = (
        "import os, sys, warnings, shoalfs\n"
        "warnings.filterwarnings('ignore', '.* is multi-threaded')\n"  # Python's own, at each fork beside a thread
        "client = shoalfs.connect(sys.argv[1])\n"
        "client.write('/f', b'parent')\n"
        "if not (child := os.fork()):\n"
        "    client.write('/g', client.read('/f') + b' and child')\n"
        "    sys.exit(0)\n"
        "assert os.waitpid(child, 0)[1] == 0\n"
        "client.write('/h', client.read('/g'))\n"
    )
    done = subprocess.run([sys.executable, "-c", program, mnt], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert (mnt / "h").read_bytes() == b"parent and child", "written by a process that did not close its client"


def test_a_killed_reader_gives_its_leases_back(cluster, mnt, client):
    new = NewSessions(cluster)
    (mnt / "f").write_bytes(b"1")
    program = (
        "import os, signal, sys, shoalfs, time\n"
        "client = shoalfs.connect(sys.argv[1])\n"
        "while not client._running().client.shared.metadata.left_s(): time.sleep(0.01)\n"
        "assert client.read('/f') == b'1' == client.read('/f')\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    done = subprocess.run([sys.executable, "-c", program, mnt], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (-signal.SIGKILL, "")
    (mnt / "f").write_bytes(b"2")
    assert not new.lapsed(), "waited for the session of a process that is gone"
    assert client.read("/f") == b"2"


def test_a_closed_client_says_so_and_a_copy_connects_anew(mnt):
    earlier = set(threading.enumerate())
    client = shoalfs.connect(mnt)
    client.write("/f", b"1")
    copy = pickle.loads(pickle.dumps(client))
    client.close()
    client.close()
    with pytest.raises(ValueError, match="closed"):
        client.read("/f")
    with copy:
        assert copy.read("/f") == b"1"
    assert not [thread for thread in set(threading.enumerate()) - earlier if thread.name == "shoalfs"]


def test_a_cluster_is_found_by_its_name(cluster, mnt, tmp_path, monkeypatch):
    (tmp_path / "shoalfs").mkdir()
    (tmp_path / "shoalfs" / "lab.toml").symlink_to(cluster.state / "conf" / "mount.toml")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (mnt / "f").write_bytes(b"1")
    with shoalfs.connect("lab") as client:
        assert client.read(mnt.relative_to(cluster.point) / "f") == b"1"
    with pytest.raises(ConnectionError, match=r"no-such-lab: .* NAME\.toml"):
        shoalfs.connect("no-such-lab")


def test_no_cluster_is_one_clear_error(cluster, tmp_path):
    with pytest.raises(ConnectionError, match="not in a shoalfs mount"):
        shoalfs.connect(tmp_path)
    with pytest.raises(ConnectionError, match="no cluster in this directory"):
        shoalfs.connect(state=str(tmp_path))
    with pytest.raises(FileNotFoundError):
        shoalfs.connect(state=str(cluster.state), root="/none")
