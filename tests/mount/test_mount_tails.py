"""Appends that travel in their commits, on a cluster of one copy, where one metadata node is as durable as the pool."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from harness.cluster import Cluster, require_fuse
from harness.faults.held import Held, needs_resend
from harness.posix import libc
from harness.waits import wait_until

DYING = Path(__file__).parents[1] / "harness/faults/dying_mount.py"
HEAD = Random(1).randbytes(50_000)
LINES = [Random(seed).randbytes(4_096) for seed in range(100)]


@pytest.fixture
def single() -> Iterator[Cluster]:
    require_fuse()
    with Cluster("--nodes", "1", "--replicas", "1") as cluster:
        cluster.up()
        (cluster.point / "log").write_bytes(HEAD)
        yield cluster
        cluster.fsck()


def append(path: Path, lines: list[bytes]) -> None:
    with open(path, "ab", buffering=0) as file:
        for line in lines:
            file.write(line)
            os.fsync(file.fileno())


def info(cluster: Cluster, name: str = "log") -> dict:
    return json.loads(cluster.run("info", cluster.point / name, "-o", "json"))


def test_synced_appends_need_no_chunkserver_and_survive_a_kill_of_everything(single: Cluster):
    with single.unhung():
        append(single.point / "log", LINES[:1])
        single.kill("chunkserver")
        append(single.point / "log", LINES[1:10])
    single.kill("mds", "mount")
    single.up()
    with single.unhung():
        assert (single.point / "log").read_bytes() == HEAD + b"".join(LINES[:10])
        assert os.getxattr(single.point / "log", "system.shoal.where") == b"default"
        assert info(single)["places"]["metadata"] >= 9 * 4_096
        assert "inline" in single.run("info", single.point / "log")


def test_another_mount_reads_copies_and_cuts_them_while_they_are_merged(single: Cluster):
    here, there = single.point, single.mount("other")
    content = HEAD + b"".join(LINES)
    with single.unhung():
        for at in range(0, len(LINES), 20):
            append((there if at % 40 else here) / "log", LINES[at : at + 20])
            expected = HEAD + b"".join(LINES[: at + 20])
            assert (here / "log").read_bytes() == (there / "log").read_bytes() == expected
        wait_until(lambda: info(single)["extent_count"] < 60, "the tail is merged")
        with open(there / "log", "rb") as source, open(there / "copy", "wb") as copy:
            while libc.copy_file_range(source.fileno(), copy.fileno(), len(content)):
                pass
            os.fsync(copy.fileno())
        os.truncate(there / "log", len(content) - 5_000)
        assert ((here / "log").read_bytes(), (here / "copy").read_bytes()) == (content[:-5_000], content)


@pytest.mark.in_ci("reply")
@needs_resend
@pytest.mark.parametrize("moment", ["reply", "command"])
def test_under_a_holder_each_lands_once(single: Cluster, tmp_path: Path, moment: str):
    switch = tmp_path / "switch"
    switch.touch()
    with single.unhung(), Held(single, program=(DYING, switch)) as held:
        sync = os.O_DSYNC * (moment == "command")  # or the appends would send none
        with open(os.open(held.point / "log", os.O_WRONLY | os.O_APPEND | sync), "ab", buffering=0) as file:
            for line in LINES[:3]:
                switch.write_text("")
                file.write(line)
                switch.write_text(moment)
                file.write(line)
            switch.write_text("")
            os.fsync(file.fileno())  # a successor syncs all that the file has
        held.wait_serving(takeovers=3)
        assert (single.point / "log").read_bytes() == HEAD + b"".join(line * 2 for line in LINES[:3])
