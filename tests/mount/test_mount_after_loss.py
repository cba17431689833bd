"""After a loss, the jobs and users that lost something cannot write their markers, and others go on."""

import errno
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from harness.cluster import PATIENT, shoal
from harness.daemons import fence_mount
from harness.faults.held import Held, needs_resend
from harness.machine import cgroup
from harness.refusals import failing
from harness.users import run_as
from harness.waits import sync, wait_until
from shoalfs.base.printable import printable
from shoalfs.cli.commands import own_status
from shoalfs.cli.reports import own_mounts
from shoalfs.host import lost_changes, mountinfo

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")

ALICE, BOB = 1000, 1001
NAME = "losing"
TEXT = "data" * 10_000  # the end of a lease would commit a file that fits into its inode
SAVER = """
import os, sys
for path in sys.stdin:
    try:
        with open(path.strip(), "wb", 0) as file:
            file.write(bytes(40_000))
            if "synced" in path:
                os.fsync(file)
        if "stream" in path:
            os.write(os.open(path.strip() + ".open", os.O_WRONLY | os.O_CREAT), bytes(3 << 20))
        print(0)
    except OSError as error:
        print(error.errno)
"""


@pytest.fixture
def here(cluster, mnt, request):
    """``mnt`` on a mount whose changes stay uncommitted."""
    mnt.chmod(0o777)
    yield cluster.mount(NAME, getattr(request, "param", ""), (fence_mount.__file__,)) / mnt.name
    cluster.umount(NAME, may_have_lost=True)


def session_of(cluster):
    return next((one for one in cluster.status()["sessions"] if one["client"].endswith(NAME)), {})


def lose(cluster):
    cluster.run("session", "evict", session_of(cluster)["id"], "--state", cluster.state)
    wait_until(lambda: session_of(cluster).get("lost_changes"), "the mount reports its loss")


def save(path):
    path.write_text(TEXT)


def test_a_user_who_lost_a_file_changes_nothing_until_that_is_acknowledged(cluster, mnt, here):
    run_as(partial(save, here / "old"), ALICE)
    run_as(partial(save, here / "synced"), BOB)
    sync(here)
    run_as(partial(save, here / "part"), ALICE)
    lose(cluster)
    run_as(lambda: [save(here / f"bob{number}") for number in range(30)], BOB)  # the directory is leased again
    old, marker = here / "old", here / "_SUCCESS"
    changes = (marker.touch, marker.mkdir, old.unlink, partial(save, old), partial(os.rename, old, marker))
    for change in (*changes, partial(os.link, old, marker), lambda: os.write(os.open(old, os.O_WRONLY), b"x")):
        assert failing(run_as, change, ALICE) == errno.EIO
    assert run_as(old.read_text, ALICE) == TEXT
    assert not {"part", "_SUCCESS"} & {*os.listdir(mnt)}
    command = f"`shoal acknowledge {here.parent}`"
    assert command in shoal("status", "--state", cluster.state).stdout
    assert command in (cluster.state / f"log/{NAME}.log").read_text()
    assert run_as(lambda: os.getxattr(here, "system.shoal.acknowledge").decode(), BOB) == '[[],["user:1000"]]'
    done = shoal("acknowledge", here)
    assert f"create      {here}/part\n" in done.stdout
    assert "user:1000 may make changes again" in done.stderr
    run_as(marker.touch, ALICE)
    wait_until(lambda: "acknowledge" not in str(cluster.status()["notes"]), "status no longer names the loss")
    assert session_of(cluster)["fenced"] == []


@pytest.mark.in_ci("8-only written", "8192-read and written")
@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_WRONLY], ids=["read and written", "only written"])
@pytest.mark.parametrize("size_bytes", [8, 8_192])
def test_the_bytes_of_a_fenced_write_cannot_be_read(cluster, here, flags, size_bytes):
    """The kernel puts them into its pages first, and since Linux 7.3 it leaves them there."""
    old = here / "old"
    run_as(partial(save, old), ALICE)
    sync(here)
    run_as(partial(save, here / "part"), ALICE)
    lose(cluster)

    def write_and_read():
        for _ in range(50):
            fd = os.open(old, flags)
            assert failing(os.pwrite, fd, b"x" * size_bytes, 0) == errno.EIO
            assert flags == os.O_WRONLY or os.pread(fd, 8, 0) == b"datadata"
            os.close(fd)
            assert old.read_text() == TEXT

    run_as(write_and_read, ALICE)


def lost_of(uid, directory):
    """What that user gets by asking there: each call with its paths."""

    def ask():
        return [[one.call, *map(os.fsdecode, one.paths)] for one in lost_changes.read(str(directory)).changes]

    return run_as(ask, uid)


