"""shoal:// beside a mount of the same cluster."""

import errno
import json
import multiprocessing
import os
import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from multiprocessing.reduction import ForkingPickler

import fsspec
import pytest

from harness.frozen import freeze
from shoalfs.fsspec import FrozenFileSystem


@pytest.fixture
def fs(cluster):
    return fsspec.filesystem("shoal", state=str(cluster.state))


def test_files_are_the_same_through_the_mount(fs, here, there):
    fs.pipe({f"{here}/a/{n}": bytes([n]) * n for n in range(50)})
    assert sorted(os.listdir(there / "a"), key=int) == [str(n) for n in range(50)]
    assert (there / "a/7").read_bytes() == bytes([7]) * 7
    (there / "a/7").write_bytes(b"changed")
    assert fs.cat(f"{here}/a/*")[f"{here}/a/7"] == b"changed"
    assert fs.sizes([f"{here}/a/7", f"{here}/a/9"]) == [7, 9]
    assert fs.find(here) == sorted(f"{here}/a/{n}" for n in range(50))
    assert fs.du(here) == sum(range(50))
    (there / "link").symlink_to("a")
    (there / "a/same").symlink_to("7")
    kinds = {info["name"]: (info["type"], info["islink"]) for info in fs.ls(here)}
    assert kinds == {f"{here}/a": ("directory", False), f"{here}/link": ("other", True)}
    assert fs.isdir(f"{here}/link")
    assert fs.info(f"{here}/a/same")["size"] == 7
    assert fs.glob(f"{here}/link/s*") == [f"{here}/link/same"]
    with pytest.warns(RuntimeWarning, match="/link' are left out"):
        assert fs.glob(f"{here}/*/same") == [f"{here}/a/same"]


def test_urls_with_and_without_a_third_slash_name_the_same_file(fs, here, cluster):
    for url in (f"shoal:/{here}/f", f"shoal://{here}/f", f"{here}/f"):
        with fsspec.open(f"shoal://{here}/f", "w", state=str(cluster.state)) as file:
            file.write(url)
        assert fs.read_text(url) == url
    assert fs.unstrip_protocol(f"{here}/f") == f"shoal://{here}/f"


def test_ranges_are_those_of_a_slice(fs, here):
    data = random.Random(1).randbytes(3_000_000)
    fs.pipe_file(f"{here}/f", data)
    ranges = [
        (0, 10),
        (5, None),
        (None, 7),
        (-9, None),
        (-9, -2),
        (10, 5),
        (2_999_990, 1 << 50),
        (1 << 50, None),
        (None, None),
    ]
    for start, end in ranges:
        assert fs.cat_file(f"{here}/f", start, end) == data[start:end], (start, end)
    starts, ends = [start for start, _ in ranges], [end for _, end in ranges]
    assert fs.cat_ranges([f"{here}/f"] * len(ranges), starts, ends) == [data[a:b] for a, b in ranges]
    missing, found = fs.cat_ranges([f"{here}/none", f"{here}/f"], 1, 3)
    assert isinstance(missing, FileNotFoundError)
    assert found == data[1:3]
    assert fs.read_block(f"{here}/f", 100, 50) == data[100:150]
    assert (fs.head(f"{here}/f", 5), fs.tail(f"{here}/f", 5)) == (data[:5], data[-5:])


def test_a_copy_shares_chunks_and_a_move_is_a_rename(cluster, fs, here, there):
    def chunks(path):
        told = json.loads(cluster.run("info", path, "--state", cluster.state, "-o", "json"))
        return [extent["chunk"] for extent in told["extents"]]

    fs.pipe_file(f"{here}/f", bytes(20 << 20))
    inode = (there / "f").stat().st_ino
    fs.cp(f"{here}/f", f"{here}/new/g")
    assert chunks(there / "new/g") == chunks(there / "f") != []
    fs.mv(f"{here}/f", f"{here}/new")
    assert (there / "new/f").stat().st_ino == inode
    fs.mv(f"{here}/new", f"{here}/old/deep")
    assert (there / "old/deep/g").stat().st_size == 20 << 20
    with pytest.raises(FileNotFoundError, match="none"):
        fs.mv(f"{here}/none", f"{here}/x")


def test_the_checksum_changes_with_the_bytes_only(fs, here, there):
    fs.pipe_file(f"{here}/f", b"1234")
    first = fs.checksum(f"{here}/f"), fs.ukey(f"{here}/f")
    (there / "f").chmod(0o600)
    assert (fs.checksum(f"{here}/f"), fs.ukey(f"{here}/f")) == first
    (there / "f").write_bytes(b"5678")
    assert fs.checksum(f"{here}/f") != first[0]
    assert fs.ukey(f"{here}/f") != first[1]
    assert abs(fs.modified(f"{here}/f") - datetime.now(UTC)) < timedelta(minutes=1)
    fs.client.utime(f"{here}/f", mtime_ns=0)
    fs.touch(f"{here}/f", truncate=False)
    assert abs(fs.modified(f"{here}/f") - datetime.now(UTC)) < timedelta(minutes=1)
    assert fs.cat(f"{here}/f") == b"5678"
    fs.touch(f"{here}/f")
    assert fs.size(f"{here}/f") == 0


