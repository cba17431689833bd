"""What `shoal up` waits for."""

import subprocess
from types import SimpleNamespace

import pytest

from shoalfs.cli.commands import up
from shoalfs.host import mountpoint, processes
from shoalfs.host.mountpoint import Condition
from shoalfs.host.state_dir import RunRecord
from shoalfs.mds import messages as m
from shoalfs.mds.messages import TargetState


def operator(*states):
    targets = tuple(m.Target(n, bytes(16), f"n{n}", "unix:/x", 1, state, 1) for n, state in enumerate(states, 1))

    async def call(*_):
        return SimpleNamespace(body=m.ClusterMap(b"c" * 16, 1, (), targets, ()))

    return SimpleNamespace(leader=SimpleNamespace(call=call))


@pytest.mark.parametrize("state", [TargetState.UP, TargetState.SYNCING, TargetState.DRAINING, TargetState.OUT])
async def test_what_becomes_up_by_itself_or_never_is_not_waited_for(autojump_clock, state):
    assert await up._count_up(2, operator(TargetState.UP, state)) == 2


async def test_a_target_that_is_down_is_waited_for_and_counted_out(autojump_clock):
    assert await up._count_up(2, operator(TargetState.UP, TargetState.DOWN)) == 1
    assert await up._count_up(2, operator(TargetState.UP)) == 1


@pytest.mark.parametrize(
    ("found", "lives"), [(Condition.SHOAL, True), (Condition.SILENT, True), (Condition.FREE, False)]
)
def test_only_a_mount_that_was_taken_off_is_ended(monkeypatch, tmp_path, found, lives):
    """A mount is silent while it waits for the servers that have just started. It holds the writes of programs."""
    monkeypatch.setattr(mountpoint, "condition", lambda _: found)
    monkeypatch.setattr("shoalfs.host.unmounting.FLUSH_S", 0.0)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as mount:
        record = RunRecord("mount", "mount", processes.identity(mount.pid), "", "", "/mnt")
        directory = SimpleNamespace(records=lambda: [record], session_files=lambda point: [tmp_path / "session"])
        assert up._is_mounted(directory, "/mnt") is lives
        assert (mount.poll() is None) is lives
