"""Names that another mount moves, replaces or removes, while the kernel here still has them."""

import errno
import multiprocessing
import os
import random
import stat
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from itertools import pairwise
from pathlib import Path

import pytest

from harness.cluster import BLIND, Cluster
from harness.posix.libc import renameat2
from harness.waits import sync, wait_until
from shoalfs.host.kernel_limits import is_before

FORK = multiprocessing.get_context("fork")
TASKS = 24
EXCHANGE = 2
LATE_DROPS = """
import sys, trio
from shoalfs.__main__ import main
from shoalfs.fs.fuse.kernel_cache import KernelCache

async def late(*arguments, drop=KernelCache.drop_name):
    await trio.sleep(0.2)
    return await drop(*arguments)

KernelCache.drop_name = late
sys.exit(main())
"""
LATE_TARGETS = """
import sys, trio
from shoalfs.__main__ import main
from shoalfs.fs.fuse.handlers import Operations

async def late(self, parent, name, ctx, lookup=Operations.lookup):
    await trio.sleep(0.5 if name == b"taken" else 0)
    return await lookup(self, parent, name, ctx)

Operations.lookup = late
sys.exit(main())
"""
# The rename of "own" closes its gate itself. A closed gate is a file.
GATES = """
import pathlib, sys, trio
from shoalfs.__main__ import main
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.kernel_cache import KernelCache

GATES = pathlib.Path("{}")

async def pass_gate(name):
    while (GATES / name).exists():
        await trio.sleep(0.01)

async def rename(self, parent, name, *arguments, rename=Operations.rename):
    if name == b"own":
        (GATES / "rename").touch()
        await pass_gate("rename")
    return await rename(self, parent, name, *arguments)

async def drop(*arguments, drop=KernelCache.drop_name):
    await pass_gate("drop")
    return await drop(*arguments)

Operations.rename, KernelCache.drop_name = rename, drop
sys.exit(main())
"""

# Linux 6.19 to 7.1 take the lock of a directory only for a name that they have.
BARRIERS_BY_NAME = """
import sys
from shoalfs.__main__ import main
from shoalfs.fs.fuse import lock_barriers

lock_barriers._LOCKS_FOR_ANY_NAME = False
sys.exit(main())
"""


@pytest.fixture
def here(mnt: Path, blind_root: Path | None) -> Path:
    return mnt if blind_root is None else blind_root / mnt.name


def error_of(call, *arguments) -> str:
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return ""


def race(tops: list[Path], call) -> list[list[str]]:
    """Make ``call(top, number)`` on all mounts at once. Returns the sorted errors for each number."""
    barrier, results = FORK.Barrier(len(tops)), FORK.SimpleQueue()

    def work(top: Path) -> None:
        errors = []
        for number in range(TASKS):
            barrier.wait(60)
            errors.append(error_of(call, top, number))
        results.put(errors)

    workers = [FORK.Process(target=work, args=(top,)) for top in tops]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0] * len(tops)
    return [sorted(errors) for errors in zip(*(results.get() for _ in workers), strict=True)]


def linked(path: Path) -> None:
    path.touch()
    os.link(path, path.parent.parent / f"link-{path.name}")


def onto_a_file(path: Path) -> None:
    path.touch()
    path.with_name(f"taken-{path.name}").touch()


@pytest.mark.parametrize(
    ("make", "target"),
    [(Path.touch, "doing"), (linked, "doing"), (onto_a_file, "todo"), (Path.mkdir, "todo"), (Path.mkdir, "doing")],
    ids=["file", "linked", "replacing", "directory beside", "directory"],
)
@pytest.mark.in_ci(
    "seen-file", "seen-directory*", "untraced-linked", "untraced-directory", "unseen-file", "unseen-replacing"
)
def test_rename_on_two_mounts_has_one_winner(here: Path, there: Path, make, target: str):
    for name in ("todo", "doing"):
        (there / name).mkdir()
    for number in range(TASKS):
        make(there / f"todo/{number}")
    os.listdir(here / "todo")
    results = race([here, there] * 2, lambda top, n: os.rename(top / f"todo/{n}", top / f"{target}/taken-{n}"))
    assert results == [["", "ENOENT", "ENOENT", "ENOENT"]] * TASKS