def test_a_transaction_shows_all_files_at_its_end_or_none(fs, here, there):
    (there / "log").write_bytes(b"1")
    with fs.transaction:
        fs.pipe_file(f"{here}/a", b"a")
        fs.pipe({f"{here}/d/b": b"b"})
        with fs.open(f"{here}/log", "ab") as log:
            log.write(b"2")
        assert {path.name for path in there.iterdir() if not path.name.startswith(".")} == {"log", "d"}
        assert (there / "log").read_bytes() == b"1"
    assert sorted(os.listdir(there)) == ["a", "d", "log"]
    assert (there / "log").read_bytes() == b"12"
    with pytest.raises(ZeroDivisionError), fs.transaction:
        fs.pipe_file(f"{here}/a", b"new")
        fs.pipe_file(f"{here}/never", b"")
        1 / 0  # noqa: B018
    assert sorted(os.listdir(there)) == ["a", "d", "log"]
    assert (there / "a").read_bytes() == b"a"


def test_files_in_all_modes(fs, here):
    path = f"{here}/f"
    with fs.open(path, "w", encoding="utf-8") as text:
        text.write("größe\n")
    with fs.open(path, "a") as text:
        text.write("2\n")
    with fs.open(path) as file:
        assert file.size == len("größe\n2\n".encode())
        assert file.readline() == "größe\n".encode()
        again = ForkingPickler.loads(ForkingPickler.dumps(file))
        assert again.read() == file.read() == b"2\n"
        again.close()
    with fs.open(path, "r+b") as file:
        file.write(b"G")
    assert fs.read_text(path) == "Größe\n2\n"
    with fs.open(path + ".gz", "wb", compression="infer") as file:
        file.write(b"x" * 1000)
    assert fs.size(path + ".gz") < 100
    with fs.open(path + ".gz", compression="infer") as file:
        assert file.read() == b"x" * 1000


def test_instances_and_threads_share_a_client(fs, cluster):
    with ThreadPoolExecutor(4) as threads:
        others = list(threads.map(lambda _: fsspec.filesystem("shoal", state=str(cluster.state)).client, range(4)))
    assert {*others} == {fs.client}


def _read(fs, path):
    return fs.cat(path)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_other_processes_read_with_it(fs, here, method):
    fs.pipe_file(f"{here}/f", b"there")
    with multiprocessing.get_context(method).Pool(2) as pool:
        assert pool.starmap(_read, [(fs, f"{here}/f")] * 8) == [b"there"] * 8
    assert fs.cat(f"{here}/f") == b"there"


def test_files_are_durable_if_that_is_wanted(cluster, here):
    fs = fsspec.filesystem("shoal", state=str(cluster.state), durable=True)
    with fs.open(f"{here}/f", "wb") as file:
        file.write(bytes(1 << 20))
    fs.pipe_file(f"{here}/g", bytes(1 << 20))
    with pytest.raises(ValueError, match="durable"):
        fs.open(f"{here}/f", "r+b")


def test_without_fsspec_the_message_says_what_to_install():
    program = "import sys; sys.modules['fsspec'] = None; import shoalfs.fsspec"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1] == "ImportError: fsspec is not installed: pip install 'shoalfs[fsspec]'"


def test_no_copy_or_move_destroys_its_source(fs, here, there):
    (there / "a").write_bytes(b"bytes")
    (there / "link").symlink_to("a")
    for call in (
        lambda: fs.copy(f"{here}/a", f"{here}/"),
        lambda: fs.copy(f"{here}/link", f"{here}/a"),
        lambda: fs.mv(f"{here}/link", f"{here}/a"),
        lambda: fs.put(str(there / "a"), f"{here}/a"),
        lambda: fs.get(f"{here}/a", str(there)),
    ):
        with pytest.raises(shutil.SameFileError):
            call()
        assert (there / "a").read_bytes() == b"bytes"
    fs.mv(f"{here}/a*", f"{here}/")
    fs.mv([f"{here}/a"], here)
    assert (there / "a").read_bytes() == b"bytes"


def tree(top):
    return sorted(str(path.relative_to(top)) for path in top.rglob("*"))


def test_move_by_pattern_removes_only_what_it_moved(fs, here, there):
    fs.pipe({f"{here}/{name}": b"1" for name in ("d/a", "d/into/b", "d/sub/c", "d/sub/deep/e")})
    fs.mv(f"{here}/d/*", f"{here}/d/into/", recursive=True, maxdepth=2)
    files = [name for name in tree(there / "d") if (there / "d" / name).is_file()]
    assert files == ["into/a", "into/into/b", "into/sub/c", "sub/deep/e"]
    fs.mv(f"{here}/d/s*", f"{here}/e", recursive=True)
    assert os.listdir(there / "d") == ["into"]
    assert tree(there / "e") == ["deep", "deep/e"], "where fsspec's copy puts the only match"