def test_each_user_gets_the_paths_of_their_own_losses_and_the_log_has_all(cluster, mnt, here):
    def prepare():
        (here / "run").mkdir()
        for name in ("log", "gone", "last.tmp", "config"):
            save(here / "run" / name)

    def work():
        run = here / "run"
        (run / "last.tmp").rename(run / "last")
        (run / "gone").unlink()
        (run / "new").mkdir()
        save(run / "new/part\n")
        save(run / "config")

    run_as(prepare, ALICE)
    sync(here)
    with (here / "run/log").open("ab", 0) as log:
        run_as(work, ALICE)
        run_as(partial(save, here / "secret"), BOB)
        log.write(b"a line")
        lose(cluster)
        assert failing(log.close) == errno.EIO
    own = [
        ["rename", "/run/last.tmp", "/run/last"],
        ["remove", "/run/gone"],
        ["mkdir", "/run/new"],
        ["create", "/run/new/part\n"],
        ["write", "/run/config"],
    ]
    assert lost_of(ALICE, here) == own
    assert lost_of(BOB, here) == [["create", "/secret"]]
    assert lost_of(BOB + 1, here) == lost_of(BOB, here / "run") == []
    listed = json.loads(shoal("acknowledge", here, "--list", "--json").stdout)
    assert {(row["uid"], row["path"]) for row in listed["changes"]} >= {(0, f"{here}/run/log"), (BOB, f"{here}/secret")}
    assert failing(run_as, (here / "_SUCCESS").touch, BOB) == errno.EIO
    logged = (cluster.state / f"log/{NAME}.log").read_text()
    assert all(printable(row["path"]) in logged for row in listed["changes"])
    point = str(here.parent)
    assert run_as(lambda: lost_changes.acknowledge(point, lost_changes.read(point)), BOB)
    assert (lost_of(BOB, here), lost_of(ALICE, here)) == ([], own)
    assert failing(run_as, (here / "_SUCCESS").touch, ALICE) == errno.EIO


def test_a_user_gets_no_path_in_a_directory_that_is_closed_to_them(cluster, mnt, here):
    inbox = here / "alice/inbox"
    inbox.mkdir(parents=True)
    inbox.chmod(0o777)
    sync(here)
    opened = os.open(inbox, os.O_RDONLY)
    inbox.parent.chmod(0o700)
    sync(here)
    run_as(partial(save, Path(f"/proc/self/fd/{opened}/report")), BOB)
    ino = os.fstat(opened).st_ino
    os.close(opened)
    lose(cluster)
    assert lost_of(BOB, here) == [["create", f"#{ino}/report"]]


def test_a_marker_that_was_waiting_during_the_loss_is_refused(cluster, mnt, here):
    (here / "other").mkdir()
    sync(here)
    assert not os.listdir(mnt / "other")
    assert not (here / "other/_SUCCESS").exists()
    save(here / "part")
    session, process = session_of(cluster)["id"], cluster.process_at(here.parent)
    os.kill(process.pid, signal.SIGSTOP)
    try:
        marking = subprocess.Popen(["mkdir", here / "other/_SUCCESS"])
        cluster.run("session", "evict", session, "--state", cluster.state)
    finally:
        os.kill(process.pid, signal.SIGCONT)
    marking.wait()
    wait_until(lambda: session_of(cluster).get("fenced") == ["user:0"], "the mount reports its fence")
    assert not os.listdir(mnt / "other")


def noticed(here):
    """What the mount's fence has noticed by now."""
    (question := fence_mount.question_of(here.parent)).touch()
    wait_until(lambda: not question.exists(), "the mount answers")
    return json.loads(fence_mount.answer_of(here.parent).read_text())


def start_saver(stack, prefix):
    command = [*prefix, sys.executable, "-uc", SAVER]
    return stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0))


def saves(directory, saver, name):
    saver.stdin.write(bytes(directory / name) + b"\n")
    return {0: True, errno.EIO: False}[int(saver.stdout.readline())]


def test_a_job_is_fenced_until_it_ends_and_others_of_its_user_go_on(cluster, here):
    with ExitStack() as stack:
        start, writes = partial(start_saver, stack), partial(saves, here)
        jobs = [stack.enter_context(cgroup.named(f"slurmstepd.scope/job_{os.getpid()}{one}")) for one in range(2)]
        if None in jobs:
            pytest.skip("this user may make no cgroup")
        loser, other = map(start, jobs)
        assert writes(other, "synced")
        wait_until(lambda: f"slurm:{os.getpid()}1" not in noticed(here)["at_risk"], "the other job is not at risk")
        assert writes(loser, "part")
        lose(cluster)
        assert session_of(cluster)["fenced"] == [f"slurm:{os.getpid()}0"]
        assert (writes(loser, "_SUCCESS"), writes(other, "later")) == (False, True)
        loser.communicate()
        wait_until(lambda: not session_of(cluster)["fenced"], "the fence has ended with its job")
        assert writes(start(jobs[0]), "requeued")