@pytest.mark.parametrize(("blind", "make"), [("", Path.touch), ("untraced", Path.touch), ("unseen", Path.mkdir)])
def test_task_that_was_put_back_has_one_winner(cluster: Cluster, mnt: Path, there: Path, blind: str, make):
    """The other mount wins between the two lookups of the rename here."""
    if blind and os.geteuid():
        pytest.skip("NOT RUN: it needs root")
    here = cluster.mount("slow", program=("-c", LATE_TARGETS), **BLIND.get(blind, {})) / mnt.name
    try:
        make(there / "task")
        for old, new in pairwise(["task", "taken", "task"]):
            (here / old).stat()
            time.sleep(1)  # after a recall that meets a cached name, the kernel would get no more to cache
            (there / old).rename(there / new)
        (here / "task").stat()
        with ThreadPoolExecutor(1) as thread:
            ours = thread.submit(error_of, os.rename, here / "task", here / "taken")
            time.sleep(0.05)  # for the first of them
            assert sorted([error_of(os.rename, there / "task", there / "taken"), ours.result()]) == ["", "ENOENT"]
    finally:
        cluster.umount("slow")


def test_exchanges_on_two_mounts_are_both_applied(here: Path, there: Path):
    for number in range(TASKS):
        (there / f"a{number}").write_text("a")
        (there / f"b{number}").write_text("b")
    assert race([here, there], lambda top, n: renameat2(top / f"a{n}", top / f"b{n}", EXCHANGE)) == [["", ""]] * TASKS
    assert [(there / f"a{number}").read_text() for number in range(TASKS)] == ["a"] * TASKS


CALLS = {
    "read": (Path.read_bytes, ""),
    "append": (lambda path: path.open("a").close(), ""),
    "chmod": (lambda path: path.chmod(0o600), ""),
    "link from": (lambda path: os.link(path, path.with_suffix(".link")), ""),
    "link to": (lambda path: os.link(path.with_name("other"), path), "EEXIST"),
    "mkdir": (Path.mkdir, "EEXIST"),
    "exclusive": (lambda path: path.open("x"), "EEXIST"),
    "rename": (lambda path: path.rename(path.with_suffix(".again")).read_bytes(), ""),
    "unlink": (Path.unlink, ""),
    "attributes": (os.listxattr, ""),
}


@pytest.mark.essential
def test_first_call_on_a_moved_file_is_as_on_linux(here: Path, there: Path):
    (there / "other").touch()
    for name, (call, expected) in CALLS.items():
        (there / "old").write_text("bytes")
        (here / "old").stat()
        (there / "old").rename(there / name)
        assert error_of(call, here / name) == expected, name
    (there / "old").touch()
    ino = (here / "old").stat().st_ino
    assert (here / (there / "old").rename(there / "new").name).stat().st_ino == ino


@pytest.mark.parametrize("make", [Path.mkdir, Path.touch])
def test_descriptor_with_o_path_is_on_the_moved_inode(here: Path, there: Path, make):
    make(there / "old")
    ino = (here / "old").stat().st_ino
    (there / "old").rename(there / "new")
    fd = os.open(here / "new", os.O_PATH)
    try:
        assert os.fstat(fd).st_ino == ino
    finally:
        os.close(fd)


def save(top: Path) -> None:
    (top / "tmp/s").mkdir(parents=True)
    (top / "tmp/s/f").write_text("weights")
    (top / "tmp/s/f").stat()


