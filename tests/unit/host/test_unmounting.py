"""The end of a mount: what cannot be committed is logged, and reported to the command that waits."""

import itertools
import os
import threading
from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.errors import ShoalError
from shoalfs.cli import umount_helper
from shoalfs.fs.fuse.loss_report import LossReport
from shoalfs.host import commit_check, mountinfo, mountpoint, unmounting
from shoalfs.host.mount_attributes import Uncommitted
from shoalfs.host.previous_session import locked_session_file, session_file
from shoalfs.host.state_dir import StateDir

MOUNTED = mountinfo.Mount("0:0", "/", "/mnt/gone", "fuse.shoalfs", "shoalfs:tcp:a:1")


@pytest.fixture
def state(tmp_path):
    made = StateDir(str(tmp_path / "state"))
    made.create()
    return made


async def commit_last(state, commit_all, backlog=lambda: (1,)) -> LossReport:
    report = LossReport(MOUNTED.point, state.session_file(MOUNTED.point))
    pending = SimpleNamespace(counts=SimpleNamespace(lost=0))
    await report.commit_last(SimpleNamespace(commit_all=commit_all, backlog=backlog, pending=pending))
    return report


def unmount(state, monkeypatch) -> str:
    """The mount's process ends a moment after the kernel has unmounted."""
    session, ended = locked_session_file(state.session_file(MOUNTED.point)), threading.Event()
    process = threading.Timer(0.05, lambda: (ended.set(), session.close()))
    monkeypatch.setattr(mountpoint, "unmount", lambda point, lazy: process.start())
    try:
        return unmounting.unmount(MOUNTED, state)
    finally:
        assert ended.is_set()
        process.join()


async def test_cluster_that_does_not_answer_is_a_logged_and_reported_loss(autojump_clock, state, monkeypatch, caplog):
    report = await commit_last(state, trio.sleep_forever)
    assert "/mnt/gone: writes are lost" in caplog.text
    with pytest.raises(ShoalError, match="writes are lost"):
        report.raise_if_failed()
    assert "unmounted, but writes are lost" in unmount(state, monkeypatch)
    assert not unmount(state, monkeypatch)  # it is reported once


async def test_end_that_is_cut_short_is_a_logged_and_reported_loss(autojump_clock, state, monkeypatch, caplog):
    with trio.move_on_after(1):
        await commit_last(state, trio.sleep_forever)
    assert "writes may be lost" in caplog.text
    assert "writes may be lost" in unmount(state, monkeypatch)


async def test_end_with_nothing_to_commit_does_not_wait_for_the_cluster(autojump_clock, state, monkeypatch, caplog):
    async def nothing():
        return []

    began = trio.current_time()
    (await commit_last(state, nothing)).raise_if_failed()
    assert (trio.current_time() - began < 5, caplog.text) == (True, "")
    assert not unmount(state, monkeypatch)


async def test_slow_commit_goes_on_and_shows_progress(autojump_clock, state):
    session, left = state.session_file(MOUNTED.point), [10]

    async def slowly():
        while left[0]:
            os.utime(f"{session}.lost", (0, 0))
            left[0] -= 1
            await trio.sleep(50)
            assert unmounting.is_committing(session)
        return []

    await commit_last(state, slowly, backlog=lambda: (0, *left))
    assert (left, unmounting.take_loss(session)) == ([0], "")


async def test_retries_are_no_progress(autojump_clock, state, caplog):
    with trio.fail_after(unmounting.FLUSH_S):
        await commit_last(state, trio.sleep_forever, backlog=itertools.cycle([(2,), (1,)]).__next__)
    assert "writes are lost" in caplog.text


def test_command_waits_until_progress_stops(state, monkeypatch):
    path, waits = state.session_file(MOUNTED.point), []

    def time_out(fd, timeout_s):
        waits.append(timeout_s)
        unmounting.note_loss(path, "writes may be lost")
        if len(waits) == 3:
            os.utime(f"{path}.lost", (0, 0))
        return False

    monkeypatch.setattr(mountpoint, "unmount", lambda point, lazy: None)
    monkeypatch.setattr(unmounting.system, "lock_within", time_out)
    with session_file(path), pytest.raises(ShoalError, match="neither ended nor committed anything"):
        unmounting.unmount(MOUNTED, state)
    assert len(waits) == 3


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([Uncommitted(waits=("a leader",))], ""),
        ([Uncommitted(count) for count in range(9, -1, -1)], ""),
        ([*(Uncommitted(1, 5, progress) for progress in range(9)), Uncommitted()], ""),
        ([Uncommitted(1, 5, progress, has_writers=True) for progress in range(2)], ""),
        ([Uncommitted(0, 5, has_writers=True)], "5 written bytes are not committed"),
        (
            [Uncommitted(2, waits=("a leader",))],
            "2 changes are not committed, because the mount is waiting for a leader",
        ),
    ],
    ids=["clean", "slow names", "slow bytes", "in use", "stuck bytes", "stuck names"],
)
def test_check_objects_only_when_nothing_progresses(monkeypatch, answers, expected):
    left = itertools.chain(answers, itertools.repeat(answers[-1]))
    monkeypatch.setattr(commit_check, "_ask", lambda point: next(left))
    monkeypatch.setattr(commit_check, "time", SimpleNamespace(monotonic=itertools.count().__next__, sleep=bool))
    assert commit_check.obstacle(MOUNTED, 3) == expected


@pytest.mark.parametrize("arguments", [[], ["/a", "/b"], ["/a", "-z"]])
def test_wrong_use_of_the_helper_is_exit_code_1(arguments, capsys):
    assert umount_helper.umount(arguments) == 1
    assert capsys.readouterr().err.count("\n") == 1
