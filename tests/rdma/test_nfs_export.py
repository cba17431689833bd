"""A mount that Linux's NFS server exports as docs/operations/nfs.md says. Nothing here goes over verbs; the guest has
nfsd, and a network and settings of its own."""

import fcntl
import os
import random
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from harness.machine.guest_cluster import GATEWAY_OPTIONS, WAIT_S, eventually, needs_debians_kernel
from shoalfs.base.limits import KIB
from shoalfs.host import nfs_exports

MANUAL = Path(__file__).parents[2] / "docs/operations/nfs.md"

pytestmark = [needs_debians_kernel, pytest.mark.release]


def run(*command):
    subprocess.run(command, check=True, timeout=WAIT_S)


def documented(pattern: str) -> str:
    return re.search(pattern, MANUAL.read_text())[1]


@contextmanager
def nfs_mount(exported: Path, point: Path):
    """Export a directory, and mount it at ``point`` with the client's usual caches."""
    point.mkdir()
    shutil.rmtree("/var/lib/nfs", ignore_errors=True)  # the guest's view of the host's
    os.makedirs("/var/lib/nfs/v4recovery")
    Path("/var/lib/nfs/etab").touch()
    run("modprobe", "-a", "nfsd", "nfsv4")
    with ExitStack() as stack:
        run("mount", "-t", "nfsd", "nfsd", "/proc/fs/nfsd")
        stack.callback(run, "umount", "-l", "/proc/fs/nfsd")
        # The guest's root is an overlay, which cannot be the root of the server.
        run("exportfs", "-i", "-o", "ro,fsid=root,no_root_squash,no_subtree_check", f"127.0.0.1:{exported.parent}")
        run("exportfs", "-i", "-o", documented(r"/24\((\S+)\)") + ",no_root_squash", f"127.0.0.1:{exported}")
        stack.callback(run, "exportfs", "-ua")
        mountd = stack.enter_context(subprocess.Popen(["rpc.mountd", "--foreground", "-N", "2", "-N", "3"]))
        stack.callback(mountd.kill)
        run("rpc.nfsd", "-N", "3", "--grace-time", "10", "4")
        stack.callback(run, "rpc.nfsd", "0")
        Path("/proc/fs/nfsd/v4_end_grace").write_text("Y\n")
        options = "vers=4.2,addr=127.0.0.1,clientaddr=127.0.0.1,soft,lookupcache=positive"
        mount = ["mount", "-i", "-t", "nfs4", "-o", options, f"127.0.0.1:/{exported.name}", point]
        eventually(lambda: subprocess.run(mount, check=False, timeout=WAIT_S).returncode == 0)  # mountd is starting
        stack.callback(run, "umount", "-i", point)
        yield point


def gets_lock(file, kind: int) -> bool:
    try:
        fcntl.lockf(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def check_data(writer: Path, reader: Path):
    """An open sees what was closed before it: inline and in chunks; longer, of the same size, and shorter."""
    name, chance = f"from {writer.name}", random.Random(1)
    (writer / name).touch()
    for size in (4, 7, 7, 300 * KIB, 300 * KIB, 5):
        data = chance.randbytes(size)
        with (writer / name).open("r+b") as file:
            file.write(data)
            if os.fstat(file.fileno()).st_size > size:
                file.truncate()
        assert (reader / name).read_bytes() == data, (name, size)


def check_locks(first: Path, second: Path):
    name = f"locked by {first.name}"
    (second / name).write_bytes(b"old")
    with (first / name).open("rb", buffering=0) as reader:
        assert gets_lock(reader, fcntl.LOCK_SH)
        assert reader.read() == b"old"
        with (second / name).open("r+b", buffering=0) as writer:
            assert not gets_lock(writer, fcntl.LOCK_EX)
            fcntl.lockf(reader, fcntl.LOCK_UN)
            eventually(lambda: gets_lock(writer, fcntl.LOCK_EX))
            assert not gets_lock(reader, fcntl.LOCK_SH)
            writer.write(b"new")
        eventually(lambda: gets_lock(reader, fcntl.LOCK_SH))
        assert os.pread(reader.fileno(), 9, 0) == b"new"


@pytest.mark.timeout(900)
def test_nfs_export_is_coherent(tmp_path: Path, guest_cluster):
    _, direct, gateway = guest_cluster
    assert documented(r"-o (names=\w+)") == GATEWAY_OPTIONS
    leases = Path("/proc/sys/fs/leases-enable")
    safe, unsafe = ([nfs_exports.Export(str(gateway), has_delegations)] for has_delegations in (False, True))
    leases.write_text(documented(r"echo fs.leases-enable=(\d)"))
    with nfs_mount(gateway, tmp_path / "nfs") as nfs:
        assert nfs_exports.exports() == safe
        for one, other in ((direct, nfs), (nfs, direct)):
            check_data(one, other)
            check_locks(one, other)

        # With Linux's default the same check fails, and the delegation is reported for as long as it lasts.
        leases.write_text("1")
        assert nfs_exports.exports() == unsafe
        (direct / "default").mkdir()
        with pytest.raises(AssertionError, match="from default"):
            check_data(direct / "default", nfs / "default")
        leases.write_text("0")
        assert nfs_exports.exports() == unsafe
        leases.write_text("1")