@pytest.mark.parametrize("parent", ["leased", "shared", "written elsewhere"])
def test_tools_put_files_into_a_renamed_directory(here: Path, there: Path, tmp_path: Path, parent: str):
    """They open their target with O_PATH."""
    for tool in (["cp"], ["ln", "-s"], ["mv"]):
        ours, theirs = here / tool[0], there / tool[0]
        theirs.mkdir()
        for number, top in enumerate({"leased": [], "shared": [ours, theirs] * 4}.get(parent, [theirs] * 40)):
            (top / str(number)).touch()
        save(theirs if parent == "written elsewhere" else ours)
        (ours / "tmp/s/f").stat()
        (theirs / "tmp").rename(theirs / "ck")
        (tmp_path / "config").write_text("text")
        subprocess.run([*tool, tmp_path / "config", f"{ours}/ck/"], check=True)
        assert (theirs / "ck/config").read_text() == "text"


@pytest.mark.parametrize(("old", "new", "path"), [("s/f", "s/model", "s/model"), ("s", "t", "t/f")])
@pytest.mark.parametrize("use", [Path.read_text, Path.stat, lambda path: os.close(os.open(path, os.O_PATH))])
def test_path_with_two_renamed_names_can_be_used(here: Path, there: Path, use, old: str, new: str, path: str):
    save(here)
    (there / "tmp" / old).rename(there / "tmp" / new)
    (there / "tmp").rename(there / "ck")
    assert error_of(use, here / "ck" / path) == ""


def test_barriers_also_pass_by_the_names_that_the_kernel_has(cluster: Cluster, mnt: Path, there: Path):
    if os.geteuid() or is_before(os.uname().release, "6.5"):
        pytest.skip("NOT RUN: it needs root, and FUSE_EXPIRE_ONLY")
    here = cluster.mount("by-name", program=("-c", BARRIERS_BY_NAME), own_pids=True) / mnt.name
    try:
        test_path_with_two_renamed_names_can_be_used(here, there, Path.read_text, "s/f", "s/model", "s/model")
    finally:
        cluster.umount("by-name")


def test_rename_of_one_link_to_another_keeps_both(here: Path, there: Path):
    (there / "a").touch()
    (here / "a").stat()
    os.link(there / "a", there / "b")
    (here / "a").rename(here / "b")
    assert sorted(os.listdir(here)) == sorted(os.listdir(there)) == ["a", "b"]


@contextmanager
def neighbour(top: Path, way: str) -> Iterator[None]:
    """A program that holds the lock of ``staging``, or the mount's lock for renames, nearly all the time."""
    stop, busy = FORK.Event(), FORK.Event()

    def work() -> None:
        (top / "x/own").touch()
        while not stop.is_set():
            if way == "creates":
                (top / "staging/own").touch()
                (top / "staging/own").unlink()
            else:
                (top / "x/own").rename(top / "y/own").rename(top / "x/own")
            busy.set()

    worker = FORK.Process(target=work)
    worker.start()
    try:
        assert busy.wait(60)
        yield
    finally:
        stop.set()
        worker.join()
    assert worker.exitcode == 0


def stage(here: Path, there: Path, count: int) -> None:
    for name in ("x", "y", "final", *(f"staging/{number}" for number in range(count))):
        (there / name).mkdir(parents=True)
    for number in range(count):
        (there / f"staging/{number}/part").write_text("whole")
    os.listdir(here / "staging")
    for number in range(0, count, 2):  # the kernel may know the others from the listing alone
        (here / f"staging/{number}/part").stat()


@pytest.mark.parametrize("way", ["creates", "renames"])
@pytest.mark.in_ci("seen-renames", "unseen-creates")
def test_moved_directory_opens_beside_a_busy_program(here: Path, there: Path, way: str):
    stage(here, there, 10)
    with neighbour(here, way):
        for number in range(10):
            (there / f"staging/{number}").rename(there / f"final/{number}")
            assert (here / f"final/{number}/part").read_text() == "whole"


@pytest.mark.parametrize("target", ["y/{}", "staging/{}", "staging/{}-again"])
@pytest.mark.parametrize("look", ["lookup", "listing"])
@pytest.mark.in_ci("seen-*", "*-lookup-staging/{}")
def test_directory_opens_after_its_second_move(here: Path, there: Path, look: str, target: str):
    """The mount does not learn whether the kernel has followed the first one."""
    stage(here, there, 4)
    for number in range(4):
        (there / f"staging/{number}").rename(there / f"final/{number}")
        os.stat(here / f"final/{number}") if look == "lookup" else os.listdir(here / "final")
    with neighbour(here, "renames"):
        for number in range(4):
            (there / f"final/{number}").rename(there / target.format(number))
            assert (here / target.format(number) / "part").read_text() == "whole"