def test_rm_stops_at_maxdepth(fs, here, there):
    fs.pipe({f"{here}/{name}": b"1" for name in ("d/a", "d/sub/b", "d/sub/deep/c")})
    fs.rm(f"{here}/d", recursive=True, maxdepth=1)
    assert tree(there / "d") == ["sub", "sub/b", "sub/deep", "sub/deep/c"]
    fs.rm(f"{here}/d/*", recursive=True, maxdepth=2)
    assert tree(there / "d") == ["sub", "sub/deep", "sub/deep/c"]
    fs.rm(f"{here}/d", recursive=True, maxdepth=3)
    assert tree(there) == []


def test_fsid_tells_roots_apart(cluster, fs, here, there):
    below = fsspec.filesystem("shoal", state=str(cluster.state), root=here)
    assert fs.fsid != below.fsid == fsspec.filesystem("shoal", target=str(there)).fsid


LOOKS = {
    "isfile": lambda fs, path: fs.isfile(path),
    "isdir": lambda fs, path: fs.isdir(path),
    "find": lambda fs, path: fs.find(path),
    "glob": lambda fs, path: fs.glob(f"{path}/**"),
    "walk": lambda fs, path: list(fs.walk(path)),
    "du": lambda fs, path: fs.du(path),
    "mapper": lambda fs, path: list(fs.get_mapper(path)),
}


@pytest.mark.parametrize("look", LOOKS.values(), ids=LOOKS)
def test_only_a_missing_name_gives_an_empty_answer(fs, here, tmp_path, look):
    assert not look(fs, f"{here}/none")
    with pytest.raises(ConnectionError):
        look(fsspec.filesystem("shoal", state=str(tmp_path)), here)


def test_error_in_a_subdirectory_is_raised(fs, here, monkeypatch):
    def scandir(path, original=fs.client.scandir):
        if path.endswith("/sub"):
            raise OSError(errno.EIO, "no answer")
        return original(path)

    fs.pipe({f"{here}/a": b"", f"{here}/sub/b": b""})
    monkeypatch.setattr(fs.client, "scandir", scandir)
    for name in ("find", "glob", "walk", "du"):
        with pytest.raises(OSError, match="no answer"):
            LOOKS[name](fs, here)
    assert fs.find(here, on_error="omit") == [f"{here}/a"]


def test_frozen_version_is_a_read_only_filesystem(cluster, there):
    (there / "train").mkdir()
    (there / "train/a:b.csv").write_text("x,y\n1,2\n")
    (there / "train/up").symlink_to("..")
    name, frozen = freeze(cluster, there), FrozenFileSystem(state=str(cluster.state))
    path = f"{name}/train/a:b.csv"
    with pytest.warns(RuntimeWarning, match="train/up' are left out"):
        assert frozen.glob(f"shoal-dataset://{name}/**/*.csv") == [path]
    with frozen.open(path, "r") as file:
        assert list(file) == ["x,y\n", "1,2\n"]
    assert frozen.cat_file(path, -4) == b"1,2\n"
    assert not frozen.exists(f"{name}/test")
    with pytest.raises(OSError, match="never changes"):
        frozen.rm(path)
    with pytest.raises(FileNotFoundError, match="no such version"):
        frozen.find(f"{name}0/train")


def modes(top):
    return {str(path.relative_to(top)): path.stat().st_mode & 0o777 for path in top.rglob("*")}


@pytest.mark.parametrize("way", ["copy", "put", "get"])
def test_copy_is_as_private_as_its_source(fs, here, there, tmp_path, way):
    source, target = (tmp_path if way == "put" else there) / "source", (tmp_path if way == "get" else there) / "target"
    script = f"""umask 22; mkdir -p {source}/closed {source}/merged {target}/merged; cd {source}
        echo 1 | tee open secret replaced closed/a merged/a >{target}/replaced; chmod 600 secret replaced
        chmod 700 closed merged"""
    subprocess.run(["bash", "-ec", script], check=True)
    old, new = (f"{path}/".replace(str(there), here) for path in (source, target))
    getattr(fs, way)(old, new, recursive=True)
    assert modes(target) == modes(source) | {"merged": 0o755, "merged/a": 0o600}
    assert (target / "secret").read_text() == "1\n"


@pytest.mark.parametrize("mode", ["wb", "ab"])
def test_transaction_keeps_a_replaced_file_private(fs, here, there, mode):
    (there / "token").touch(0o600)
    with fs.transaction, fs.open(f"{here}/token", mode) as file:
        file.write(b"new")
    assert (modes(there), (there / "token").read_bytes()) == ({"token": 0o600}, b"new")


def test_empty_variable_removes_nothing_and_one_slash_is_a_url(cluster, here, there):
    fs = fsspec.filesystem("shoal", state=str(cluster.state), root=here)
    fs.pipe("shoal:/a/b", b"1")
    for path in "", "/", "shoal://", "a/..":
        with pytest.raises(OSError, match="the root"):
            fs.rm(path, recursive=True)
    with pytest.raises(OSError, match="the root"):
        fs.client.remove_tree("/")
    assert (there / "a/b").read_bytes() == b"1"
