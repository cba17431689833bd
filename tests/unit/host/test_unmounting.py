"""The end of a mount: what cannot be committed is logged, and reported to the command that waits."""

import threading
from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.errors import ShoalError
from shoalfs.cli import umount_helper
from shoalfs.fs.fuse import mount
from shoalfs.host import mountinfo, mountpoint, unmounting
from shoalfs.host.previous_session import locked_session_file
from shoalfs.host.state_dir import StateDir
from shoalfs.process.config import MountTable

MOUNTED = mountinfo.Mount("0:0", "/", "/mnt/gone", "fuse.shoalfs", "shoalfs:tcp:a:1")


@pytest.fixture
def state(tmp_path):
    made = StateDir(str(tmp_path / "state"))
    made.create()
    return made


async def commit_last(state, commit_all, report_all=trio.lowlevel.checkpoint):
    options = mount.MountOptions(MOUNTED.point, MountTable(), session_file_path=state.session_file(MOUNTED.point))
    await mount._commit_last(SimpleNamespace(commit_all=commit_all, report_all=report_all), options)


def unmount(state, monkeypatch) -> None:
    """The mount's process ends a moment after the kernel has unmounted."""
    session, ended = locked_session_file(state.session_file(MOUNTED.point)), threading.Event()
    process = threading.Timer(0.05, lambda: (ended.set(), session.close()))
    monkeypatch.setattr(mountpoint, "unmount", lambda point, lazy: process.start())
    try:
        unmounting.unmount(MOUNTED, state)
    finally:
        assert ended.is_set()
        process.join()


async def test_cluster_that_does_not_answer_is_a_logged_and_reported_loss(autojump_clock, state, monkeypatch, caplog):
    await commit_last(state, trio.sleep_forever)
    assert "/mnt/gone: writes are lost" in caplog.text
    with pytest.raises(ShoalError, match="unmounted, but writes are lost"):
        unmount(state, monkeypatch)
    unmount(state, monkeypatch)  # it is reported once


async def test_end_that_is_cut_short_is_a_logged_and_reported_loss(autojump_clock, state, monkeypatch, caplog):
    with trio.move_on_after(1):
        await commit_last(state, trio.sleep_forever)
    assert "writes may be lost" in caplog.text
    with pytest.raises(ShoalError, match="writes may be lost"):
        unmount(state, monkeypatch)


async def test_end_with_nothing_to_commit_does_not_wait_for_the_cluster(autojump_clock, state, monkeypatch, caplog):
    async def nothing():
        return []

    began = trio.current_time()
    await commit_last(state, nothing, trio.sleep_forever)
    assert (trio.current_time() - began < 5, caplog.text) == (True, "")
    unmount(state, monkeypatch)


@pytest.mark.parametrize("arguments", [[], ["/a", "/b"], ["/a", "-z"]])
def test_wrong_use_of_the_helper_is_exit_code_1(arguments, capsys):
    assert umount_helper.umount(arguments) == 1
    assert capsys.readouterr().err.count("\n") == 1
