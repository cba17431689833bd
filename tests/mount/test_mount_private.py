"""What servers and tools write is for their owner alone, also where the umask forbids nothing."""

import os
import socket
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.users import run_as


@pytest.fixture
def no_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


def open_to_others(top: Path) -> dict[str, str]:
    paths = [top, *top.rglob("*")]
    assert len(paths) > 20, "servers have written"
    modes = {}
    for path in paths:
        with suppress(FileNotFoundError):  # a server has renamed or removed it since
            modes[str(path.relative_to(top))] = path.lstat().st_mode
    return {name: stat.filemode(mode) for name, mode in modes.items() if mode & 0o077}


def test_state_logs_data_sockets_and_dumps_are_private(fresh: Cluster, no_umask: None, tmp_path: Path):
    fresh.state = fresh.root / "made" / "state"
    fresh.point = fresh.root / "for others" / "mnt"
    fresh.up()
    (fresh.point / "f").write_bytes(b"x" * 3_000_000)
    fresh.run("dump", tmp_path / "dump", "--state", fresh.state)
    assert open_to_others(fresh.state) == {}
    assert stat.S_IMODE((fresh.root / "made").stat().st_mode) == 0o700
    assert stat.S_IMODE((tmp_path / "dump").stat().st_mode) == 0o600
    assert stat.S_IMODE((fresh.root / "for others").stat().st_mode) == 0o777, (
        "who makes a mount point for others decides"
    )
    fresh.down()
    assert open_to_others(fresh.state) == {}


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")
def test_other_user_gets_df_and_attributes_but_no_server_answers(cluster: Cluster, mnt: Path):
    (mnt / "f").touch()
    os.setxattr(mnt / "f", "user.kind", b"x")
    assert run_as(lambda: os.statvfs(mnt).f_blocks) > 0
    assert run_as(lambda: os.getxattr(mnt / "f", "user.kind").decode()) == "x"
    assert "map epoch" in shoal("status", "--state", cluster.state).stdout, "whoever ran up is an operator"
    (address,) = [record.address for record in cluster.records() if record.kind == "mds"]

    def connect() -> None:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(address.removeprefix("unix:"))

    connect()
    with pytest.raises(PermissionError):
        run_as(connect)
