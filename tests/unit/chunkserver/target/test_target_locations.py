"""A target that should be there and is not: the server reports it, searches for it, and makes nothing in its place."""

import os
import shutil
import subprocess
from types import SimpleNamespace

import pytest
import trio

from chunkserver_support import CLUSTER
from harness.in_process.one_chunkserver import MIB
from shoalfs.base.errors import UserError
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.target_dir import TargetDirectory, target_in
from shoalfs.chunkserver.target import mount_tables, target_manager
from shoalfs.chunkserver.target.target_locations import TargetLocations, TargetMissing
from shoalfs.chunkserver.target.target_manager import TargetOptions
from unit.chunkserver.target.test_target_manager import growing

MOUNTINFO = """22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/root rw
30 22 8:1 / /mnt/disk1 rw,relatime shared:9 - xfs /dev/sda1 rw
31 22 8:17 / /mnt/a\\040disk rw,relatime - xfs /dev/sdb1 rw
"""
FSTAB = """# <file system> <mount point> <type> <options> <dump> <pass>
UUID=1 / ext4 defaults 0 1
UUID=2 /mnt/disk1/ xfs defaults 0 2
  # UUID=3 /mnt/old xfs defaults 0 2
/dev/sdc1 /mnt/disk2 xfs defaults
UUID=4 none swap sw 0 0

"""


def test_mount_points_are_read_from_tables():
    assert mount_tables.columns(MOUNTINFO, 4, 2) == {"/": "254:0", "/mnt/disk1": "8:1", "/mnt/a disk": "8:17"}
    assert set(mount_tables.columns(FSTAB, 1, 0)) == {"/", "/mnt/disk1", "/mnt/disk2"}


def test_a_directory_lies_below_the_nearest_mount_point():
    points = mount_tables.columns(MOUNTINFO, 4, 2)
    assert mount_tables.holder("/mnt/disk1", points) == "/mnt/disk1"
    assert mount_tables.holder("/mnt/disk1/shoal/a", points) == "/mnt/disk1"
    assert mount_tables.holder("/mnt/disk10/shoal", points) == "/"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """``mounted``: the device of each mount point; ``wanted``: the mount points of fstab."""
    found = SimpleNamespace(mounted={"/": "1:1"}, wanted={"/"})
    monkeypatch.setattr(mount_tables, "mounted", lambda: found.mounted)
    monkeypatch.setattr(mount_tables, "wanted", lambda: found.wanted)
    return found


class Memory:
    def __init__(self, tmp_path) -> None:
        self.root = tmp_path
        self.places = self.start()

    def start(self) -> TargetLocations:
        self.places = TargetLocations(RealDisk(), str(self.root / "file"), "node1")
        return self.places

    def target(self, path) -> None:
        TargetDirectory(RealDisk(), str(path), cluster_id=CLUSTER, fresh_uuid=os.urandom(16)).close()
        made = target_in(RealDisk(), str(path))
        assert made is not None
        self.places.check(str(path))
        self.places.note(str(path), os.path.realpath(path), bytes.fromhex(made.uuid))


@pytest.fixture
def memory(tmp_path):
    return Memory(tmp_path)


@pytest.mark.parametrize("below", ["", "shoal"])
def test_unmounted_disk_is_missed_also_on_request(memory, machine, tmp_path, below):
    point = tmp_path / "disk"
    path = point / below
    machine.mounted = {"/": "1:1", str(point): "8:1"}
    memory.target(path)
    shutil.rmtree(point)  # as if it was unmounted
    point.mkdir()
    machine.mounted = {"/": "1:1"}
    for places in (memory.places, memory.start()):
        for on_request in (False, True):
            with pytest.raises(TargetMissing, match=f"nothing is mounted at {point}: mount its disk"):
                places.check(str(path), on_request=on_request)


@pytest.mark.parametrize("below", ["", "shoal"])
def test_another_disk_becomes_a_target_on_request_only(memory, machine, tmp_path, below):
    """It may be what lies below the right one, in a container where the mount point is always mounted."""
    point = tmp_path / "disk"
    path = point / below
    machine.mounted = {"/": "1:1", str(point): "8:1"}
    memory.target(path)
    shutil.rmtree(point)
    point.mkdir()
    machine.mounted = {"/": "1:1", str(point): "1:1"}
    with pytest.raises(TargetMissing, match=f"`shoal target add node1 {path}`"):
        memory.start().check(str(path))
    memory.places.check(str(path), on_request=True)


def test_unmounted_mount_point_of_fstab_is_not_used(memory, machine, tmp_path):
    machine.wanted = {"/", str(tmp_path / "disk")}
    (tmp_path / "disk").mkdir()
    with pytest.raises(TargetMissing, match="nothing is mounted"):
        memory.places.check(str(tmp_path / "disk" / "shoal"))
    memory.places.check(str(tmp_path / "other"))
    machine.mounted = {"/": "1:1", str(tmp_path / "disk"): "8:1"}
    memory.places.check(str(tmp_path / "disk" / "shoal"))