@pytest.mark.release
@needs_resend
def test_a_lost_stream_fences_only_its_job_and_until_that_ends(cluster, mnt):
    with Held(cluster, NAME, program=(PATIENT,)) as held, ExitStack() as stack:
        held.has_lost, writes = True, partial(saves, here := held.point / mnt.name)
        jobs = [stack.enter_context(cgroup.named(f"slurmstepd.scope/job_{os.getpid()}{one}")) for one in range(2)]
        if None in jobs:
            pytest.skip("this user may make no cgroup")
        loser, other = (start_saver(stack, job) for job in jobs)
        assert (writes(other, "earlier"), writes(loser, "stream")) == (True, True)
        held.kill()
        assert (writes(loser, "_SUCCESS"), writes(other, "later")) == (False, True)
        loser.communicate()
        wait_until(lambda: not fenced(here), "the fence has ended with its job")
        assert writes(start_saver(stack, jobs[0]), "requeued")


@needs_resend
@pytest.mark.release
def test_a_lost_stream_fences_the_user_who_has_written_it_through_a_descriptor_of_root(cluster, mnt):
    script = f"import os; os.setuid({ALICE}); os.write(1, bytes(3 << 20)); os.write(2, b'\\n'); os.read(0, 1)"
    command = [sys.executable, "-c", f"{script}; os.mkdir('_SUCCESS')"]
    mnt.chmod(0o777)
    with Held(cluster, NAME, program=(PATIENT,)) as held:
        held.has_lost, here = True, held.point / mnt.name
        fd = os.open(here / "out", os.O_WRONLY | os.O_CREAT)
        pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(command, stdout=fd, cwd=here, **pipes) as writer:
            writer.stderr.readline()
            held.kill()
            assert b"Input/output error" in writer.communicate(b"\n")[1]
        with pytest.raises(OSError, match="Input/output"):
            os.close(fd)
        assert os.listdir(mnt) == ["out"]


def fenced(directory):
    return json.loads(shoal("acknowledge", directory, "--list", "--json").stdout)["fenced"]


@pytest.mark.release
def test_a_restarted_container_goes_on_and_the_old_ones_of_its_pod_stay_fenced(cluster, here):
    def container(name):
        pod = f"pod{os.getpid():08x}-1111-2222-3333-444455556666"
        if (prefix := stack.enter_context(cgroup.named(f"kubepods/{pod}/{name}"))) is None:
            pytest.skip("this user may make no cgroup")
        return start_saver(stack, prefix)

    with ExitStack() as stack:
        writes = partial(saves, here)
        main, logger, idle = map(container, ("main", "logger", "idle"))
        assert (writes(main, "part"), writes(logger, "log")) == (True, True)
        lose(cluster)
        main.communicate()
        scans = noticed(here)["scans"]
        wait_until(lambda: noticed(here)["scans"] > scans + 2, "two whole scans have missed the main container")
        assert writes(container("restarted"), "resumed")
        assert (writes(logger, "_SUCCESS"), writes(idle, "_SUCCESS")) == (False, False)
        logger.communicate()
        wait_until(lambda: not session_of(cluster)["fenced"], "the fence has ended with the last container at risk")
        assert writes(idle, "later")
        assert session_of(cluster)["unacknowledged_changes"] >= 2


@pytest.mark.parametrize("here", ["after_loss=continue"], indirect=True)
def test_an_option_lets_programs_go_on(cluster, mnt, here):
    save(here / "part")
    lose(cluster)
    (here / "_SUCCESS").touch()
    assert os.listdir(mnt) == ["_SUCCESS"]
    assert lost_of(0, here) == [["create", "/part"]]


@needs_resend
def test_a_loss_during_a_takeover_fences_its_user_in_all_successors(cluster, mnt):
    mnt.chmod(0o777)
    with Held(cluster, NAME, program=(PATIENT,)) as held:
        here = held.point / mnt.name
        run_as(partial(save, here / "part"), ALICE)
        for meanwhile in (held.end_session, None):
            held.kill(meanwhile)
            assert failing(run_as, (here / "_SUCCESS").touch, ALICE) == errno.EIO
            run_as(partial(save, here / "other"), BOB)
            assert lost_of(ALICE, here) == [["create", "/part"]]
        cluster.umount(NAME, may_have_lost=True)


@pytest.mark.release
def test_status_tells_a_user_of_their_loss_also_while_the_cluster_is_away(cluster, here):
    def status(uid):
        def ask():
            (found,) = own_mounts.ask([mounted], [str(here)])
            return own_status.as_json(found)

        return run_as(ask, uid)

    mounted = mountinfo.mounted_at(str(here.parent), mountinfo.mounts())
    run_as(partial(save, here / "part"), ALICE)
    lose(cluster)
    assert status(BOB)["problems"] == []
    servers = [record.process.pid for record in cluster.records() if record.kind == "mds"]
    for pid in servers:
        os.kill(pid, signal.SIGSTOP)
    try:
        shown = status(ALICE)
        assert [call for call, _ in lost_of(ALICE, here.parent)] == ["create"]
    finally:
        for pid in servers:
            os.kill(pid, signal.SIGCONT)
    assert (shown["state"], shown["lost_changes"], shown["fenced"]) == ("waiting", 1, [f"user:{ALICE}"])
