"""Which mounts count as exported, and when the mount logs that."""

import pytest
import trio

from shoalfs.host import mountinfo, nfs_exports

MOUNTS = mountinfo.parse(
    "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:42 / /mnt/my\\040data rw - fuse.shoalfs shoalfs:tcp:a:1 rw\n"
)


@pytest.mark.parametrize(
    ("line", "is_exported"),
    [
        ("/mnt/my\\040data\t*(rw)", True),
        ("/mnt/my\\040data/team\t*(rw)", True),
        ("/mnt\t*(rw,crossmnt)", True),
        ("/mnt\t*(rw,nocrossmnt)", False),
        ("/mnt/my\\040data2\t*(rw)", False),
    ],
)
def test_exported_mounts(line, is_exported):
    assert nfs_exports.exported(f"{line}\n{line}\n", MOUNTS) == MOUNTS[1:] * is_exported


def test_only_delegations_count_among_locks():
    locks = "1: DELEG  ACTIVE    READ 7 00:2a:5 0 EOF\n2: POSIX  ADVISORY  WRITE 8 08:01:9 0 EOF\n"
    assert nfs_exports.delegated_devices(locks) == {"0:42"}


async def test_mount_logs_each_unsafe_export_once(autojump_clock, monkeypatch, caplog):
    states = iter([False, True, True, False, True])
    monkeypatch.setattr(nfs_exports, "exports", lambda: [nfs_exports.Export("/mnt", next(states, False))])
    with trio.move_on_after(600):
        await nfs_exports.watch("/mnt")
    assert caplog.text.count("fs.leases-enable=0") == 2
