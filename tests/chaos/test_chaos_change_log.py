"""One cursor follows the change log while leaders and mounts are killed. Replaying it gives the tree that is there."""

import contextlib
import itertools
import os
import stat
import sys
import threading
import time

import shoalfs
from harness.cluster import require_fuse, wait_until
from harness.commands import start_server
from harness.daemons.mds_group import SERVES_S, metadata_group
from harness.machine.hosts import require_hosts, run
from harness.workloads.replay import replay
from shoalfs.host import mountpoint


@contextlib.contextmanager
def mounted(group, point):
    """The mount is killed at the end."""
    point.mkdir(exist_ok=True)
    client = group.hosts.client
    command = [sys.executable, "-m", "shoalfs", "mount", point, "--config", group.root / f"{client.name}.toml"]
    process = start_server(command, point.with_suffix(".log"), namespaces=[f"/run/netns/{client.netns}"])
    try:
        mountpoint.wait_answers(str(point), SERVES_S)
        yield process
    finally:
        process.kill()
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
        assert group.command("change-log", "on").returncode == 0
        for name in "ab":
            with mounted(group, writer := group.root / "writer") as process:
                (thread := threading.Thread(target=churn, args=(writer / name,), daemon=True)).start()
                wait_for_more()
                group.kill(leader := group.leader())
                wait_for_more()
                group.start(leader)
                process.kill()
                thread.join()
        with mounted(group, writer):  # which ends the session of the killed one
            wait_until(lambda: follow() == tree_of(reader), "the replay equals the tree", SERVES_S)
        assert cursors[1:] == sorted(set(cursors[1:]))
        group.stop_equal()
        group.check_stores_equal()