def test_path_through_several_moved_directories_opens(here: Path, there: Path):
    """Linux repeats an open only once, however many of its directories it has failed to move."""
    stage(here, there, 9)
    with neighbour(here, "renames"):
        for first in range(0, 9, 3):
            path = "final"
            for number in range(first, first + 3):
                (there / f"staging/{number}").rename(there / (path := f"{path}/{number}"))
            assert (here / path / "part").read_text() == "whole"


@pytest.mark.parametrize("seed", range(6, 10))
@pytest.mark.in_ci("seen-6", "untraced-7", "unseen-8")
def test_directories_open_after_random_moves(here: Path, there: Path, seed: int):
    """Without a neighbour the kernel follows a move at once. With one it mostly fails to."""
    chance = random.Random(seed)
    stage(here, there, 4)
    paths, tops = [Path(f"staging/{number}") for number in range(4)], [Path("staging"), Path("final")]
    for turn in range(4):
        with neighbour(here, "renames") if turn % 2 else nullcontext():
            for _ in range(20):
                path, lot = chance.choice(paths), chance.random()
                if lot < 0.2:
                    os.listdir(here / path.parent)
                elif lot < 0.45:
                    assert (here / path / "part").read_text() == "whole"
                else:
                    parent = chance.choice([one for one in (*tops, *paths) if not one.is_relative_to(path)])
                    if (new := parent / str(chance.randrange(4))) not in paths:
                        os.rename((mount := here if lot < 0.5 else there) / path, mount / new)
                        paths = [new / one.relative_to(path) if one.is_relative_to(path) else one for one in paths]


def test_moved_directory_opens_if_the_threads_of_the_mount_are_late(cluster: Cluster, mnt: Path, there: Path):
    here = cluster.mount("late", program=("-c", LATE_DROPS)) / mnt.name
    try:
        test_moved_directory_opens_beside_a_busy_program(here, there, "renames")
    finally:
        cluster.umount("late")


@pytest.mark.parametrize("target", ["x", "staging"])
def test_moved_directory_can_be_moved_on(mnt: Path, there: Path, target: str):
    """The rename itself holds the locks that the kernel needs to move its entry, which an open file keeps."""
    stage(mnt, there, 1)
    if not os.geteuid():
        os.chown(there / "staging/0", 1, 1)  # for the owner, the kernel reads no access control list
    with (mnt / "staging/0/part").open():
        (there / "staging/0").rename(there / "final/0")
        (mnt / "final/0").rename(mnt / target / "1")
        assert (mnt / target / "1/part").read_text() == "whole"


@pytest.fixture
def gated(cluster: Cluster, tmp_path_factory) -> Iterator[tuple[Path, Path]]:
    """A mount, and the directory of its gates."""
    gates = tmp_path_factory.mktemp("gates")
    yield cluster.mount("gated", program=("-c", GATES.format(gates))), gates
    cluster.umount("gated")


@pytest.mark.parametrize(("target", "case"), [("staging", "late drop"), ("staging", "in use"), ("x", "in use")])
def test_moved_directory_can_be_moved_on_after_a_listing(gated, mnt: Path, there: Path, target: str, case: str):
    """While another rename is under way the kernel fails to move a listed directory, and does not say so."""
    here, gates = gated[0] / mnt.name, gated[1]
    stage(here, there, 1)
    (here / "x/own").touch()
    with (here / "staging/0/part").open() if case == "in use" else nullcontext():
        (there / "staging/0").rename(there / "final/0")
        with ThreadPoolExecutor(1) as thread:
            other = thread.submit(os.rename, here / "x/own", here / "y/own")
            wait_until((gates / "rename").exists, "the other rename holds the kernel's lock")
            listed = os.listdir(here / "final")
            (gates / "rename").unlink()
            other.result()
        assert listed == ["0"]
        if case == "late drop":
            (gates / "drop").touch()
        try:
            (here / "final/0").rename(here / target / "1")
        finally:
            (gates / "drop").unlink(missing_ok=True)
        (here / target / "1").rename(here / "y/2")
        assert (here / "y/2/part").read_text() == "whole"