def test_emptied_directory_is_missed_and_removed_one_made_again(memory, machine, tmp_path):
    path = tmp_path / "t"
    memory.target(path)
    shutil.rmtree(path)
    memory.start().check(str(path))
    path.mkdir()
    with pytest.raises(TargetMissing, match="is its disk mounted"):
        memory.places.check(str(path))
    memory.places.check(str(path), on_request=True)
    memory.places.forget(str(path))
    memory.start().check(str(path))


def test_damaged_memory_is_refused_and_unwritable_one_is_not(tmp_path, machine, caplog):
    (tmp_path / "file").write_text("{")
    with pytest.raises(UserError, match="remove the file"):
        TargetLocations(RealDisk(), str(tmp_path / "file"), "node1")
    places = TargetLocations(RealDisk(), str(tmp_path / "file2"), "node1")
    (tmp_path / "file2.new").mkdir()
    places.note("/t", "/t", bytes(16))
    assert "may be taken for a new one" in caplog.text
    assert places.uuid("/t") == bytes(16)


# --- a server -------------------------------------------------------------------------------------------------------


def only_root():
    if os.geteuid() != 0:
        pytest.skip("NOT RUN: root is needed to mount")


@pytest.fixture
def disk(tmp_path):
    """A filesystem in memory, and its mount point; it can be mounted again, as it was."""
    only_root()
    store, point = tmp_path / "store", tmp_path / "disk"
    store.mkdir()
    point.mkdir()

    class Disk:
        path = point

        def mount(self) -> None:
            subprocess.run(["mount", "--bind", store, point], check=True)

        def unmount(self) -> None:
            subprocess.run(["umount", point], check=True)

    made = Disk()
    made.mount()
    yield made
    if str(point) in mount_tables.mounted():
        made.unmount()


def told(cluster, target: int) -> bool:
    """The metadata service has heard that the target is missing."""
    reports = [report for beat in cluster.mds.heartbeats for report in beat.targets if report.target == target]
    return any("nothing is mounted" in report.failed for report in reports)


async def wait_for(condition) -> None:
    with trio.fail_after(20):
        while not condition():
            await trio.sleep(0.02)


@pytest.mark.long
async def test_unmounted_disk_is_named_and_served_once_mounted(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(target_manager, "_SEARCH_S", 0.05)
    async with growing(tmp_path) as cluster:
        await cluster.stop_server()
        both = (*cluster.options().targets, TargetOptions(str(disk.path)))
        await cluster.start_server(targets=both)
        await wait_for(lambda: len(cluster.mds.targets) == 2)
        await cluster.mds.wait_beats(1)
        await cluster.put(2, 1, b"x" * 100_000, durable=True)
        await cluster.stop_server()
        disk.unmount()
        await cluster.start_server(targets=both)
        assert f"nothing is mounted at {disk.path}" in (await cluster.served())[str(disk.path)]
        await cluster.mds.wait_beats(1)
        await cluster.put(1, 7, b"y" * 5000)
        assert not any(disk.path.iterdir())
        await wait_for(lambda: told(cluster, 2))
        disk.mount()
        await wait_for(lambda: cluster.mds.target(2).epoch == 2)
        await cluster.mds.wait_beats(1)
        assert await cluster.get(2, 1, b"x" * 100_000) == b"x" * 100_000
        assert len(cluster.mds.targets) == 2
        await cluster.stop_server()


async def test_server_without_any_disk_waits_for_them(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(target_manager, "_SEARCH_S", 0.05)
    async with growing(tmp_path) as cluster:
        await cluster.stop_server()
        both = tuple(TargetOptions(str(disk.path / name)) for name in "xy")
        await cluster.start_server(targets=both)
        await wait_for(lambda: len(cluster.mds.targets) == 3)
        await cluster.stop_server()
        disk.unmount()
        await cluster.start_server(targets=both)
        await cluster.stop_server()  # which does not wait for disks that are searched for
        await cluster.start_server(targets=both)
        disk.mount()
        await wait_for(lambda: cluster.mds.target(2).epoch == cluster.mds.target(3).epoch == 2)
        await cluster.stop_server()


async def test_target_that_is_gone_for_good_is_replaced_on_request(tmp_path):
    async with growing(tmp_path) as cluster:
        await cluster.stop_server()
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "a").mkdir()
        await cluster.start_server()
        assert f"`shoal target add node1 {tmp_path}/a`" in (await cluster.served())[str(tmp_path / "a")]
        assert (await cluster.add(f"{tmp_path}/a/", size=None)).target == 2
        assert await cluster.served() == {str(tmp_path / "a"): ""}
        assert cluster.mds.target(2).capacity_bytes == 16 * MIB, "as the configuration says"
        assert cluster.written_down == [], "the configuration has it"
        await cluster.stop_server()
        await cluster.start_server()
        assert await cluster.served() == {str(tmp_path / "a"): ""}
