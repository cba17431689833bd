"""No room for metadata: programs are told so, what removes goes on, and nothing has to be repaired afterwards."""

import errno
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.cluster import require_fuse, shoal
from harness.kept_logs import keep_logs
from harness.machine import cgroup
from harness.machine.hosts import run
from harness.machine.loops import mount_image
from harness.machine.thin_disk import require_thin_disk
from harness.mount_processes import kill_both
from harness.waits import wait_until
from shoalfs.host import mountpoint
from shoalfs.process.config import render

MIB = 1 << 20
READY_S = 60.0
BYTES = bytes(range(200)) * 300
WAITS = "is full: this node waits"


class Node:
    """A metadata node and a mount; without chunkservers there are small files only."""

    def __init__(self, root: Path, data_dir: Path) -> None:
        self.root, self.data_dir = root, data_dir
        self.point = root / "mnt"
        self.point.mkdir()
        self.config = root / "config.toml"
        self.log = root / "mds.log"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def configure(self, store_bytes_max: str) -> None:
        address = f"unix:{self.root}/mds.sock"
        mds = {"listen": address, "data_dir": str(self.data_dir), "inline_bytes": 65_000, "replicas": 1}
        mds["store_bytes_max"] = store_bytes_max
        # Each file waits for its commit: a burst would overshoot so small a limit before the store is measured again.
        mount = {"mds": [address], "names": "durable", "close": "commit"}
        self.config.write_text(render({"mds": mds, "mount": mount}))

    def start(self, *arguments: object) -> None:
        name = str(arguments[0])
        with open(self.root / f"{name}.log", "ab") as log:
            command = [sys.executable, "-m", "shoalfs", *map(str, arguments), "--config", str(self.config)]
            self._processes[name] = subprocess.Popen(command, cwd="/", stdout=log, stderr=log, start_new_session=True)

    def start_mds(self) -> None:
        self.start("mds", "run")

    def start_mount(self) -> None:
        self.start("mount", self.point)
        mountpoint.wait_answers(str(self.point), READY_S)

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    def is_running(self) -> bool:
        return self._processes["mds"].poll() is None

    def stop_mds(self) -> int:
        process = self._processes.pop("mds")
        process.terminate()
        return process.wait(READY_S)

    def status(self) -> dict[str, Any]:
        done = shoal("status", "--config", self.config, "-o", "json")
        told: dict[str, Any] = json.loads(done.stdout)
        return told

    def close(self) -> None:
        for process in reversed(self._processes.values()):
            if process.poll() is None:
                kill_both(process.pid)
            process.wait()
        if mountpoint.condition(str(self.point)) is not mountpoint.Condition.FREE:
            run("umount", "-l", self.point)


@contextmanager
def node(data_dir: Path) -> Iterator[Node]:
    require_fuse()
    began_s = time.monotonic()
    root = Path(tempfile.mkdtemp(prefix="shoal-"))
    node = Node(root, data_dir)
    try:
        yield node
    finally:
        node.close()
        keep_logs(root, root.name, began_s)
        shutil.rmtree(root)


def fill(parent: Path, most: int) -> list[Path]:
    """Make directories with a file each until there is no room. Returns the files."""
    made: list[Path] = []
    try:
        while len(made) < most:
            path = parent / f"{len(made):06d}" / "file"
            path.parent.mkdir()
            path.write_bytes(BYTES)
            made.append(path)
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
        return made
    pytest.fail(f"{most} files had room")


@pytest.mark.release
def test_full_store_refuses_and_gets_empty():
    # In memory: thousands of syncs one after the other would take minutes on a busy disk.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory, node(Path(memory)) as it:
        it.configure("64MiB")
        it.start_mds()
        it.start_mount()
        made = fill(it.point, 1_500)
        assert len(made) * len(BYTES) > 50 * MIB
        told = it.status()
        assert told["metadata"]["is_full"]
        assert any("the metadata store is full" in reason for reason in told["reasons"])
        for path in made[:100]:
            path.unlink()
        wait_until(lambda: not it.status()["metadata"]["is_full"], "there is room again")
        (it.point / "another").mkdir()
        fill(it.point / "another", 1_500)

        it.configure("128MiB")
        assert it.stop_mds() == 0
        it.start_mds()
        (it.point / "larger").mkdir()
        assert all(path.read_bytes() == BYTES for path in made[100::20])


@pytest.mark.release
def test_df_and_status_see_the_limits_coming():
    with (
        cgroup.made("memory") as group,
        tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
        node(Path(memory)) as it,
    ):
        it.configure("64MiB")
        it.start_mds()
        it.start_mount()
        for number in range(450):
            (it.point / str(number)).write_bytes(BYTES)
        wait_until(lambda: it.status()["metadata"]["used_bytes"] > 450 * len(BYTES), "the store has the files")
        found, told = os.statvfs(it.point), it.status()
        filled = told["metadata"]["used_bytes"] / (0.9 * 64 * MIB)
        assert 1 - found.f_ffree / found.f_files == pytest.approx(filled, abs=0.1)
        assert "of memory" not in str(told["notes"])
        if group is not None:  # pages that the node has already stay with its former cgroup
            group.limit(limit := 32 * MIB)
            with group.visited_by([it.pid("mds")]):
                told = it.status()
            assert told["metadata_nodes"][0]["memory_bytes"] == limit
            (note,) = (note for note in told["notes"] if "of its 32.0 MiB of memory" in note)
            assert "trusted.shoal.inline_bytes" in note


@pytest.fixture
def small_disk() -> Iterator[Path]:
    require_thin_disk()
    top = Path(tempfile.mkdtemp(prefix="small-disk-", dir="/var/tmp"))
    image, disk = top / "image", top / "disk"
    disk.mkdir()
    with open(image, "wb") as file:
        file.truncate(400 * MIB)
    run("mkfs.ext4", "-q", "-m", "0", image)
    mount_image(image, disk)
    try:
        yield disk
    finally:
        run("umount", disk)
        shutil.rmtree(top)


def take_all(path: Path) -> None:
    """Leave no byte free on the disk."""
    with open(path, "wb", buffering=0) as file:
        for size_bytes in (MIB, 4096):
            try:
                while True:
                    file.write(bytes(size_bytes))
            except OSError as error:
                assert error.errno == errno.ENOSPC
        os.fsync(file.fileno())


@pytest.mark.release
def test_node_waits_for_room_on_its_disk(small_disk: Path):
    filler = small_disk / "filler"
    with node(small_disk / "mds") as it:
        it.configure("1GiB")
        it.start_mds()
        it.start_mount()
        (it.point / "before").write_bytes(BYTES)
        run("sync", "--file-system", small_disk)
        take_all(filler)
        making = subprocess.Popen(["sh", "-c", f"while :; do mkdir {it.point}/d$((i += 1)); done 2>/dev/null"])
        try:
            wait_until(lambda: WAITS in it.log.read_text(), "the node says what is the matter", 180)
            assert it.is_running()
            assert "Traceback" not in it.log.read_text()

            it.stop_mds()
            it.log.write_text("")
            it.start_mds()  # as whatever supervises it would
            wait_until(lambda: WAITS in it.log.read_text(), "so it does at a start", 90)
            assert it.is_running()

            filler.unlink()
            wait_until(lambda: "has free space again" in it.log.read_text(), "it begins again", 60)
            assert (it.point / "before").read_bytes() == BYTES
            (it.point / "after").mkdir()
        finally:
            making.kill()
            making.wait()