@pytest.mark.parametrize("target", ["final/0", "staging/1"])
def test_file_in_a_moved_directory_can_be_renamed(here: Path, there: Path, target: str):
    stage(here, there, 1)
    (there / "staging/0").rename(there / target)
    (here / target / "part").rename(here / "x/part")
    assert (there / "x/part").read_text() == "whole"


@pytest.mark.parametrize("directories", [("a", "b"), ("a/b/c", "a/b", "a")], ids=["beside", "nested"])
def test_file_can_be_renamed_between_several_moved_directories(here: Path, there: Path, directories: tuple[str, ...]):
    """Linux repeats a call only once or twice, however many of its names have moved."""
    for name in directories:
        (there / name).mkdir(parents=True, exist_ok=True)
        (there / name / "part").touch()
    for name in directories:
        (here / name / "part").stat()
    for name in directories:
        (there / name).rename(there / f"{name}2")
    source, target = ("/".join(f"{one}2" for one in name.split("/")) for name in directories[:2])
    (here / source / "part").rename(here / target / "taken")
    assert "taken" in os.listdir(there / target)


def test_file_can_be_renamed_between_several_directories_with_new_parents(here: Path, there: Path):
    stage(here, there, 3)
    for number, path in enumerate(["final/0", "final/0/a", "final/0/b"]):
        (there / f"staging/{number}").rename(there / path)
    (here / "final/0/a/part").rename(here / "final/0/b/taken")
    assert "taken" in os.listdir(there / "final/0/b")


def move_away_and_back(here: Path, there: Path, name: str) -> None:
    (there / "staging" / name).rename(there / "final" / name)
    (here / "final" / name).stat()
    (there / "final" / name).rename(there / "staging" / name)


@pytest.mark.in_ci("seen")
def test_directory_that_has_come_back_opens_after_a_rename(here: Path, there: Path):
    stage(here, there, 4)
    for name in "0123":
        move_away_and_back(here, there, name)
        (here / "staging" / name).rename(here / f"staging/new-{name}")
    with neighbour(here, "renames"):
        assert [(here / f"staging/new-{name}/part").read_text() for name in "0123"] == ["whole"] * 4


def test_file_can_be_renamed_between_directories_in_use_that_have_come_back(here: Path, there: Path):
    stage(here, there, 2)
    with (here / "staging/0/part").open(), (here / "staging/1/part").open():
        for name in "01":
            move_away_and_back(here, there, name)
        (here / "staging/0/part").rename(here / "staging/1/taken")
    assert "taken" in os.listdir(there / "staging/1")


@pytest.mark.parametrize("way", ["replaced", "removed"])
def test_open_file_shows_the_loss_of_the_name_that_another_mount_gave_it(here: Path, there: Path, way: str):
    (there / "log").touch()
    (here / "new").touch()
    with (here / "log").open() as file:
        (there / "log").rename(there / "log.1")
        assert os.fstat(file.fileno()).st_nlink == 1
        (here / "new").rename(here / "log.1") if way == "replaced" else (here / "log.1").unlink()
        assert os.fstat(file.fileno()).st_nlink == 0


def test_mount_on_a_new_directory_of_the_old_name_stays(here: Path, there: Path):
    if os.geteuid():
        pytest.skip("NOT RUN: mounting needs root")
    stage(here, there, 1)
    fd = os.open(here / "staging/0", os.O_RDONLY)  # so the kernel keeps the directory
    (there / "staging/0").rename(there / "final/0")
    (here / "staging/0").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "inner", here / "staging/0"], check=True)
    try:
        assert os.listdir(here / "final/0") == ["part"]
        assert os.path.ismount(here / "staging/0")
    finally:
        os.close(fd)
        subprocess.run(["umount", here / "staging/0"], check=True)


