"""One cursor follows the change log while leaders and mounts are killed. Replaying it gives the tree that is there,
and so does copying the files that arrive."""

import contextlib
import itertools
import os
import random
import stat
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import require_fuse
from harness.commands import start_server
from harness.daemons.mds_group import SERVES_S, metadata_group
from harness.machine.hosts import require_hosts, run
from harness.mount_processes import kill_both
from harness.users import run_as
from harness.waits import wait_until
from harness.workloads.replay import replay
from shoalfs.host import mountpoint

USER = 41_000
TOOLS = (  # each brings the tree $1 to $2, perhaps by way of $3
    'cp -a "$1" "$2"',
    'mkdir "$2" && tar -C "$1" -c . | tar -C "$2" -x',
    'cp -r "$1" "$3" && mv "$3" "$2"',
    'cp -r "$1" "$2.tmp" && mv "$2.tmp" "$2"',
    'cp -r "$1" "$3" && cp -al "$3" "$2"',
    'umask 077 && cp -r "$1" "$2" && chmod -R a+rX "$2"',
)


@contextlib.contextmanager
def mounted(group, point):
    """The mount is killed at the end."""
    point.mkdir(exist_ok=True)
    client = group.hosts.client
    command = [sys.executable, "-m", "shoalfs", "mount", point, "--config", group.config("mount")]
    process = start_server(command, point.with_suffix(".log"), namespaces=[f"/run/netns/{client.netns}"])
    try:
        mountpoint.wait_answers(str(point), SERVES_S)
        yield process
    finally:
        if process.poll() is None:
            kill_both(process.pid)
        process.wait(SERVES_S)
        run("umount", "-l", point)


def churn(top):
    """Until the mount is gone."""
    with contextlib.suppress(OSError), open(f"{top}.log", "ab", buffering=0) as log:
        top.mkdir()
        for number in itertools.count():
            (made := top / "new").mkdir()
            for name in range(12):
                (made / str(name)).write_bytes(bytes(name))
            os.link(made / "1", made / "linked")
            (made / "1").write_bytes(b"written again")
            (made / "2").replace(made / "3")
            (made / "4").unlink()
            (made / "5").chmod(0o600)
            made.rename(top / str(number))
            log.write(b"x")
            time.sleep(0.05)


def tree_of(top):
    found = {str(path): path.lstat() for path in top.rglob("*")}
    return {path: (one.st_ino, one.st_mode, one.st_size * stat.S_ISREG(one.st_mode)) for path, one in found.items()}


@pytest.mark.release
def test_replay_gives_the_tree_after_killed_leaders_and_mounts():
    require_fuse()
    require_hosts()
    tree, cursors = {}, [None]

    def follow():
        for one in shoalfs.changes(reader, cursors[-1]):
            replay(tree, one.kind, one.path, one.new_path, (one.ino, one.mode, one.size_bytes))
            cursors.append(one.cursor)
        return tree

    def wait_for_more():
        wanted = len(follow()) + 100
        wait_until(lambda: len(follow()) > wanted, "more changes", SERVES_S)

    with metadata_group() as group, mounted(group, reader := group.root / "reader"):
        assert group.shoal("change-log", "on").returncode == 0
        for name in "ab":
            with mounted(group, writer := group.root / "writer") as process:
                (thread := threading.Thread(target=churn, args=(writer / name,), daemon=True)).start()
                wait_for_more()
                group.kill(leader := group.leader())
                wait_for_more()
                group.start(leader)
                kill_both(process.pid)
                thread.join()
        with mounted(group, writer):  # which ends the session of the killed one
            wait_until(lambda: follow() == tree_of(reader), "the replay equals the tree", SERVES_S)
        assert cursors[1:] == sorted(set(cursors[1:]))
        group.stop_equal()
        group.check_stores_equal()


def copy_arrived(top, cursor):
    copied, found = {}, shoalfs.arrivals(top, cursor)
    for file in found:
        with contextlib.suppress(FileNotFoundError):
            copied[file.path] = Path(file.path).read_text()
    return copied, found.cursor


def test_follower_gets_each_file_whole_from_any_tool_across_a_failover(tmp_path):
    require_fuse()
    require_hosts()
    chance, copy, cursors = random.Random(1), {}, []
    contents = {str(number): chance.randbytes(chance.randrange(4_500)).hex() for number in range(12)}
    for name, data in contents.items():
        (directory := tmp_path.joinpath("source", *chance.choices("ab", k=2))).mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(data)

    def follow():
        copied, cursor = run_as(partial(copy_arrived, reader / "in", cursors[-1]), USER, USER)
        assert all(data == contents[os.path.basename(path)] for path, data in copied.items())
        copy.update({path: data for path, data in copied.items() if ".tmp/" not in path})
        cursors.append(cursor)
        return copy

    with (
        metadata_group() as group,
        mounted(group, reader := group.root / "reader"),
        mounted(group, writer := group.root / "writer"),
    ):
        group.root.chmod(0o755)
        assert group.shoal("change-log", "on").returncode == 0
        (writer / "in").mkdir()
        cursors.append(shoalfs.arrivals(reader / "in").cursor)
        for number, tool in enumerate(chance.sample(TOOLS, len(TOOLS))):
            places = tmp_path / "source", writer / f"in/{number}", writer / str(number)
            running = subprocess.Popen(["sh", "-c", tool, "sh", *places])
            if number == len(TOOLS) // 2:
                group.kill(group.leader())
            for _ in range(3):
                follow()
            assert running.wait(4 * SERVES_S) == 0
        wait_until(lambda: len(follow()) == len(TOOLS) * len(contents), "all trees have arrived", SERVES_S)
        assert copy == {str(path): path.read_text() for path in (reader / "in").rglob("*") if path.is_file()}
