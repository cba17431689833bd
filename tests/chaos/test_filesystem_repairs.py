"""The manual's steps after a failure, in a cluster with two filesystems."""

import contextlib
import errno
import fcntl
import os
import struct

import pytest

from chaos.test_filesystems import errno_of, store
from harness.cluster import require_fuse
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import boot, eventually

pytestmark = pytest.mark.long

NAMES = ("main", "kv")
DATA = bytes(range(256)) * 4096
_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, 2  # EXT4_IOC_SHUTDOWN: from then on each call gives EIO
_NEW_DISK = "truncate -s 128M /srv/{0}.img && mkfs.ext4 -q /srv/{0}.img && mount -o loop /srv/{0}.img /srv/disk1"


@pytest.fixture
def machines():
    """``a`` has `main` and both disks; `kv` has its only metadata node on ``b``. Each has a file of two copies."""
    require_hosts()
    require_fuse()
    with contextlib.closing(Hosts(2, disk_mib=768)) as hosts, contextlib.ExitStack() as stack:
        a, b = found = boot(hosts, "a", "b")
        stack.callback(lambda: print(*(machine.logs() for machine in found), sep="\n"))
        a.run(f"{_NEW_DISK.format('old')} && mkdir /srv/disk2 && mount -t tmpfs -o size=128m disk /srv/disk2")
        a.run("shoal cluster init --disk /srv/disk1 --disk /srv/disk2 --replicas 2")
        b.run(a.run("shoal cluster token create metadata") + " --spare")
        a.run("shoal filesystem create kv --on b --share 40")
        for name in NAMES:
            a.run(f"shoal mount -d --mkdir --wait 120 shoal/{name}: /mnt/{name}")
            store(a, f"/mnt/{name}/file", DATA)
        yield found


@pytest.mark.release
def test_new_disk_takes_the_place_of_a_failed_one(machines):
    a, _ = machines
    disk = os.open(a.path("/srv/disk1"), os.O_RDONLY)
    fcntl.ioctl(disk, _SHUTDOWN, struct.pack("I", _WITHOUT_FLUSH))
    os.close(disk)

    def failed() -> list[int]:
        store(a, f"/mnt/main/{os.urandom(8).hex()}", DATA[:200_000])
        return [row["id"] for row in a.json("shoal target list --filesystem main") if row["failed"]]

    eventually(failed, "a write has met the failure")
    (number,) = failed()
    a.run(f"umount -l /srv/disk1 && {_NEW_DISK.format('new')} && install -d -m 700 /srv/disk1/shoal")
    a.run(f"shoal target replace {number} /srv/disk1/shoal")
    for name in NAMES:
        rows = a.json(f"shoal target list --filesystem {name}")
        assert [row["failed"] for row in rows] == ["", ""], name
    a.run("shoal status --wait --timeout 2min")
    a.run("shoal fsck --deep")
    eventually(lambda: not a.run("losetup -j /srv/old.img"), "nothing has the old disk open")


@pytest.mark.release
def test_restores_and_removal_leave_nothing_waiting(machines):
    a, b = machines
    a.run("shoal dump /srv/dump")

    # main, by "Restoring" of backup.md
    a.run("shoal cluster stop --force")
    a.run("shoal cluster restore /srv/dump")
    a.run("shoal status --wait --timeout 2min --filesystem kv")
    a.run("shoal gc release")
    store(a, "/mnt/kv/later", DATA)
    a.run("shoal dump /srv/dump")

    # kv, by filesystems.md
    a.refuses("shoal cluster restore /srv/dump@kv --filesystem kv", "cluster stop --force --filesystem kv` there")
    b.crash()
    for line in ("cluster remove b", "filesystem set kv --on a"):
        a.refuses(f"shoal {line}", "run `shoal cluster restore FILE --filesystem kv` on another metadata machine")
    a.run("shoal cluster restore /srv/dump@kv --filesystem kv")
    a.run("shoal gc release --filesystem kv")
    a.run("shoal status --wait --timeout 2min")
    a.run("shoal fsck --deep")
    a.run("shoal cluster remove b")
    eventually(lambda: a.attempt("timeout 20 touch /mnt/kv/new").returncode == 0, "the mount has found the new node")
    assert a.path("/mnt/kv/later").read_bytes() == DATA

    a.run("shoal filesystem remove kv --yes")
    eventually(lambda: "not connected" in a.attempt("timeout 20 mkdir /mnt/kv/$$").stderr, "its mount fails")
    assert errno_of(a, "/mnt/kv") == errno.ENOTCONN
    a.attempt("shoal umount /mnt/kv")
    assert "/mnt/kv" not in a.run("cat /proc/mounts")
    assert a.path("/mnt/main/file").read_bytes() == DATA