@pytest.mark.parametrize("names", [("staging", "final"), ("staging", "final", "staging")], ids=["once", "and back"])
def test_mount_moves_along_with_its_directory(mnt: Path, there: Path, names: tuple[str, ...]):
    if os.geteuid():
        pytest.skip("NOT RUN: mounting needs root")
    stage(mnt, there, 1)
    (mnt / "staging/0/inner").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "inner", mnt / "staging/0/inner"], check=True)
    try:
        for old, new in pairwise(names):
            (there / old / "0").rename(there / new / "0")
            (mnt / new / "0").stat()
        assert [os.path.ismount(mnt / new / "0/inner") for _ in range(2)] == [True, True]
    finally:
        subprocess.run(["umount", mnt / new / "0/inner"], check=False)


def test_mkdir_of_a_moved_directory_finds_it_beside_a_busy_program(here: Path, there: Path):
    stage(here, there, 6)
    with neighbour(here, "renames"):
        for number in range(6):
            (there / f"staging/{number}").rename(there / f"final/{number}")
            assert error_of((here / f"final/{number}").mkdir) == "EEXIST"


def calls_in(fd: int) -> dict[str, object]:
    found = os.fstat(fd)
    return {
        "stat": (stat.filemode(found.st_mode), found.st_nlink, found.st_uid),
        "statx": subprocess.check_output(["stat", "-Lc", "%A %h %w", f"/dev/fd/{fd}"], pass_fds=[fd])[:12],
        "listing": os.listdir(fd),
        "attributes": os.listxattr(fd),
        "space": os.statvfs(fd).f_namemax,
        "lookup": error_of(lambda: os.stat("f", dir_fd=fd)),
        "create": error_of(lambda: os.open("f", os.O_CREAT, dir_fd=fd)),
        "mkdir": error_of(lambda: os.mkdir("d", dir_fd=fd)),
        "symlink": error_of(lambda: os.symlink("f", "l", dir_fd=fd)),
    }


@pytest.mark.parametrize("way", ["here", "elsewhere", "replaced"])
@pytest.mark.in_ci("here", "elsewhere")
def test_removed_directory_is_as_on_linux(cluster: Cluster, mnt: Path, there: Path, tmp_path: Path, way: str):
    def removed(here: Path, there: Path) -> int:
        for name in ("d", "e"):
            (here / name).mkdir()
        fd = os.open(here / "d", os.O_RDONLY)
        os.fchmod(fd, 0o750)
        if way == "replaced":
            (there / "e").rename(there / "d")
        else:
            ((here if way == "here" else there) / "d").rmdir()
        return fd

    fd, local = removed(mnt, there), removed(tmp_path, tmp_path)
    try:
        ino, expected = os.fstat(fd).st_ino, calls_in(local)
        assert calls_in(fd) == expected
        wait_until(lambda: not cluster.has_inode(ino), "the leader has deleted the directory")
        assert calls_in(fd) == expected
    finally:
        os.close(fd)
        os.close(local)


def test_replaced_file_waits_for_a_mount_that_was_too_late_once(cluster: Cluster, mnt: Path, there: Path):
    """O_PATH stops an open after its lookup. Linux repeats one that gets ESTALE, so the second attempt must succeed."""

    def put(name: str, text: str) -> int:
        (there / "new").write_text(text)
        sync((there / "new").rename(there / name))
        return (there / name).stat().st_ino

    def open_late(text: str) -> str:
        put("latest", text)
        fd = os.open(mnt / "latest", os.O_PATH)
        try:
            put("latest", "next")
            later = put("witness", "")
            (there / "witness").unlink()
            wait_until(lambda: not cluster.has_inode(later), "the leader has deleted a file that was removed later")
            return Path(f"/proc/self/fd/{fd}").read_text()
        except OSError as error:
            return errno.errorcode[error.errno]
        finally:
            os.close(fd)

    assert open_late("first") in ("ESTALE", "first")
    assert open_late("second") == "second"
